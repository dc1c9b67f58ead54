//! Encodes the answers to FUSE requests, and sends them to the kernel.
//!
//! The file system gets one [`Reply`] with each request, and consumes it with the method that fits the operation. The
//! answer goes back the way the request came: to a descriptor of `/dev/fuse`, or to a slot of a core's `io_uring`
//! queue. [`DirectoryListing`] builds the body of an answer to READDIR or READDIRPLUS. The layouts are those of
//! `include/uapi/linux/fuse.h`, and a `.u32(0)` at the end of a group of fields is their padding.
//!
//! A daemon that stops can *leave* its connection to the next one, which gets the unanswered requests again.

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use super::body::{Body, header};
use super::connection::{BackingId, Connection};
use super::ring::Answer;
use super::types::{Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo};

/// The sizes of `struct fuse_entry_out`, and of `struct fuse_dirent` without its name.
const ENTRY_LEN: usize = 128;
const DIRENT_LEN: usize = 24;

/// Where a request came from. The kernel accepts its answer only there.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    /// The descriptor of `/dev/fuse` with this index in the connection.
    Device(usize),
    /// A slot, the buffer for one request, in the `io_uring` queue of one core.
    Ring { queue: usize, slot: usize },
}

/// The handle for answering one request, from any thread. If it is dropped without an answer, the kernel gets EIO,
/// unless the connection is left to the next daemon.
#[derive(Debug)]
pub struct Reply {
    connection: Arc<Connection>,
    origin: Origin,
    /// The kernel's number for the request.
    unique: u64,
    is_answered: bool,
}

/// The result of OPEN, OPENDIR or CREATE.
pub struct Opened<'a> {
    pub handle: FileHandle,
    pub flags: FopenFlags,
    /// The backing file for passthrough, which the kernel then reads and writes without asking the daemon.
    pub backing: Option<&'a BackingId>,
}

impl Opened<'_> {
    pub fn new(handle: FileHandle, flags: FopenFlags) -> Self {
        Self { handle, flags, backing: None }
    }

    /// Appends a `struct fuse_open_out`.
    fn write(&self, body: Body) -> Body {
        let passthrough = if self.backing.is_some() {
            FopenFlags::FOPEN_PASSTHROUGH
        } else {
            FopenFlags::empty()
        };
        body.u64(self.handle.0)
            .u32((self.flags | passthrough).0)
            .u32(self.backing.map_or(0, |backing| backing.id))
    }
}

impl Reply {
    pub(super) fn new(connection: &Arc<Connection>, origin: Origin, unique: u64) -> Self {
        Self { connection: Arc::clone(connection), origin, unique, is_answered: false }
    }

    pub fn error(self, error: Errno) {
        self.finish(-error.code(), &[]);
    }

    /// Sends no answer, as INTERRUPT requires.
    pub fn none(mut self) {
        self.is_answered = true;
    }

    /// Whether the next daemon gets the request if this is dropped.
    pub fn is_handed_over(&self) -> bool {
        self.connection.is_handed_over()
    }

    /// Reports success with an empty answer.
    pub fn ok(self) {
        self.finish(0, &[]);
    }

    /// Answers with raw bytes, as READ, READDIR and READLINK require.
    pub fn data(self, bytes: &[u8]) {
        self.finish(0, bytes);
    }

    /// Answers WRITE with the number of bytes written.
    pub fn written(self, bytes: u32) {
        self.finish(0, &Body::new().u32(bytes).u32(0).0);
    }

    /// Answers LSEEK with the offset that was found (`struct fuse_lseek_out`).
    pub fn offset(self, offset: u64) {
        self.finish(0, &Body::new().u64(offset).0);
    }

    /// Answers GETATTR or SETATTR. `ttl` is how long the kernel may cache the attributes.
    pub fn attr(self, ttl: &Duration, attributes: &FileAttr) {
        let body = Body::new().u64(ttl.as_secs()).u32(ttl.subsec_nanos()).u32(0);
        self.finish(0, &body.attributes(attributes).0);
    }

    /// Answers LOOKUP, or a request that creates a name. `ttl` is how long the kernel may cache the name and the
    /// attributes.
    pub fn entry(self, ttl: &Duration, attributes: &FileAttr, generation: Generation) {
        self.entry_for(ttl, ttl, attributes, generation);
    }

    /// Like [`Self::entry`], with one time for the name and another for the attributes.
    pub fn entry_for(
        self,
        name_ttl: &Duration,
        ttl: &Duration,
        attributes: &FileAttr,
        generation: Generation,
    ) {
        self.finish(0, &entry(name_ttl, ttl, attributes, generation).0);
    }

    /// Answers a lookup with ENOENT, which the kernel may remember for this time. That is an entry with the inode 0
    /// (`fuse_lookup_name`, fs/fuse/dir.c).
    pub fn absent(self, ttl: &Duration) {
        // The fields of `struct fuse_entry_out` are those of `entry` below. All are zero but the time for the name.
        let inode_and_generation = Body::new().u64(0).u64(0);
        let with_seconds = inode_and_generation.u64(ttl.as_secs()).u64(0);
        let with_nanoseconds = with_seconds.u32(ttl.subsec_nanos()).u32(0);
        self.finish(0, &with_nanoseconds.bytes(&[0; ATTRIBUTES_BYTES]).0);
    }

    /// Sends the value of an extended attribute, or the list of names. `len_max` is the size of the caller's buffer. If
    /// it is 0, the caller only asks for the length.
    pub fn xattr(self, bytes: &[u8], len_max: u32) {
        match len_max {
            0 => self.finish(0, &Body::new().u32(bytes.len() as u32).u32(0).0),
            _ if bytes.len() > len_max as usize => self.finish(-libc::ERANGE, &[]),
            _ => self.finish(0, bytes),
        }
    }

    /// Answers OPEN or OPENDIR.
    pub fn opened(self, opened: &Opened<'_>) {
        self.finish(0, &opened.write(Body::new()).0);
    }

    /// Answers CREATE with the new entry and the open file.
    pub fn created(
        self,
        ttl: &Duration,
        attributes: &FileAttr,
        generation: Generation,
        opened: &Opened<'_>,
    ) {
        self.finish(0, &opened.write(entry(ttl, ttl, attributes, generation)).0);
    }

    /// Answers GETLK with the conflicting lock. The kind is `F_UNLCK` if there is none.
    pub fn locked(self, start: u64, end: u64, kind: i32, pid: u32) {
        let body = Body::new().u64(start).u64(end).u32(kind.cast_unsigned()).u32(pid);
        self.finish(0, &body.0);
    }

    /// Answers STATFS with the values of statvfs(3) (`struct fuse_kstatfs`). `name_max` is the longest name in bytes.
    pub fn file_system(self, stats: &rustix::fs::StatVfs, name_max: u32) {
        let clamp = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let body = Body::new()
            .u64(stats.f_blocks)
            .u64(stats.f_bfree)
            .u64(stats.f_bavail)
            .u64(stats.f_files)
            .u64(stats.f_ffree)
            .u32(clamp(stats.f_bsize))
            .u32(name_max)
            .u32(clamp(stats.f_frsize))
            // Padding and spare fields.
            .bytes(&[0; 28]);
        self.finish(0, &body.0);
    }

    /// Registers a backing file for passthrough, whose id then goes into the answer.
    ///
    /// # Errors
    /// The kernel does not take it.
    pub fn open_backing(&self, file: &std::fs::File) -> io::Result<BackingId> {
        self.connection.open_backing(file)
    }

    /// Sends the answer, and consumes the reply. `error` is 0 or a negative errno.
    fn finish(mut self, error: i32, body: &[u8]) {
        self.is_answered = true;
        self.send(error, body);
    }

    /// Sends an answer the way the request came.
    fn send(&self, error: i32, body: &[u8]) {
        match (self.origin, &self.connection.rings) {
            (Origin::Device(device), _) => self.write(device, error, body),
            (Origin::Ring { queue, slot }, Some(rings)) => {
                rings.answer(queue, Answer { slot, error, body: body.to_vec() });
            }
            (Origin::Ring { .. }, None) => {}
        }
    }

    /// Writes an answer to the descriptor of `/dev/fuse` with the index `device`.
    fn write(&self, device: usize, error: i32, body: &[u8]) {
        let Some(device) = self.connection.devices.get(device) else { return };
        let header = header(self.unique, error, body.len());
        match device.write(&[IoSlice::new(&header.0), IoSlice::new(body)]) {
            Ok(()) => {}
            // The calling process was killed and no longer waits, or the mount has ended.
            Err(failed) if matches!(failed.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {}
            Err(failed) => tracing::error!(%failed, "the kernel refused an answer"),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.is_answered && !self.connection.is_handed_over() {
            self.send(-libc::EIO, &[]);
        }
    }
}

/// The size of `struct fuse_attr`.
const ATTRIBUTES_BYTES: usize = 88;

/// Encodes a `struct fuse_entry_out`.
fn entry(
    name_ttl: &Duration,
    ttl: &Duration,
    attributes: &FileAttr,
    generation: Generation,
) -> Body {
    Body::new()
        .inode(attributes.node)
        .u64(generation.0)
        .u64(name_ttl.as_secs())
        .u64(ttl.as_secs())
        .u32(name_ttl.subsec_nanos())
        .u32(ttl.subsec_nanos())
        .attributes(attributes)
}

/// A part of a directory's listing: as many names as the kernel has room for.
pub struct DirectoryListing {
    body: Body,
    len_max: usize,
}

impl DirectoryListing {
    /// `len_max` is the size of the kernel's buffer in bytes.
    pub fn new(len_max: u32) -> Self {
        Self { body: Body(Vec::new()), len_max: len_max as usize }
    }

    /// Adds a name (`struct fuse_dirent`), or returns false if it does not fit. `next` is the offset of the entry after
    /// it.
    pub fn add(
        &mut self,
        inode: INodeNo,
        next: u64,
        kind: FileType,
        name: impl AsRef<OsStr>,
    ) -> bool {
        let name = name.as_ref();
        let len = DIRENT_LEN + name.len();
        let padded = len.next_multiple_of(8);
        if self.body.0.len() + padded > self.len_max {
            return false;
        }
        let earlier_names = Body(std::mem::take(&mut self.body.0));
        self.body = earlier_names
            .inode(inode)
            .u64(next)
            .u32(name.len() as u32)
            // The `DT_` type of readdir(3) is the type bits of the mode, shifted.
            .u32(kind.mode() >> 12)
            .bytes(name.as_bytes());
        self.body.0.resize(self.body.0.len() + padded - len, 0);
        true
    }

    /// How much room a name takes in an answer to READDIR.
    pub fn plain_len(name: &OsStr) -> usize {
        (DIRENT_LEN + name.len()).next_multiple_of(8)
    }

    /// How much room a name takes in an answer to READDIRPLUS.
    pub fn plus_len(name: &OsStr) -> usize {
        ENTRY_LEN + Self::plain_len(name)
    }

    /// Adds what precedes each name in an answer to READDIRPLUS (`struct fuse_direntplus`). The caller has checked that
    /// it fits. `found` has the attributes, and how long the name and the attributes may be cached. Without it, the
    /// kernel only lists the name.
    pub fn add_lookup(
        &mut self,
        found: Option<(&FileAttr, Duration, Duration)>,
        generation: Generation,
    ) {
        match found {
            Some((attributes, name_ttl, ttl)) => {
                self.body.0.extend(entry(&name_ttl, &ttl, attributes, generation).0);
            }
            None => self.body.0.extend([0; ENTRY_LEN]),
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.body.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_ends_where_the_kernel_has_no_more_room() {
        let mut listing = DirectoryListing::new(32 + 40);
        assert!(listing.add(INodeNo(16), 1, FileType::RegularFile, "app.db"));
        assert!(!listing.add(INodeNo(24), 2, FileType::RegularFile, "x".repeat(17)));
        assert!(listing.add(INodeNo(24), 2, FileType::RegularFile, "b.db-journal"));
        assert_eq!(listing.bytes().len(), 32 + 40);
        assert_eq!(&listing.bytes()[24..32], b"app.db\0\0");
    }
}
