//! Invalidates the kernel's cache of ordinary files when they change without a request on this mount.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::nodes::caching::log_failed_notification;
use crate::nodes::inodes::kernel_inode_of;
use litefs_py_files::{FileInstance, Kernel};
use litefs_py_fuse::{Connection, Notifier};

/// The kernel's cache of ordinary files. Each open version of a file is a [`FileInstance`], and has its own inode.
pub(crate) struct FileCache {
    notifier: Notifier,
    connection: Arc<Connection>,
    mount_point: PathBuf,
}

impl FileCache {
    pub fn new(connection: &Arc<Connection>, mount_point: PathBuf) -> Self {
        Self {
            notifier: Notifier::new(connection),
            connection: Arc::clone(connection),
            mount_point,
        }
    }
}

impl Kernel for FileCache {
    fn drop_attributes(&self, instance: FileInstance) {
        self.notifier
            .drop_attributes(kernel_inode_of(instance))
            .unwrap_or_else(|error| log_failed_notification(&error));
    }

    /// Drops the cached pages of a file, whose new size is `size` if that is given. The kernel writes a changed page
    /// back before it drops it (`fuse_launder_folio`).
    fn drop_cache(&self, instance: FileInstance, size: Option<u64>) {
        let node = kernel_inode_of(instance);
        // The kernel appends at the size that it knows, so tell it the new one first.
        let grown = size.map_or(Ok(()), |size| self.notifier.grow(node, size));
        // A length of 0 means "to the end of the file".
        let dropped = self.notifier.drop_pages(&[(node, 0, 0)]);
        if let Err(error) = grown.and(dropped) {
            log_failed_notification(&error);
        }
    }

    /// Makes the kernel start writing back the changed pages of all mapped files.
    fn write_back(&self) -> io::Result<()> {
        self.connection.write_back(&self.mount_point)
    }
}
