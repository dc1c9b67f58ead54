//! Answers a COMMIT when the Raft log has accepted or refused its transaction, which is the *verdict*.
//!
//! A COMMIT ends with one file operation, such as the write of the WAL's commit frame or the removal of the journal.
//! The daemon has *withheld* that operation, so it has neither performed nor answered it, and has proposed the
//! transaction to the log. The callback from [`Database::outcome_callback`] then gets one of three outcomes:
//!
//! | Outcome | The withheld operation | The write lock |
//! |---|---|---|
//! | Accepted | It is performed, and succeeds ([`super::accepted_commit`]). | The program releases it as usual. |
//! | Refused, or never sent | It fails with `EIO`, and SQLite rolls back. | The program releases it as usual. |
//! | Timed out | It fails with `EIO`. | It stays held until a *late* verdict comes. |
//!
//! [`Database`] is one replicated SQLite database on this node, and [`State`] is the content of its mutex. That keeps
//! the withheld operation in the transaction's [`CommitStage`], from which `take_proposed` takes it once. It also has
//! the *gate*, the state machine with the database's locks, to which `step_gate` passes each outcome. Replies to the
//! kernel go into `deferred`, which sends them when the mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::deferred::Deferred;
use super::exclusive_use;
use super::lifecycle::Database;
use super::state::State;
use super::withheld::CommitStage;
use crate::consensus::propose::{self, OnEvent};
use crate::counters::count;
use crate::file_api::Errno;
use litefs_py_base::TransactionId;
use litefs_py_logic::cluster::Verdict;
use litefs_py_logic::gate;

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

    /// Handles an outcome as the table above says. After a timeout it is called again, with the late verdict.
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
                    self.finish_failed_commit(state, gate::Event::LateVerdict, deferred);
                }
            }
        });
    }

    /// Fails the withheld operation with `EIO`, because the transaction will never be committed.
    fn on_refused(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let withheld = state.commit_stage_mut().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            deferred.fail_withheld(withheld, Errno(libc::EIO));
        }
        self.finish_failed_commit(state, gate::Event::CommitRefused, deferred);
    }

    /// Tells the gate how a COMMIT that got an error has ended.
    ///
    /// The daemon normally sees a transaction begin when its program takes the write lock. A program with
    /// `locking_mode=EXCLUSIVE` never releases that lock, so the tracking of its next transaction begins here.
    pub(super) fn finish_failed_commit(
        self: &Arc<Self>,
        state: &mut State,
        event: gate::Event,
        deferred: &mut Deferred,
    ) {
        self.step_gate(state, event, deferred);
        exclusive_use::begin_after_failure(&self.storage, state);
    }

    /// Answers `EIO` without a verdict, after the operator's timeout or to a writer that is being killed. The
    /// transaction may still be committed, so the write lock stays held until the log decides.
    fn on_timed_out(
        self: &Arc<Self>,
        state: &mut State,
        id: TransactionId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.commit_stage_mut().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            tracing::warn!(
                database = %self.name, pid = state.gate.hold.as_ref().map(|hold| hold.pid), %id,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail_withheld(withheld, Errno(libc::EIO));
        }
        self.step_gate(state, gate::Event::FailedBeforeVerdict, deferred);
    }
}
