//! FUSE notifications, with which the daemon updates the kernel's caches when files change without a request, such as
//! through another node. Those that can make the kernel wait for a request are sent by the mount's helper process.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use super::body::{Body, header};
use super::connection::Connection;
use super::helper::HelperCall;
use super::types::INodeNo;

/// `enum fuse_notify_code`. The code is in the field where an answer has its error.
const INVALIDATE_INODE: i32 = 2;
const STORE: i32 = 4;
const DELETE: i32 = 6;
const RESEND: i32 = 7;

/// How many notifications the helper gets at a time.
const BATCH_MAX: usize = 256;

/// Sends notifications on one connection.
#[derive(Debug, Clone)]
pub struct Notifier(Arc<Connection>);

impl Notifier {
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self(Arc::clone(connection))
    }

    /// Drops a file's attributes from the kernel's cache. With a negative offset the kernel leaves the pages alone, and
    /// takes no lock of the inode (`fuse_reverse_inval_inode`).
    pub fn drop_attributes(&self, inode: INodeNo) -> io::Result<()> {
        self.0.notify(&invalidation(inode, -1, 0))
    }

    /// Drops the attributes and pages of files from the kernel's cache. Each range has an offset and a length, which is
    /// 0 for "to the end". The kernel waits for pages that are being read or written.
    pub fn drop_pages(&self, ranges: &[(INodeNo, u64, u64)]) -> io::Result<()> {
        // The kernel's numbers are signed. An offset that overflows lies beyond every page.
        let encode = |&(inode, offset, len): &(INodeNo, u64, u64)| {
            Some(invalidation(inode, offset.try_into().ok()?, len.try_into().unwrap_or(0)))
        };
        let mut outcome = Ok(());
        for batch in ranges.chunks(BATCH_MAX) {
            outcome = outcome
                .and(self.0.call(&HelperCall::Notify(batch.iter().filter_map(encode).collect())));
        }
        outcome
    }

    /// Puts a byte of a file into the kernel's cache, which raises the size that the kernel knows. The kernel waits for
    /// the page's lock (`fuse_notify_store`).
    pub fn store(&self, inode: INodeNo, offset: u64, byte: u8) -> io::Result<()> {
        let body = Body::new().inode(inode).u64(offset).u32(1).u32(0);
        self.0.call(&HelperCall::Notify(vec![message(STORE, &body, &[byte])]))
    }

    /// Raises the size that the kernel knows by a store of no bytes, which locks no page. Linux 7.3 ignores it.
    pub fn grow(&self, inode: INodeNo, size: u64) -> io::Result<()> {
        self.0.notify(&message(STORE, &Body::new().inode(inode).u64(size).u32(0).u32(0), &[]))
    }

    /// Makes the kernel forget a name in a directory. The kernel waits for the directory's lock.
    pub fn delete(&self, directory: INodeNo, inode: INodeNo, name: &OsStr) -> io::Result<()> {
        let len = u32::try_from(name.len()).map_err(io::Error::other)?;
        let name = [name.as_bytes(), &[0]].concat();
        let body = Body::new().inode(directory).inode(inode).u32(len).u32(0);
        self.0.call(&HelperCall::Notify(vec![message(DELETE, &body, &name)]))
    }

    /// Makes the kernel resend all requests that were read but not answered (Linux 6.9).
    pub fn resend(&self) -> io::Result<()> {
        self.0.notify(&message(RESEND, &Body(Vec::new()), &[]))
    }
}

fn invalidation(inode: INodeNo, offset: i64, len: i64) -> Vec<u8> {
    let body = Body::new().inode(inode).u64(offset.cast_unsigned()).u64(len.cast_unsigned());
    message(INVALIDATE_INODE, &body, &[])
}

fn message(code: i32, body: &Body, more: &[u8]) -> Vec<u8> {
    [&header(0, code, body.0.len() + more.len()).0, &body.0, more].concat()
}
