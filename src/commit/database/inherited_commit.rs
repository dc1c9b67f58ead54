//! Finishes a COMMIT that the previous daemon had proposed to the Raft log when it was restarted.
//!
//! The daemon serves each [`Database`] through FUSE. It *withholds* the file operation that completes a COMMIT (the
//! last write to the WAL, or the end of the rollback journal) until the log has accepted or refused the transaction.
//! That decision is the *verdict*. If the daemon is restarted meanwhile, the writing program still waits in its system
//! call, and the new daemon *inherits* the COMMIT.
//!
//! To finish it, the new daemon needs two things: the verdict, for which [`ask_for_verdict`] asks, and the withheld
//! operation, which the kernel sends again. They come in either order, and the [`CommitStage`] keeps the first:
//!
//! | Stage | Event | Handler | Next stage |
//! |---|---|---|---|
//! | `Inherited` | The operation comes. | `on_resent_operation` | `Resent` |
//! | `Inherited` | The verdict comes. | `on_inherited_verdict` | `Decided` |
//! | `Resent`, `Decided` | The other of the two comes. | `finish_inherited` | `Answered` |
//! | `Inherited`, `Resent` | The wait is given up. | `fail_without_verdict` | `Inherited`, until the verdict |
//! | `Decided` | The writer has gone, or got an error. | `end_inherited_unless_writer_waits` | `Answered` |
//!
//! The handlers run under the database's mutex, which guards its [`State`]. They put their replies to the kernel into
//! `deferred`, which sends them when the mutex is released. They use two parts of the state:
//!
//! - `state.transaction` is the writer's open transaction, and has the stage.
//! - `state.gate`, the *gate*, is the state machine with the database's locks, and with the queue of committed log
//!   entries that are not in the files yet. Its `hold` says who has the write lock, and in which `phase`. The phase
//!   `OutcomeOpen` means that the writer has got an error for a COMMIT whose verdict was still unknown.

use std::sync::Arc;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::state::State;
use super::withheld::{CommitStage, Withheld};
use crate::consensus::propose;
use crate::file_api::Errno;
use litefs_py_base::TransactionId;
use litefs_py_logic::cluster::{Refusal, Verdict};
use litefs_py_logic::gate::{self, Hold, Phase};

/// Asks the log for the verdict on a proposal of the previous daemon. The process `pid` waits for it.
///
/// The transaction must not be proposed twice. So `ask_for_old_verdict` proposes to abandon it. If the log has the
/// transaction already, the result is its original verdict, and otherwise [`Refusal::Abandoned`].
pub fn ask_for_verdict(database: &Arc<Database>, id: TransactionId, pid: u32) {
    let this = Arc::clone(database);
    let name = database.name.clone();
    let limit = database.wait_limit(pid, database.shared.settings.current().commit_timeout);
    let on_event = Box::new(move |id, event| match event {
        propose::Event::Verdict { mut verdict, in_snapshot, .. } => {
            tracing::info!(
                database = %this.name, %id, ?verdict,
                "a COMMIT from before the restart has its verdict"
            );
            if in_snapshot {
                // This node has got a Raft snapshot in place of the entry, so the COMMIT cannot be finished in files
                // that its writer has open. Even if the log has accepted it, it is therefore treated like a transaction
                // that began on an outdated state of the database (`Refusal::Base`).
                verdict = Verdict::Refused(Refusal::Base);
            }
            deliver_verdict(&this, verdict);
        }
        propose::Event::TimedOut | propose::Event::NotProposed => fail_without_verdict(&this),
    });
    database.shared.proposer.ask_for_old_verdict(id, Some(name), limit, on_event);
}

/// Passes the verdict to the waiting COMMIT, on another thread. For an accepted transaction, it first waits until the
/// log entry has been handed to the gate, because finishing the COMMIT needs that entry.
fn deliver_verdict(database: &Arc<Database>, verdict: Verdict) {
    let this = Arc::clone(database);
    let mut applied = database.shared.applied.subscribe();
    database.shared.runtime.spawn(async move {
        if let Verdict::Accepted { index, .. } = verdict {
            // It fails when the node stops.
            let _ = applied.wait_for(|entry| entry.index >= index).await;
        }
        let work = move || {
            this.with_state(|state, deferred| this.on_inherited_verdict(state, verdict, deferred));
        };
        let _ = tokio::task::spawn_blocking(work).await;
    });
}

/// Fails the inherited COMMIT without a verdict, because its writer is being killed or the operator's timeout has
/// passed.
fn fail_without_verdict(database: &Arc<Database>) {
    database.with_state(|state, deferred| {
        let Some(stage) = state.inherited_stage_mut() else { return };
        // The stage is not `Decided`, because the proposer reports no timeout after a verdict.
        if let CommitStage::Resent(withheld) = std::mem::replace(stage, CommitStage::Inherited) {
            tracing::warn!(
                database = %database.name,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail_withheld(withheld, Errno(libc::EIO));
        }
        // The gate puts the writer into the phase `OutcomeOpen`, in which its writes are refused. So an operation that the
        // kernel sends only later fails without reaching this file.
        database.step_gate(state, gate::Event::FailedBeforeVerdict, deferred);
    });
}

/// Whether the holder of the write lock is a program that has not got an error for its COMMIT yet.
fn is_writer_waiting(hold: Hold) -> bool {
    hold.application().is_some() && hold.phase != Phase::OutcomeOpen
}

impl Database {
    /// Handles the operation that the previous daemon had withheld, and that the kernel has sent again. It finishes the
    /// COMMIT if the verdict is here already, and otherwise keeps the operation.
    pub(super) fn on_resent_operation(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        deferred: &mut Deferred,
    ) {
        match state.commit_stage_mut() {
            Some(&mut CommitStage::Decided(verdict)) => {
                self.finish_inherited(state, withheld, verdict, deferred);
            }
            Some(stage) => *stage = CommitStage::Resent(withheld),
            None => deferred.fail_withheld(withheld, Errno(libc::EIO)),
        }
    }

    /// Handles the verdict on the previous daemon's proposal. It finishes the COMMIT if the kernel has sent the withheld
    /// operation again already, and otherwise keeps the verdict.
    pub(super) fn on_inherited_verdict(
        self: &Arc<Self>,
        state: &mut State,
        verdict: Verdict,
        deferred: &mut Deferred,
    ) {
        let Some(stage) = state.inherited_stage_mut() else { return };
        match std::mem::replace(stage, CommitStage::Decided(verdict)) {
            CommitStage::Resent(withheld) => {
                self.finish_inherited(state, withheld, verdict, deferred);
            }
            _ => self.end_inherited_unless_writer_waits(state, deferred),
        }
    }

    /// Ends an inherited COMMIT that has its verdict, if no operation will be sent again because the writer has gone or
    /// has got an error already. If the transaction was accepted, it is then applied from the log like another node's.
    pub(super) fn end_inherited_unless_writer_waits(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        if !state.gate.hold.is_some_and(is_writer_waiting)
            && let Some(stage @ CommitStage::Decided(_)) = state.commit_stage_mut()
        {
            *stage = CommitStage::Answered;
            self.finish_failed_commit(state, gate::Event::LateVerdict, deferred);
        }
    }

    /// Finishes an inherited COMMIT, now that both its withheld operation and its verdict are here.
    fn finish_inherited(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        verdict: Verdict,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = &mut state.transaction else { return };
        transaction.stage = CommitStage::Answered;
        match verdict {
            // The guard excludes a database that was deleted since, because the deletion has removed the log entry from
            // the gate's queue. Such a COMMIT fails in the last arm.
            Verdict::Accepted { index, .. } if state.gate.stage != gate::LifeStage::Deleted => {
                self.finish_accepted_inherited(state, withheld, index, deferred);
            }
            // The proposal never reached the log. Its frames are still in the WAL, so it can be proposed anew.
            Verdict::Refused(Refusal::Abandoned)
                if matches!(withheld, Withheld::WalWrite { .. }) =>
            {
                self.build_and_propose(state, withheld, deferred);
            }
            Verdict::Accepted { .. } | Verdict::Refused(_) => {
                self.abort_commit(state, withheld, Errno(libc::EIO), deferred);
            }
        }
    }
}
