//! The kernel's cache of ordinary files.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use crate::files::{Instance, Kernel};
use crate::fuse::Notifier;
use crate::mount::nodes::inodes::node_of;
use crate::mount::nodes::notify::report;

pub(super) struct FileCache {
    pub notifier: Notifier,
    pub mount_point: PathBuf,
}

impl Kernel for FileCache {
    /// With a negative offset the kernel leaves the pages alone, and takes no lock of the inode
    /// (`fuse_reverse_inval_inode`).
    fn drop_attributes(&self, instance: Instance) {
        self.notifier.inval_inode(node_of(instance), -1, 0).unwrap_or_else(|error| report(&error));
    }

    /// The kernel writes a changed page before it drops it (`fuse_launder_folio`).
    fn drop_cache(&self, instance: Instance, size: Option<u64>) {
        let node = node_of(instance);
        // A store of no bytes moves the size, at which the kernel appends (`fuse_notify_store`).
        let grown = size.map_or(Ok(()), |size| self.notifier.store(node, size, &[]));
        grown.and(self.notifier.inval_inode(node, 0, 0)).unwrap_or_else(|error| report(&error));
    }

    /// syncfs(2) writes the changed pages and leaves them in the cache.
    fn write_back(&self) -> io::Result<()> {
        let mount = File::open(&self.mount_point)?;
        // It fails if the write of any file has failed. The programs of that file are told by their own calls.
        let _ = rustix::fs::syncfs(mount);
        Ok(())
    }
}
