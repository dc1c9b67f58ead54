//! The kernel's cache of ordinary files.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::nodes::inodes::node_of;
use crate::nodes::notify::report;
use litefs_py_files::{Instance, Kernel};
use litefs_py_fuse::{Connection, Notifier};

pub(super) struct FileCache {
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
    fn drop_attributes(&self, instance: Instance) {
        self.notifier.drop_attributes(node_of(instance)).unwrap_or_else(|error| report(&error));
    }

    /// The kernel writes a changed page before it drops it (`fuse_launder_folio`).
    fn drop_cache(&self, instance: Instance, size: Option<u64>) {
        let node = node_of(instance);
        // The kernel appends at the size that it knows.
        let grown = size.map_or(Ok(()), |size| self.notifier.grow(node, size));
        grown.and(self.notifier.drop_pages(&[(node, 0, 0)])).unwrap_or_else(|error| report(&error));
    }

    fn write_back(&self) -> io::Result<()> {
        self.connection.write_back(&self.mount_point)
    }
}
