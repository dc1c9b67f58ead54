//! Changes of a database's journal mode: by the programs on this node, and by the daemon for a new database.
//!
//! **Programs** choose the mode for their own node only ([`JournalChoice`]). SQLite changes the mode in the file's
//! header, in a transaction with a rollback journal and under an exclusive lock. To leave WAL mode, it removes the WAL
//! first. From then on it may read and write the file without the WAL for as long as it keeps SHARED, although the
//! header says WAL. The WAL is *suspended* during that time, and other processes are locked out.
//!
//! **The daemon** switches new databases to WAL mode ([`WalSwitch`]), because SQLite creates every database with a
//! rollback journal. As soon as nobody uses a new database, the node that wrote it last changes the version numbers in
//! its first page. Open connections notice that at their next lock, by the change counter (SQLite file format, 1.3).

use std::sync::atomic::{AtomicBool, Ordering};

use super::storage::Storage;
use crate::file_api::{LockRequest, Owner};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::JournalCommit;
use litefs_py_logic::gate::covers;
use litefs_py_logic::sqlite::locks;
use litefs_py_store::{self as store, StoreError};

/// Tracks the suspension of the WAL while a program changes the journal mode.
#[derive(Default)]
pub struct JournalChoice {
    /// The application that uses the file without the WAL, although the header says WAL.
    reader: Option<Owner>,
}

impl JournalChoice {
    /// The application for which the WAL is suspended, if there is one.
    pub fn reader_without_wal(&self) -> Option<Owner> {
        self.reader
    }

    /// Suspends the WAL for this application. `None` ends the suspension.
    pub fn set_reader_without_wal(
        &mut self,
        storage: &Storage,
        reader: Option<Owner>,
    ) -> Result<(), StoreError> {
        self.reader = reader;
        storage.store().journal_choice().rest_wal(reader.is_some());
        storage.mode_may_have_changed()
    }

    /// Whether this request would let another process read the header and open the WAL while the WAL is suspended.
    pub fn locks_out(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.reader.is_some_and(|owner| owner != request.owner)
    }

    /// Whether this unlock ends the suspension. The application has then closed the database, or reads the header next.
    pub fn is_ended_by(&self, unlock: LockRequest) -> bool {
        unlock.file == LockFile::Database
            && covers(unlock.range, locks::SHARED_FIRST)
            && self.reader == Some(unlock.owner)
    }

    /// Stores the choice. If `leaves` is true, programs on this node use a rollback journal although the header says
    /// WAL.
    pub fn save(storage: &Storage, leaves: bool) {
        if leaves == storage.store().journal_choice().is_wal_left() {
            return;
        }
        storage.store().journal_choice().leave_wal(leaves);
        tracing::info!(
            database = %storage.name(),
            "programs on this node use it {}",
            if leaves { "with a rollback journal from now on" } else { "in WAL mode again" }
        );
        if let Err(error) = storage.store().journal_choice().keep() {
            tracing::warn!(
                database = %storage.name(), %error,
                "the journal mode will be WAL after a restart"
            );
        }
    }
}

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
