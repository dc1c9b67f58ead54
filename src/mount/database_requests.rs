//! Routes each request about the files of a database to its handler.

use std::ffi::OsStr;
use std::sync::Arc;

use super::content::WriteOrigin;
use super::lock_caches::key_of;
use super::shared::Shared;
use crate::nodes::inodes::Inode;
use litefs_py_fuse::{Errno, INodeNo, Operation, Reply, Request};

impl Shared {
    /// `node` and `path` replace the inode and the name in the request.
    pub(super) fn answer(
        self: &Arc<Self>,
        node: INodeNo,
        path: Option<&OsStr>,
        request: &Request<'_>,
        reply: Reply,
    ) {
        if let Some(key) = key_of(request) {
            return self.lock_caches.answer(key, request, reply);
        }
        let thread = request.thread;
        let inode = Inode::of(node);
        match &request.operation {
            Operation::Lookup { .. } if node != INodeNo::ROOT => {
                reply.error(Errno::ENOTDIR);
            }
            Operation::Lookup { name } => self.lookup(thread, path.unwrap_or(name), reply),
            Operation::GetAttributes => self.get_attributes(thread, inode, reply),
            Operation::SetAttributes(wanted) => self.change(inode, wanted, reply),
            Operation::Unlink { name } => self.unlink(request, path.unwrap_or(name), reply),
            Operation::Open { flags } => self.open(thread, inode, *flags, reply),
            Operation::Create { name, flags, .. } => {
                self.create(request, path.unwrap_or(name), *flags, reply);
            }
            Operation::Read { handle, offset, len } => {
                self.read(inode, *handle, *offset, *len, reply);
            }
            Operation::Write { handle, offset, owner, data, .. } => {
                let origin = WriteOrigin { owner: *owner, thread };
                self.write(node, *handle, *offset, data, origin, reply);
            }
            Operation::Seek { offset, wants_hole } => self.seek(inode, *offset, *wants_hole, reply),
            Operation::Flush { handle, owner } => self.flush(inode, *handle, *owner, reply),
            Operation::Sync { handle } => self.sync(inode, *handle, reply),
            Operation::Release { handle, owner } => self.release(inode, *handle, *owner, reply),
            Operation::GetLock(asked) => self.get_lock(inode, asked, request, reply),
            Operation::SetLock(asked) => self.set_lock(inode, asked, reply),
            Operation::FileSystem => self.statfs(reply),
            // After ENOSYS, the kernel would stop sending this request for all files.
            Operation::Allocate { .. } => reply.error(Errno::EOPNOTSUPP),
            // `directories` answers these, or after ENOSYS the kernel does by itself.
            Operation::Other(_)
            | Operation::Make { .. }
            | Operation::Link { .. }
            | Operation::Rename { .. }
            | Operation::OpenDirectory
            | Operation::ReadDirectory { .. }
            | Operation::ReleaseDirectory { .. }
            | Operation::GetXattr { .. }
            | Operation::ListXattrs { .. }
            | Operation::SetXattr { .. }
            | Operation::CreateUnnamed { .. }
            | Operation::SyncDirectory
            | Operation::SyncAll
            | Operation::Interrupt(_)
            | Operation::ReadLink
            | Operation::RemoveDirectory { .. }
            | Operation::Forget(_)
            | Operation::Destroy => {
                reply.error(Errno::ENOSYS);
            }
        }
    }

    pub(super) fn forget(&self, inode: INodeNo, count: u64) {
        if let Some(Inode::Part { slot, .. }) = Inode::of(inode) {
            self.inodes.forget(slot, count);
        }
    }
}
