//! Changes of a database's journal mode: by the programs on this node, and by the daemon for a new database.
//!
//! **Programs** choose the mode for their own node only ([`JournalChoice`]). If a program runs
//! `PRAGMA journal_mode=DELETE`, the stored header goes on saying WAL for the other nodes, and this node has *left* WAL
//! mode.
//!
//! SQLite changes the mode in a transaction with a rollback journal, under an exclusive lock. To leave WAL mode, it
//! removes the WAL first. From then on, the program may read and write the file without a WAL for as long as it keeps
//! its SHARED lock, although the header says WAL. The WAL is *suspended* during that time: the mount shows no `-wal`
//! file, and other processes are locked out.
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
    /// The lock owner of the program that uses the file without the WAL. It is `None` while the WAL is not suspended.
    reader: Option<Owner>,
}

impl JournalChoice {
    /// The program for which the WAL is suspended, if there is one.
    pub fn reader_without_wal(&self) -> Option<Owner> {
        self.reader
    }

    /// Suspends the WAL for the program `reader`, or ends the suspension if that is `None`.
    pub fn set_reader_without_wal(
        &mut self,
        storage: &Storage,
        reader: Option<Owner>,
    ) -> Result<(), StoreError> {
        self.reader = reader;
        storage.store().journal_choice().suspend_wal(reader.is_some());
        storage.refresh_journal_mode()
    }

    /// Whether this request has to be refused because the WAL is suspended for another process. With SHARED, the
    /// requester would read the header and open the WAL.
    pub fn locks_out(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.reader.is_some_and(|owner| owner != request.owner)
    }

    /// Whether this unlock ends the suspension, because the program releases SHARED. It has then closed the database,
    /// or will read the header again before its next access.
    pub fn is_ended_by(&self, unlock: LockRequest) -> bool {
        unlock.file == LockFile::Database
            && covers(unlock.range, locks::SHARED_FIRST)
            && self.reader == Some(unlock.owner)
    }

    /// Stores on disk whether this node has left WAL mode, and logs a change.
    pub fn save(storage: &Storage, has_left_wal: bool) {
        if has_left_wal == storage.store().journal_choice().is_wal_left() {
            return;
        }
        storage.store().journal_choice().leave_wal(has_left_wal);
        tracing::info!(
            database = %storage.name(),
            "programs on this node use it {}",
            if has_left_wal { "with a rollback journal from now on" } else { "in WAL mode again" }
        );
        if let Err(error) = storage.store().journal_choice().save() {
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

    /// Writes the new header to the overlay, which keeps uncommitted pages out of the database file. Returns the
    /// description of a transaction that changes only page 1, for the caller to commit.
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
        // The kernel has to drop its cached first page before anybody may lock again, or a reader would get the old
        // header. Offset 0 with length 0 stands for the whole file.
        storage.kernel_cache().invalidate(0, 0);
    }
}

/// Sets the header's two format versions (bytes 18 and 19) to 2, which means WAL. Increments the change counter (offset
/// 24) and its copy (offset 92), so that SQLite drops its caches.
fn write_wal_version(store: &store::Database) -> Result<(), StoreError> {
    let mut head = [0; litefs_py_logic::sqlite::header::SIZE];
    store.overlay().read(0, &mut head)?;
    let counter = u32::from_be_bytes([head[24], head[25], head[26], head[27]]).wrapping_add(1);
    store.overlay().write(18, &[2, 2])?;
    store.overlay().write(24, &counter.to_be_bytes())?;
    store.overlay().write(92, &counter.to_be_bytes())
}
