//! Notifications to the kernel.

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use super::body::Body;
use super::connection::Connection;
use super::reply::header;
use super::types::INodeNo;

/// `enum fuse_notify_code`. The code is in the field where an answer has its error.
const INVALIDATE_INODE: i32 = 2;
const STORE: i32 = 4;
const DELETE: i32 = 6;
const RESEND: i32 = 7;

#[derive(Debug, Clone)]
pub struct Notifier(Arc<Connection>);

impl Notifier {
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self(Arc::clone(connection))
    }

    /// Drops a file's attributes and a range of its pages from the kernel's cache. A `len` of 0 means "to the end".
    pub fn inval_inode(&self, inode: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        let body = Body::new().inode(inode).u64(offset.cast_unsigned()).u64(len.cast_unsigned());
        self.tell(INVALIDATE_INODE, &body, &[])
    }

    /// Puts bytes of a file into the kernel's cache.
    pub fn store(&self, inode: INodeNo, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.tell(STORE, &Body::new().inode(inode).u64(offset).u32(len).u32(0), bytes)
    }

    /// Makes the kernel forget a name in a directory.
    pub fn delete(&self, folder: INodeNo, inode: INodeNo, name: &OsStr) -> io::Result<()> {
        let len = u32::try_from(name.len()).map_err(io::Error::other)?;
        let name = [name.as_bytes(), &[0]].concat();
        self.tell(DELETE, &Body::new().inode(folder).inode(inode).u32(len).u32(0), &name)
    }

    /// Makes the kernel resend all requests that were read but not answered (Linux 6.9).
    pub fn resend(&self) -> io::Result<()> {
        self.tell(RESEND, &Body(Vec::new()), &[])
    }

    fn tell(&self, code: i32, body: &Body, more: &[u8]) -> io::Result<()> {
        let header = header(0, code, body.0.len() + more.len());
        let parts = [&header.0, &body.0, more].map(IoSlice::new);
        match self.0.notify(&parts) {
            // The kernel does not know the inode, so it has nothing cached.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            told => told,
        }
    }
}
