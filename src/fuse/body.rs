//! Reads and writes the fields of FUSE's C structures, one by one and in the byte order of the machine.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{SystemTime, UNIX_EPOCH};

use super::types::{FileAttr, INodeNo};

/// The unread part of a message. Reading a field returns `None` if the message is too short.
pub(super) struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn u32(&mut self) -> Option<u32> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_ne_bytes(*field))
    }

    pub fn u64(&mut self) -> Option<u64> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_ne_bytes(*field))
    }

    pub fn skip(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.get(bytes..)?;
        Some(())
    }

    /// Reads a name that ends with a NUL byte.
    pub fn name(&mut self) -> Option<&'a OsStr> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let (name, rest) = self.0.split_at(end);
        self.0 = rest.get(1..)?;
        Some(OsStr::from_bytes(name))
    }
}

/// A builder for the bytes of an answer or a notification. Each method appends one field.
pub(super) struct Body(pub Vec<u8>);

impl Body {
    /// The capacity fits every answer of a fixed size. The largest is that of CREATE, with 144 bytes.
    pub fn new() -> Self {
        Self(Vec::with_capacity(144))
    }

    #[must_use]
    pub fn u16(mut self, field: u16) -> Self {
        self.0.extend_from_slice(&field.to_ne_bytes());
        self
    }

    #[must_use]
    pub fn u32(mut self, field: u32) -> Self {
        self.0.extend_from_slice(&field.to_ne_bytes());
        self
    }

    #[must_use]
    pub fn u64(mut self, field: u64) -> Self {
        self.0.extend_from_slice(&field.to_ne_bytes());
        self
    }

    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends a `struct fuse_attr`.
    #[must_use]
    pub fn attributes(self, attr: &FileAttr) -> Self {
        let [atime, mtime, ctime] = [attr.atime, attr.mtime, attr.ctime].map(since_1970);
        self.inode(attr.ino)
            .u64(attr.size)
            .u64(attr.blocks)
            .u64(atime.0.cast_unsigned())
            .u64(mtime.0.cast_unsigned())
            .u64(ctime.0.cast_unsigned())
            .u32(atime.1)
            .u32(mtime.1)
            .u32(ctime.1)
            .u32(attr.kind.mode() | u32::from(attr.perm))
            .u32(attr.nlink)
            .u32(attr.uid)
            .u32(attr.gid)
            // No device, and no flags.
            .u32(0)
            .u32(attr.blksize)
            .u32(0)
    }

    #[must_use]
    pub fn inode(self, inode: INodeNo) -> Self {
        self.u64(inode.0)
    }
}

/// Splits a time into seconds, which are negative before 1970, and the nanoseconds that follow them.
fn since_1970(time: SystemTime) -> (i64, u32) {
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    };
    (nanos.div_euclid(1_000_000_000) as i64, nanos.rem_euclid(1_000_000_000) as u32)
}

/// The size of `struct fuse_out_header`.
const HEADER_LEN: usize = 16;

/// Builds the header of the answer to the request `unique`. `error` is 0 or a negative errno. A notification has `unique`
/// 0, and its code in place of the error.
pub(super) fn header(unique: u64, error: i32, body_len: usize) -> Body {
    Body(Vec::with_capacity(HEADER_LEN))
        .u32((HEADER_LEN + body_len) as u32)
        .u32(error.cast_unsigned())
        .u64(unique)
}
