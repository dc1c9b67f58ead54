//! Begins and ends the daemon's tracking of a write transaction, when a program gets and releases SQLite's write lock.
//!
//! A [`Database`] is one replicated database on this node. Its `store` has the files on disk, and its `storage` shows
//! them to programs. A mutex guards its [`State`], of which this file uses:
//!
//! - `transaction`, which tracks what the holder of the write lock writes, so that its COMMIT can go into the Raft log.
//! - `requests`, the lock requests that wait for an answer. An answer goes into `deferred`, which sends it when the
//!   mutex is released.
//! - `gate`, the state machine of the database's locks, whose `hold` describes the holder of the write lock.
//!
//! The gate decides when each function here runs, and `step` or `step_gate` reports the result to it as an [`Event`]:
//!
//! | When | Function |
//! |---|---|
//! | A program gets the write lock. | `begin_write` |
//! | A writer with a rollback journal leaves changes that will never be committed. | `remove_changes` |
//! | Such a writer leaves before the log has decided its COMMIT. | `hide_changes` |
//! | The write lock is released. | [`end_transaction`] |
//!
//! With a rollback journal, the daemon keeps the uncommitted pages apart from the file, so both `remove_changes` and
//! `hide_changes` can simply drop them. Only `remove_changes` also ends the transaction.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::checkpointer::Checkpointer;
use super::deferred::Deferred;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::Storage;
use super::write_tracker::WriteTracker;
use crate::counters::count;
use crate::stop::stop_to_recover;
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::WalCapture;
use litefs_py_logic::gate;
use litefs_py_logic::gate::{Event, RequestId};

impl Database {
    /// Begins to track the transaction of the program that the gate has given the write lock, and answers its request.
    pub(super) fn begin_write(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        deferred: &mut Deferred,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        // The daemon may have begun to restart while the request waited for the cluster's lock. A transaction with a
        // rollback journal must not begin then, because its pages would be lost with this daemon's memory.
        // `is_for_next_daemon` tests both. The request stays unanswered, and the kernel sends it to the next daemon.
        if self.shared.admission.is_for_next_daemon(request) {
            self.step_gate(state, Event::BeginWriteFailed(request), deferred);
            return self.shared.admission.leave_unanswered(reply);
        }
        // A file handle is *fenced* if it belongs to an earlier run of its application. Its writer must not commit.
        self.is_writer_fenced.store(state.handles.is_fenced(request), Ordering::SeqCst);
        // The journal mode follows from the file that has the write lock: `-shm` in WAL mode, or else the database
        // file. The request can mislead, because in exclusive locking mode it names the database file even in WAL mode.
        let file = state.gate.hold.as_ref().map_or(request.file, |hold| hold.file);
        let is_wal_mode = file == LockFile::Shm;
        // With `locking_mode=EXCLUSIVE`, a program may keep the wal-index in its own memory.
        let has_private_index = state.gate.locks().uses_heap_index(request.owner);
        let has_group = self.has_group_commit();
        let begin = || {
            let transaction = OpenTransaction::begin(&self.storage, file, has_private_index)?;
            if is_wal_mode {
                // In a *group commit*, several commits share one log entry. A flag in the wal-index tells the writer
                // whether the WAL ends with such a group.
                let flagged = self.store.wal().begin_writer(has_group);
                flagged.map_err(|error| self.storage.error_log().errno(&error))?;
            }
            Ok(transaction)
        };
        match begin() {
            Ok(transaction) => {
                state.transaction = Some(transaction);
                count(&self.shared.counters.locks_granted);
                // If no other node writes this database, the program may keep the lock for its next transactions.
                self.allow_caching_write_lock(state);
                deferred.answer(reply, Ok(()));
            }
            Err(errno) => {
                self.step_gate(state, Event::BeginWriteFailed(request), deferred);
                count(&self.shared.counters.locks_busy);
                deferred.answer(reply, Err(errno));
            }
        }
    }

    /// Drops the changed pages and ends the transaction of a writer with a rollback journal that was killed, was
    /// refused, or did not finish its rollback.
    pub(super) fn remove_changes(self: &Arc<Self>) {
        self.storage.drop_uncommitted();
        self.with_state(|state, deferred| {
            state.transaction = None;
            self.step_gate(state, Event::ChangesRemoved, deferred);
        });
    }

    /// Hides the changed pages of a writer with a rollback journal that has unlocked or died before the Raft log decided
    /// its COMMIT, so that readers can go on. The transaction stays open, so writers still wait for that decision.
    /// If the transaction is committed after all, it is applied from the log.
    pub(super) fn hide_changes(self: &Arc<Self>) {
        let is_still_undecided_or_doomed = self.state.lock().gate.has_hidden_changes();
        if is_still_undecided_or_doomed {
            self.storage.drop_uncommitted();
            self.step(Event::ChangesHidden);
        }
    }
}

/// Ends the open transaction when its write lock is released, and returns whether a checkpoint is due. `committed` says
/// whether the transaction was committed, and `pid` is its program.
///
/// In WAL mode, it also *publishes* the commit, that is, enters it into the wal-index, unless the writer has done that.
/// A writer may have been killed first. Its commit would then stay invisible, and the next writer would overwrite it.
///
/// It stops the process if publishing fails, or if the writer has published a commit that the log does not have.
pub fn end_transaction(
    storage: &Storage,
    checkpointer: &Checkpointer,
    state: &mut State,
    pid: u32,
    committed: bool,
) -> bool {
    let Some(transaction) = state.transaction.take() else { return false };
    let WriteTracker::Wal(capture) = &transaction.tracker else { return false };
    if state.gate.stage == gate::LifeStage::Deleted {
        // Its files may be closed, and nobody reads it any more.
        return false;
    }
    // With a private wal-index, the writer never updates the shared one, so the daemon does. Publishing also repairs a
    // header of the wal-index that a dying writer left half-written.
    let published = if transaction.has_private_index {
        storage.store().exclusive_use().on_commit(capture.committed_end())
    } else {
        storage.store().history().publish_if_needed()
    };
    if let Err(error) = published {
        storage.error_log().exit_to_recover("publishing a committed transaction", &error);
    }
    stop_if_uncommitted_is_visible(storage, pid, capture);
    if !committed {
        return false;
    }
    let is_checkpoint_due = checkpointer.is_due(storage);
    // This sets a read mark for the new end of the WAL, which saves the next reader two lock requests.
    state.lock_caches.preset_read_mark_at_wal_end(storage, state.gate.locks());
    is_checkpoint_due
}

/// Stops the process if the writer has put a transaction into the wal-index that was not committed. Otherwise the
/// writer would rely on a transaction that no other node will ever have. It is too late to fail its COMMIT, which only
/// [`super::syncs::wal_sync`] can do.
fn stop_if_uncommitted_is_visible(storage: &Storage, pid: u32, capture: &WalCapture) {
    let missed = storage.store().wal_tip().map(|live| capture.has_missed_commit(live));
    if !matches!(missed, Ok(false)) {
        tracing::error!(
            database = %storage.name(), pid, ?missed,
            "a transaction was made visible here that the cluster has not committed: please report \
             this with the program's version of SQLite; stopping, the next start takes it back"
        );
        stop_to_recover();
    }
}
