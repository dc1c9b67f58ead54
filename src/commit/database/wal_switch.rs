//! Switches a new database to WAL mode, because SQLite creates every database with a rollback journal.
//!
//! As soon as nobody uses a new database, the node that wrote it last changes the version numbers in its first page.
//! The daemon does that in a transaction of its own, which is replicated like a program's. Open connections notice it at
//! their next lock, by the change counter (SQLite file format, 1.3).
//!
//! 1. The *gate*, the state machine with the database's locks, picks the time. [`Storage::gate_mode`] tells it whether
//!    the database is to be switched. [`Storage`] has the database's files, and the flag `is_exempt_from_wal_switch`
//!    for a database that has to keep its rollback journal.
//! 2. The gate calls for [`Database::switch_to_wal`]. [`Database`] is the daemon's object for one replicated database,
//!    with the gate and the storage. The gate keeps all programs out from the event `WalSwitchBegins` on.
//! 3. [`WalSwitch::begin`] writes the new header into the *overlay*, which keeps uncommitted pages out of the database
//!    file. The transaction is then proposed to the Raft log.
//! 4. When the log has answered or the time is up, [`Database::end_wal_switch`] cleans up with [`WalSwitch::end`], and
//!    lets programs in again with the event `WalSwitchEnds`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::storage::Storage;
use super::withheld::{JournalOperation, OperationReply, Withheld};
use super::write_tracker::WriteTracker;
use litefs_py_logic::capture::JournalCommit;
use litefs_py_logic::gate::{Event, Mode};
use litefs_py_store::{self as store, JournalMode, StoreError};

impl Storage {
    /// The journal mode for the gate, which has two more modes than SQLite: `Empty` before the first commit, and `New`
    /// for a database that is to be switched. The arms before `New` are the exceptions to the switch.
    pub(super) fn gate_mode(&self) -> Mode {
        match self.mode() {
            JournalMode::Wal => Mode::Wal,
            JournalMode::Rollback if self.store().pages() == 0 => Mode::Empty,
            // The header says WAL, and programs on this node have chosen the rollback journal.
            JournalMode::Rollback if self.store().journal_choice().overrides_to_rollback() => {
                Mode::Rollback
            }
            JournalMode::Rollback if self.is_unchanged_copy() => Mode::Rollback,
            JournalMode::Rollback if self.is_exempt_from_wal_switch.load(Ordering::Relaxed) => {
                Mode::Rollback
            }
            JournalMode::Rollback if self.shared().settings.current().turn_to_wal => Mode::New,
            JournalMode::Rollback => Mode::Rollback,
        }
    }

    /// Whether the database was copied in as a file, and only read since. Reading a file must not change its bytes.
    fn is_unchanged_copy(&self) -> bool {
        self.last_commit().get(self.store()).is_some_and(|last_commit| last_commit.is_copy)
    }

    /// Records whether the last commit has left its journal file in place, as the modes TRUNCATE and PERSIST do. The
    /// daemon does not switch such a database to WAL mode. Its program sets that mode in each connection, and would
    /// have to leave WAL mode for it, which fails while another connection is open.
    pub(super) fn note_journal_commit(&self, keeps_journal: bool) {
        self.is_exempt_from_wal_switch.store(keeps_journal, Ordering::Relaxed);
    }

    /// Exempts the database from the switch if an extension keeps bytes at the end of each page, such as a checksum
    /// (SQLite file format, 1.3.4), which the change of page 1 would invalidate. Returns whether it is exempt.
    ///
    /// [`Self::note_journal_commit`] writes the same flag, and may clear it. That does no harm, because this check is
    /// repeated before each switch.
    fn exempt_if_bytes_reserved(&self) -> bool {
        let header = self.store().handles().header().ok().flatten();
        let has_reserved_bytes = header.is_some_and(|header| header.reserved > 0);
        self.is_exempt_from_wal_switch.store(has_reserved_bytes, Ordering::Relaxed);
        has_reserved_bytes
    }
}

impl Database {
    /// Begins the daemon's transaction, and proposes it to the Raft log.
    pub(super) fn switch_to_wal(self: &Arc<Self>) {
        if self.storage.exempt_if_bytes_reserved() {
            return self.step(Event::WalSwitchEnds);
        }
        self.with_state(|state, deferred| {
            // The last writer may have been barred from committing (fenced), which does not apply to the daemon.
            self.is_writer_fenced.store(false, Ordering::SeqCst);
            // Begin the transaction as an application with a rollback journal would, with the daemon as its writer.
            self.step_gate(state, Event::WalSwitchBegins { pid: std::process::id() }, deferred);
            let tracker = WriteTracker::with_changed_pages(&self.storage);
            state.transaction =
                Some(OpenTransaction::new(self.store.committed_position(), tracker));
            // Write the new header into the overlay, and commit it.
            match self.wal_switch.begin(&self.store) {
                Ok(changes) => {
                    let this = Arc::clone(self);
                    let reply = OperationReply::Done(Box::new(move |result| {
                        let runtime = this.shared.runtime.clone();
                        runtime.spawn_blocking(move || this.end_wal_switch(result.is_ok()));
                    }));
                    // A program's commit holds back its last operation on the journal, such as the deletion, until the
                    // log has answered (`Withheld`). The daemon has no journal, so only `reply` waits for that answer.
                    let operation = JournalOperation::NoJournal;
                    self.begin_commit(
                        state,
                        Withheld::Journal { operation, changes, reply },
                        deferred,
                    );
                }
                Err(error) => {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot switch the database to WAL mode"
                    );
                    self.store.overlay().discard();
                    state.transaction = None;
                    // Tell the gate that the uncommitted page is gone, and let programs in again.
                    self.step_gate(state, Event::ChangesRemoved, deferred);
                    self.step_gate(state, Event::WalSwitchEnds, deferred);
                }
            }
        });
    }

    /// Finishes the switch. `is_committed` is false if the log has refused the transaction, or has not decided in time.
    fn end_wal_switch(self: &Arc<Self>, is_committed: bool) {
        self.wal_switch.end(&self.storage, is_committed);
        self.step(Event::WalSwitchEnds);
        if is_committed {
            tracing::info!(database = %self.name, "the database was switched to WAL mode");
        } else {
            tracing::info!(
                database = %self.name,
                "the database was not switched to WAL mode; that is retried after its next use"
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

    /// Cleans up after the transaction.
    pub fn end(&self, storage: &Storage, is_committed: bool) {
        self.is_running.store(false, Ordering::Release);
        if !is_committed {
            // The new header is dropped. If the log still accepts the transaction, it is applied from the log.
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
