//! Syncs a file regularly while much is written to it.

use std::fs::File;
use std::io;

use litefs_py_base::durable::sync_error;

/// Syncs a file each time [`Self::INTERVAL_BYTES`] more were written.
///
/// Otherwise gigabytes would wait in memory for a single sync at the end. Every other sync on the
/// machine, above all that of the Raft log, would have to wait for it.
pub struct PeriodicSync<'a> {
    file: &'a File,
    unsynced: usize,
}

impl<'a> PeriodicSync<'a> {
    /// Bytes between two syncs.
    pub const INTERVAL_BYTES: usize = 64 << 20;

    pub fn new(file: &'a File) -> Self {
        Self { file, unsynced: 0 }
    }

    /// Call this after each write, with the number of bytes written.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn wrote(&mut self, bytes: usize) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced >= Self::INTERVAL_BYTES {
            self.file.sync_data().map_err(sync_error)?;
            self.unsynced = 0;
        }
        Ok(())
    }
}
