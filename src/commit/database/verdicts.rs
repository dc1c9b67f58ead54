//! Answers a COMMIT when the Raft log has accepted or refused its transaction, which is the *verdict*.
//!
//! [`super::committing`] has *withheld* the COMMIT's last file operation, and proposed the transaction. The proposer
//! then reports one of three outcomes:
//!
//! | Outcome | The withheld operation | The write lock |
//! |---|---|---|
//! | Accepted | It is performed, and succeeds. | The program releases it as usual. |
//! | Refused, or never sent | It fails with `EIO`, and SQLite rolls back. | The program releases it as usual. |
//! | Timed out | It fails with `EIO`. | It stays held until a *late* verdict comes. |
//!
//! An accepted transaction cannot be taken back. So if the files cannot be written then, the process exits, and the next
//! start recovers from the log.
//!
//! Each outcome is passed on to the *gate*, the state machine with the database's locks. Answers go into `deferred`,
//! which sends them when the database's mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::tail::CommitFrameWrite;
use super::withheld::{CommitStage, JournalOperation, OperationReply, Withheld};
use super::{exclusive_use, journal_mode};
use crate::consensus::propose::{self, OnEvent};
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use litefs_py_base::{EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::Verdict;
use litefs_py_logic::gate;
use litefs_py_store::{Preview, off_worker};

impl Database {
    /// Returns the callback for the outcome of a transaction of `bytes` bytes that is proposed now.
    pub(super) fn outcome_callback(self: &Arc<Self>, bytes: u64) -> OnEvent {
        let database = Arc::clone(self);
        let submitted_at = Instant::now();
        Box::new(move |id, event| {
            database.note_commit_wait(submitted_at.elapsed());
            if matches!(event, propose::Event::Verdict { verdict: Verdict::Accepted { .. }, .. }) {
                database.shared.counters.committed_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            database.on_event(id, event);
        })
    }

    fn on_event(self: &Arc<Self>, id: TransactionId, event: propose::Event) {
        self.with_state(|state, deferred| {
            match event {
                propose::Event::TimedOut => self.on_timed_out(state, id, deferred),
                propose::Event::NotProposed => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, "no leader took the transaction in time");
                    self.on_refused(state, deferred);
                }
                propose::Event::Verdict {
                    verdict: Verdict::Accepted { incarnation, .. },
                    entry,
                    late: false,
                    ..
                } => {
                    self.on_accepted(state, incarnation, entry, deferred);
                }
                propose::Event::Verdict {
                    verdict: Verdict::Refused(reason), late: false, ..
                } => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, %id, %reason, "transaction refused");
                    self.on_refused(state, deferred);
                }
                // The application got EIO already, and the gate only has to learn that the outcome is known. If the
                // transaction was accepted, it is applied from the log like another node's.
                propose::Event::Verdict { verdict, late: true, .. } => {
                    tracing::warn!(
                        database = %self.name, %id, ?verdict,
                        "indeterminate transaction settled"
                    );
                    self.end_failed(state, gate::Event::LateVerdict, deferred);
                }
            }
        });
    }

    /// Performs and answers the withheld operation, because the log has accepted the transaction as `entry`.
    /// `incarnation` identifies this life of the database's name, which begins with its first commit.
    pub(super) fn on_accepted(
        self: &Arc<Self>,
        state: &mut State,
        incarnation: Incarnation,
        entry: EntryId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        let Some((withheld, preview)) = withheld else { return };
        count(&self.shared.counters.committed);
        // The gate's queue has the committed entries that wait to be applied. An earlier one can only be there if it
        // belongs to a deleted database of this name, and the verdict came in a snapshot, which skips that deletion.
        state.gate.forget_queued(entry.index);
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                let write = CommitFrameWrite { transaction: &transaction, offset, data: &data };
                self.write_commit_frame(state, write, &preview, entry);
                deferred.answer(reply, Ok(data.len() as u32));
            }
            // `off_worker` is tokio's `block_in_place`, because this arm waits for the disk.
            Withheld::Journal { end, answer, .. } => off_worker(|| {
                self.write_pages_and_end_journal(state, &end, &preview, entry);
                self.answer_journal_commit(state, answer, deferred);
            }),
        }
        let event = gate::Event::Committed { incarnation, index: entry.index };
        self.step_gate(state, event, deferred);
    }

    /// Completes an accepted transaction in WAL mode.
    fn write_commit_frame(
        &self,
        state: &State,
        write: CommitFrameWrite<'_>,
        preview: &Preview,
        entry: EntryId,
    ) {
        let CommitFrameWrite { transaction, offset, data } = write;
        if self.storage.write_bytes(FileKind::Wal, offset, data).is_err() {
            self.storage.error_log().exit_to_recover("writing the commit frame", &"see above");
        }
        // The store advances its position and checksums to the `tip`, the transaction's last frame. Readers see
        // the transaction once the wal-index is updated.
        let mut recorded =
            self.store.history().record_local_commit(preview, entry, transaction.tip);
        // SQLite normally does that update itself. Under `locking_mode=EXCLUSIVE` it may keep the wal-index in
        // its own memory, and the daemon then updates the shared one.
        if state.transaction.as_ref().is_some_and(|open| open.has_private_index) {
            let tip = Some(transaction.tip);
            recorded = recorded.and_then(|()| self.store.exclusive_use().on_commit(tip));
        }
        if let Err(error) = recorded {
            self.storage.error_log().exit_to_recover("recording a commit", &error);
        }
        // Set a read mark of the wal-index in advance, which saves the writer's next transaction two lock requests.
        self.offer_next_read_mark(state, transaction.tip);
    }

    /// Completes an accepted transaction with a rollback journal.
    fn write_pages_and_end_journal(
        &self,
        state: &mut State,
        end: &JournalOperation,
        preview: &Preview,
        entry: EntryId,
    ) {
        journal_mode::save_mode_set_by_transaction(&self.storage, state);
        // The changed pages have waited in the overlay, a layer in the daemon above the database file.
        let written = self.store.overlay().commit(preview, entry);
        // If the commit has switched to WAL mode, the WAL stays hidden (suspended) until the writer unlocks.
        if let Err(error) = written.and_then(|()| state.update_wal_suspension(&self.storage)) {
            self.storage.error_log().exit_to_recover("writing the pages", &error);
        }
        if end.perform(&self.storage).is_err() {
            self.storage.error_log().exit_to_recover("ending the journal", &"see above");
        }
    }

    /// Answers the end of the journal with success.
    fn answer_journal_commit(
        self: &Arc<Self>,
        state: &State,
        answer: OperationReply,
        deferred: &mut Deferred,
    ) {
        if state.transaction.as_ref().is_some_and(OpenTransaction::may_have_adjusted_first_page) {
            // The kernel caches that page as the program wrote it. Invalidating the first byte drops the page.
            deferred.task(self, move |database| {
                database.storage.kernel_cache().invalidate(0, 1);
                answer.give(Ok(()));
            });
        } else {
            deferred.answer_operation(answer, Ok(()));
        }
    }

    /// Fails the withheld operation with `EIO`, because the transaction will never be committed.
    fn on_refused(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            deferred.fail(withheld, Errno(libc::EIO));
        }
        self.end_failed(state, gate::Event::Refused, deferred);
    }

    /// Tells the gate how a COMMIT that got an error has ended. A writer that has the database to itself keeps its
    /// lock, so the tracking of its next transaction begins here.
    pub(super) fn end_failed(
        self: &Arc<Self>,
        state: &mut State,
        event: gate::Event,
        deferred: &mut Deferred,
    ) {
        self.step_gate(state, event, deferred);
        exclusive_use::restart_after_failure(&self.storage, state);
    }

    /// Answers `EIO` without a verdict, after the operator's timeout or to a writer that is being killed. The
    /// transaction may still be committed, so the write lock stays held until the log decides.
    fn on_timed_out(
        self: &Arc<Self>,
        state: &mut State,
        id: TransactionId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            tracing::warn!(
                database = %self.name, pid = state.gate.hold.as_ref().map(|hold| hold.pid), %id,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail(withheld, Errno(libc::EIO));
        }
        self.step_gate(state, gate::Event::FailedBeforeVerdict, deferred);
    }
}
