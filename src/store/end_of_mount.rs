//! Parts a database from the applications of a mount that has ended.
//!
//! They still map the wal-index, and the kernel still has the pages that they read. One whose read lock could not be
//! released any more begins its next transaction without a request (`unixShmLock`). After a checkpoint it would take
//! old pages for new ones, because the cache of an ended mount cannot be dropped (Rule 16). So their wal-index is closed,
//! and the daemon goes on with a copy.

use std::sync::Arc;

use super::database::Database;
use super::error::{StoreError, io_at};
use super::files::open_files::OpenFiles;

impl Database {
    /// `stop_writes` returns a guard that keeps the daemon from writing, or nothing if it writes now.
    ///
    /// # Errors
    /// `Busy`: the daemon writes; try again. Otherwise the disk's, and the wal-index stays.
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
        self.keep_points(&self.state());
        old.remove_index()
    }
}
