//! Changes of a database's journal mode: by the programs on this node, and by the daemon for a new database.
//!
//! **Programs** choose the mode for their own node only ([`JournalChoice`]). SQLite changes the mode in the file's
//! header, in a transaction with a rollback journal and under an exclusive lock. To leave WAL mode, it removes the WAL
//! first. From then on it may read and write the file without the WAL for as long as it keeps SHARED, although the header
//! says WAL. The WAL is *suspended* during that time, and other processes are locked out.
//!
//! **The daemon** switches new databases to WAL mode ([`WalSwitch`]), because SQLite creates every database with a
//! rollback journal. As soon as nobody uses a new database, the node that wrote it last changes the version numbers in
//! its first page. Open connections notice that at their next lock, by the change counter (SQLite file format, 1.3).

use super::storage::Storage;
use crate::file_api::{LockRequest, Owner};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::gate::covers;
use litefs_py_logic::sqlite::locks;
use litefs_py_store::StoreError;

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
