//! Lets a program that reads only the database file, such as `cp`, see the transactions that are still in the WAL.
//!
//! On a local disk, the last connection would have checkpointed at its close, and such tools rely on that. Here no
//! checkpoint runs. Instead, the mount lays the WAL's frames over the file when it is read.

use super::lifecycle::Database;
use litefs_py_store::StoreError;

impl Database {
    /// Begins to lay the WAL's frames over reads of the database file, unless a program holds a lock.
    pub(super) fn overlay_wal_on_reads(&self) -> Result<(), StoreError> {
        // This returns the mutex's guard, under which no program gets a lock, or `None` if there is nothing to do.
        let keep_programs_out = || {
            let state = self.state.lock();
            let is_unlocked = state.gate.locks().application_locks_on_database().next().is_none();
            (is_unlocked && self.storage.has_frames()).then_some(state)
        };
        self.storage.store().checkpoints().show_frames(keep_programs_out)
    }
}
