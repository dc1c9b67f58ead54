//! Answers the requests about the content, size and attributes of a database's files, and of the generated text files.
//!
//! [`SharedState::answer`] calls these handlers. They translate each request into a call of the *write path* (crate
//! `commit`), which stores and replicates the databases, and which decides when a write or a truncation is answered. If
//! the request completes a transaction, that is only when the cluster has committed or refused the transaction.
//!
//! An [`Inode::Part`] is one file (*part*) of the database that has the number `slot`: the main file, `-journal`, `-wal`,
//! `-shm`, or the generated `-pos`. An [`Inode::Special`] is one of the generated files `.primary` and `.lag`. An `inode`
//! of `None` stands for a number that the mount never assigns. In the handlers, `database.storage` is the write path's
//! interface to the files of one database.

use std::sync::Arc;

use super::nodes::special;
use super::process;
use super::shared::SharedState;
use crate::nodes::caching::{DIRECTORY_TTL, ZERO_TTL};
use crate::nodes::inodes::Inode;
use litefs_py_commit::file_api::{self, FileKind, Handle, Owner, WalRead, Writer};
use litefs_py_fuse::{Attributes, Errno, FileAttr, FileHandle, INodeNo, LockOwner, Reply};

/// The lock owner and the thread that the kernel reports for a write.
#[derive(Clone, Copy)]
pub(super) struct WriteOrigin {
    pub(super) owner: Option<LockOwner>,
    pub(super) thread: u32,
}

/// Wraps the kernel's reply in a callback that the write path calls with the result of a read.
fn data_or_error(reply: Reply) -> file_api::Reply<Vec<u8>> {
    Box::new(move |read| match read {
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(Errno::from_i32(error.0)),
    })
}

impl SharedState {
    /// Answers READ. The write path may delay a read of the WAL until the cluster has committed or refused its frames.
    pub(super) fn read(
        &self,
        inode: Option<Inode>,
        handle: FileHandle,
        offset: u64,
        len: u32,
        reply: Reply,
    ) {
        if let Some((database, FileKind::Wal)) = self.database_file(inode) {
            // This project's client library encodes special kinds of reads in the high bits of the offset.
            return database.storage.read_wal(WalRead::decode(offset, len), data_or_error(reply));
        }
        match self.read_bytes(inode, handle, offset, len) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) if error.code() == libc::EUCLEAN => {
                self.read_repaired(inode, offset, len, reply);
            }
            Err(error) => reply.error(error),
        }
    }

    /// Answers a read that has failed with EUCLEAN, which means that a page on the disk is corrupt. Another thread waits
    /// for the repair of the page, and then answers.
    fn read_repaired(&self, inode: Option<Inode>, offset: u64, len: u32, reply: Reply) {
        let Some((database, _)) = self.database_file(inode) else { return reply.error(Errno::EIO) };
        database.storage.read_repaired(offset, len, data_or_error(reply));
    }

    /// Reads from any file but the WAL. For a generated file, `self.texts` keeps the text that each handle is reading,
    /// so that several reads get parts of the same text.
    fn read_bytes(
        &self,
        inode: Option<Inode>,
        handle: FileHandle,
        offset: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        match inode.ok_or(Errno::ESTALE)? {
            Inode::Directory => Err(Errno::EISDIR),
            Inode::Special(which) => Ok(self.texts.read(handle, offset, len, || {
                special::content(which, self.inodes.databases.as_ref()).unwrap_or_default()
            })),
            Inode::Part { slot, part } => {
                let database = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
                match part.stored_kind() {
                    Some(kind) => database
                        .storage
                        .read(kind, Handle(handle.0), offset, len)
                        .map_err(|e| Errno::from_i32(e.0)),
                    // The `-pos` file, which shows the database's transaction number and checksum.
                    None => {
                        Ok(self.texts.read(handle, offset, len, || special::position(&database)))
                    }
                }
            }
        }
    }

    /// Answers WRITE when the write path has accepted or refused the bytes.
    pub(super) fn write(
        self: &Arc<Self>,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        origin: WriteOrigin,
        reply: Reply,
    ) {
        let Some((database, kind)) = self.database_file(Inode::from_number(inode)) else {
            return reply.error(Errno::EBADF);
        };
        // The kernel keeps an inode locked until its write is answered, which for a commit can take long. So the WAL has
        // two inode numbers, and while one is marked as being written, a program that looks the WAL up gets the other.
        let database_of_wal = (kind == FileKind::Wal).then(|| database.clone());
        if let Some(database) = &database_of_wal {
            database.wal_write_begins(inode);
        }
        // A write to the main file is in the kernel's page cache already. If it is refused, those bytes have to be
        // dropped from the cache.
        let cache_to_repair =
            (kind == FileKind::Database).then(|| (self.clone(), database.clone()));
        let len = data.len() as u64;
        let on_result = move |result: Result<u32, file_api::Errno>| {
            if let Some(database) = database_of_wal {
                database.wal_write_ended();
            }
            match result {
                Ok(written) => reply.written(written),
                Err(error) => {
                    let refuse = move || reply.error(Errno::from_i32(error.0));
                    match cache_to_repair
                        .and_then(|(shared, database)| shared.inodes.cache_of(&database))
                    {
                        Some(cache) => cache.drop_refused_write(offset, len, refuse),
                        None => refuse(),
                    }
                }
            }
        };
        let writer = Writer {
            owner: origin.owner.map(|owner| Owner(owner.0)),
            pid: &|| process::of_thread(origin.thread),
        };
        database.storage.write(
            kind,
            Handle(handle.0),
            writer,
            offset,
            data.to_vec(),
            Box::new(on_result),
        );
    }

    /// Answers FSYNC, which does not sync the file to the disk. The daemon makes each commit durable through the Raft
    /// log, so that no pragma such as `synchronous=OFF` can weaken that. The write path may still delay the answer
    /// until a quorum has earlier commits, or fail the call in order to fail the COMMIT that it belongs to.
    pub(super) fn sync(&self, inode: Option<Inode>, handle: FileHandle, reply: Reply) {
        let Some((database, kind)) = self.database_file(inode) else { return reply.ok() };
        let answer = move |result: Result<(), file_api::Errno>| match result {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(Errno::from_i32(error.0)),
        };
        database.storage.sync(kind, Handle(handle.0), Box::new(answer));
    }

    /// Answers a SETATTR that truncates a file. The module `directories` answers all other changes of attributes.
    pub(super) fn truncate(
        self: &Arc<Self>,
        inode: Option<Inode>,
        wanted: &Attributes,
        reply: Reply,
    ) {
        let Some(size) = wanted.size else {
            return self.answer_attributes(inode, reply);
        };
        let Some((database, kind)) = self.database_file(inode) else {
            return reply.error(Errno::EPERM);
        };
        let shared = self.clone();
        database.storage.truncate(
            kind,
            wanted.handle.map(|handle| Handle(handle.0)),
            size,
            Box::new(move |result| match result {
                Ok(()) => shared.answer_attributes(inode, reply),
                Err(error) => reply.error(Errno::from_i32(error.0)),
            }),
        );
    }

    pub(super) fn answer_attributes(&self, inode: Option<Inode>, reply: Reply) {
        match self.attributes(inode) {
            Ok((attributes, ttl)) => reply.attr(&ttl, &attributes),
            Err(error) => reply.error(error),
        }
    }

    /// Answers `SEEK_DATA` and `SEEK_HOLE`. The files of a database have no holes. The answer must not be ENOSYS, after
    /// which the kernel would assume that no file of the mount has any (`fuse_lseek`).
    pub(super) fn seek(&self, inode: Option<Inode>, offset: u64, wants_hole: bool, reply: Reply) {
        match self.attributes(inode) {
            Ok((file, _)) if offset >= file.size => reply.error(Errno::from_i32(libc::ENXIO)),
            Ok((file, _)) => reply.offset(if wants_hole { file.size } else { offset }),
            Err(error) => reply.error(error),
        }
    }

    /// Returns the attributes of an inode, and the time for which the kernel may cache them.
    fn attributes(&self, inode: Option<Inode>) -> Result<(FileAttr, std::time::Duration), Errno> {
        match inode.ok_or(Errno::ESTALE)? {
            Inode::Directory => Ok((self.ownership.directory(self.mounted_at), DIRECTORY_TTL)),
            Inode::Special(which) => self
                .ownership
                .special_attributes(which, &self.inodes)
                .map(|attributes| (attributes, ZERO_TTL)),
            Inode::Part { slot, part } => {
                let database = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
                Ok((self.ownership.part_attributes(&database, part, &self.inodes)?, ZERO_TTL))
            }
        }
    }

    /// Returns the database that an inode belongs to, and which of its files it is. Returns `None` for the root
    /// directory, for generated files, and for a database that is not in the inode table.
    pub(super) fn database_file(
        &self,
        inode: Option<Inode>,
    ) -> Option<(Arc<crate::nodes::database::KnownDatabase>, FileKind)> {
        let Inode::Part { slot, part } = inode? else { return None };
        Some((self.inodes.by_slot(slot)?, part.stored_kind()?))
    }
}
