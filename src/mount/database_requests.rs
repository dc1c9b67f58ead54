//! The requests about the files of databases, each handed to the file that knows what it means.

use std::ffi::OsStr;
use std::sync::Arc;

use super::content::By;
use super::lock_caches::key_of;
use super::shared::Shared;
use crate::fuse::{Errno, INodeNo, Operation, Reply, Request};
use crate::mount::nodes::inodes::Inode;

/// Why what makes a folder, a link or another name is refused.
const FLAT: &str = "the folder is flat and holds databases only, each under one name for life; \
                    set mount.files for folders and other files, and use VACUUM INTO for a copy";

impl Shared {
    /// `node` and `path` count in place of the inode and the name in the request.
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
        let (thread, inode) = (request.thread, Inode::of(node));
        match &request.operation {
            Operation::Lookup { .. } if node != INodeNo::ROOT => {
                reply.error(Errno::ENOTDIR);
            }
            Operation::Lookup { name } => self.lookup(thread, path.unwrap_or(name), reply),
            Operation::GetAttributes => self.answer_attributes(inode, reply),
            Operation::SetAttributes(wanted) => self.change(inode, wanted, reply),
            Operation::Make { name, .. } | Operation::Link { name, .. } => {
                self.refuse(request.operation.describe().0, name, FLAT, reply);
            }
            Operation::Rename { from, to, .. } => self.refuse("rename", &(from, to), FLAT, reply),
            Operation::Unlink { name } => self.unlink(request, path.unwrap_or(name), reply),
            Operation::Open { flags } => self.open(thread, inode, *flags, reply),
            Operation::Create { name, flags, .. } => {
                self.create(request, path.unwrap_or(name), *flags, reply);
            }
            Operation::Read { handle, offset, len } => {
                self.read(inode, *handle, *offset, *len, reply);
            }
            Operation::Write { handle, offset, owner, data, .. } => {
                let by = By { owner: *owner, thread };
                self.write(node, *handle, *offset, data, by, reply);
            }
            Operation::Flush { handle, owner } => self.flush(inode, *handle, *owner, reply),
            Operation::Release { handle, owner } => self.release(inode, *handle, *owner, reply),
            Operation::GetLock(asked) => self.get_lock(inode, asked, request, reply),
            Operation::SetLock(asked) => self.set_lock(inode, asked, reply),
            Operation::OpenFolder => self.open_folder(reply),
            Operation::ReadFolder { handle, offset, len, .. } => {
                self.read_folder(*handle, *offset, *len, reply);
            }
            Operation::ReleaseFolder { handle } => self.close_folder(*handle, reply),
            Operation::FileSystem => self.statfs(reply),
            // Not ENOSYS, after which the kernel would ask for no other file either.
            Operation::Allocate { .. } => reply.error(Errno::EOPNOTSUPP),
            // ENOSYS makes the kernel answer by itself from then on. That is wanted of FSYNC, since an application's
            // sync means nothing here: what counts is the daemon's own order. And of GETXATTR, which would be asked
            // before each write. Only a flat mount gets here with those.
            Operation::Other(_)
            | Operation::GetXattr { .. }
            | Operation::ListXattrs { .. }
            | Operation::SetXattr { .. }
            | Operation::CreateUnnamed { .. }
            | Operation::Sync
            | Operation::Interrupt(_)
            | Operation::ReadLink
            | Operation::RemoveFolder { .. }
            | Operation::Forget(_)
            | Operation::Destroy => {
                reply.error(Errno::ENOSYS);
            }
        }
    }

    pub(super) fn forget(&self, inode: INodeNo, count: u64) {
        if let Some(Inode::Part { slot, .. }) = Inode::of(inode) {
            self.tree.forget(slot, count);
        }
    }
}
