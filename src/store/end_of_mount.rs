//! Disconnects a database from the applications of a mount that has ended.
//!
//! These applications still map the wal-index, and the kernel still caches the pages that they read. An application
//! that could not release its read lock begins its next transaction without a request to the daemon (`unixShmLock`).
//! After a checkpoint it would mistake old pages for new ones, because the cache of an ended mount cannot be dropped
//! (Rule 16). So the daemon closes their wal-index, and continues with a copy.

use std::sync::Arc;

use super::database::Database;
use super::error::{StoreError, io_at};
use super::files::open_files::OpenFiles;

impl Database {
    /// Replaces the wal-index by a copy. `stop_writes` returns a guard that keeps the daemon from writing, or `None` if
    /// the daemon is writing now.
    ///
    /// # Errors
    /// `Busy` means that the daemon is writing, so try again. After an I/O error the old wal-index stays in use.
    pub fn replace_index<Guard>(
        &self,
        stop_writes: impl FnOnce() -> Option<Guard>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.checkpointing.lock();
        let _no_writer =
            stop_writes().ok_or_else(|| self.busy("a transaction is being applied"))?;
        let mut files = self.files.lock();
        let Some(old) = files.open.clone() else { return Ok(()) };
        files.generation += 1;
        let new = OpenFiles::open(&self.folder(), files.generation - 1)?;
        old.shm.move_to(&new.shm).map_err(io_at("copying the wal-index to", new.shm.path()))?;
        files.open = Some(Arc::new(new));
        drop(files);
        self.save_progress(&self.state());
        old.remove_index()
    }
}
