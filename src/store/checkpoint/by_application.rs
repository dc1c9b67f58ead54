//! The writes of a checkpoint that an application runs itself.
//!
//! They go straight into the database file, because the cluster has committed these pages already.
//! The caller has synced the committed mark of the log before (Rule 10).

use std::os::unix::fs::FileExt;

use crate::database::Database;
use crate::error::StoreError;

impl Database {
    /// Writes pages of the WAL into the database file, for an application's checkpoint.
    pub fn write_checkpointed(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        self.files()?
            .main
            .write_all_at(data, offset)
            .map_err(|e| self.io("writing a checkpoint", "database", e))
    }

    /// Cuts the database file to its committed size, for an application's checkpoint.
    pub fn truncate_checkpointed(&self, len: u64) -> Result<(), StoreError> {
        // An application with exclusive use restarts the WAL next, without a lock. After that, the wal-index no longer
        // shows its commit.
        self.see_published(&mut self.state());
        self.files()?
            .main
            .set_len(len)
            .map_err(|e| self.io("truncating after a checkpoint", "database", e))
    }
}
