//! The transaction with which the daemon switches a new database to WAL mode.
//!
//! SQLite creates every database with a rollback journal. As soon as nobody uses a new database, the node that wrote it
//! last changes the version numbers in its first page. Open connections notice that at their next lock, by the change
//! counter (SQLite file format, 1.3).

use std::sync::atomic::{AtomicBool, Ordering};

use super::storage::Storage;
use litefs_py_logic::capture::JournalCommit;
use litefs_py_store::{self as store, StoreError};

/// The daemon's own transaction that switches a new database to WAL mode.
#[derive(Default)]
pub struct WalSwitch {
    is_running: AtomicBool,
}

impl WalSwitch {
    /// Whether the current transaction is the switch.
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Acquire)
    }

    /// Writes the new header to the overlay, where uncommitted pages wait, and returns what has to be committed.
    pub fn begin(&self, store: &store::Database) -> Result<JournalCommit, StoreError> {
        write_wal_version(store)?;
        let commit = JournalCommit {
            page_size: store.page_size(),
            dirty: vec![1],
            truncated_from: None,
            pages_before: store.pages(),
        };
        self.is_running.store(true, Ordering::Release);
        Ok(commit)
    }

    /// Cleans up after the transaction, whether or not the Raft log has accepted it.
    pub fn end(&self, storage: &Storage, is_committed: bool) {
        self.is_running.store(false, Ordering::Release);
        if !is_committed {
            // The first page in the overlay says WAL, but the database is not in WAL mode, or not yet.
            storage.store().overlay().discard();
        }
        // The kernel has to drop the old first page before anybody may lock again, or a reader would get it.
        storage.kernel_cache().invalidate(0, 0);
    }
}

/// Sets bytes 18 and 19 to WAL. Increments the change counter (24) and its copy (92), so that SQLite drops its caches.
fn write_wal_version(store: &store::Database) -> Result<(), StoreError> {
    let mut head = [0; litefs_py_logic::sqlite::header::SIZE];
    store.overlay().read(0, &mut head)?;
    let counter = u32::from_be_bytes([head[24], head[25], head[26], head[27]]).wrapping_add(1);
    store.overlay().write(18, &[2, 2])?;
    store.overlay().write(24, &counter.to_be_bytes())?;
    store.overlay().write(92, &counter.to_be_bytes())
}
