//! Finishes a COMMIT that the previous daemon had proposed to the Raft log when it was restarted.
//!
//! That daemon was *withholding* the COMMIT's last file operation until the log's decision, the *verdict*. The new daemon
//! *inherits* the COMMIT, and can finish it once two things have come, in either order:
//!
//! - The verdict, for which it asks the log ([`ask_for_verdict`], then [`Database::on_inherited_verdict`]).
//! - The withheld operation, which the kernel sends again ([`Database::on_resent_operation`]).
//!
//! The first of the two is kept in the [`CommitStage`], as `Decided` or `Resent`. The *gate* is the state machine with
//! the database's locks, and with the queue of committed log entries that are not in the files yet. Answers go into
//! `deferred`, which sends them when the database's mutex is released.

use std::sync::Arc;

use super::deferred::Deferred;
use super::journal_mode;
use super::lifecycle::Database;
use super::staging::open_payload;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, Withheld};
use crate::consensus::propose;
use crate::file_api::Errno;
use litefs_py_base::TransactionId;
use litefs_py_logic::cluster::{Refusal, Verdict};
use litefs_py_logic::gate::{self, Phase, Queued};

/// Asks the log for the verdict on a proposal of the previous daemon. The process `pid` waits for it.
///
/// The transaction must not be proposed twice. So the proposer proposes to abandon it instead, and gets the
/// verdict of whichever of the two entries is first in the log.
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
                // This node has got a snapshot in place of the entry, so the COMMIT cannot be finished in the files
                // that its writer has open. It fails like one with an outdated base, even if the log has accepted it.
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
        let Some(stage) = state.stage().filter(|stage| stage.is_inherited()) else { return };
        // In the stage `Resent`, the kernel has sent the COMMIT's last file operation again, and waits for the answer.
        if let CommitStage::Resent(withheld) = std::mem::replace(stage, CommitStage::Inherited) {
            tracing::warn!(
                database = %database.name,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail(withheld, Errno(libc::EIO));
        }
        // If the kernel has not sent that operation yet, it will fail as soon as it arrives.
        database.step_gate(state, gate::Event::FailedBeforeVerdict, deferred);
    });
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
        match state.stage() {
            Some(&mut CommitStage::Decided(verdict)) => {
                self.finish_inherited(state, withheld, verdict, deferred);
            }
            Some(stage) => *stage = CommitStage::Resent(withheld),
            None => deferred.fail(withheld, Errno(libc::EIO)),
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
        let Some(stage) = state.stage().filter(|stage| stage.is_inherited()) else { return };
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
        let does_writer_wait = state
            .gate
            .hold
            .is_some_and(|hold| hold.application().is_some() && hold.phase != Phase::OutcomeOpen);
        if !does_writer_wait && let Some(stage @ CommitStage::Decided(_)) = state.stage() {
            *stage = CommitStage::Answered;
            self.end_failed(state, gate::Event::LateVerdict, deferred);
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
            // If the database was deleted since, its entry is gone from the gate's queue, and the last arm applies.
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
                deferred.fail(withheld, Errno(libc::EIO));
                self.end_failed(state, gate::Event::Refused, deferred);
            }
        }
    }

    /// Finishes an inherited transaction that the log entry `index` has committed. That entry is in the gate's queue,
    /// where it cannot be applied because its own writer holds the lock.
    fn finish_accepted_inherited(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        index: u64,
        deferred: &mut Deferred,
    ) {
        let base = state.transaction.as_ref().map(|transaction| transaction.base);
        let Some((queued, base)) = state.gate.take_queued(index).zip(base) else {
            self.storage.error_log().exit_to_recover(
                "finishing a COMMIT from before the restart",
                &"its entry is missing",
            );
        };
        // With a rollback journal, the pages are gone with the previous daemon, and are taken from the log entry.
        if let Withheld::Journal { end, answer, .. } = withheld {
            journal_mode::save_mode_set_by_transaction(&self.storage, state);
            return deferred.task(self, move |database| {
                answer.give(database.finish_journal(&queued, &end));
            });
        }
        // In WAL mode, the pages are still in the WAL. Encoding them again restores the state in which the previous daemon
        // waited for the verdict, so the usual path can finish the COMMIT.
        match self.encode(base, &withheld) {
            Ok(Some(built)) if built.new == queued.new => {
                if let Some(transaction) = &mut state.transaction {
                    transaction.stage = CommitStage::Proposed { withheld, preview: built.preview };
                }
                self.on_accepted(state, queued.incarnation, queued.entry, deferred);
            }
            _ => self
                .storage
                .error_log()
                .exit_to_recover("finishing a COMMIT from before the restart", &"its pages differ"),
        }
    }

    /// Applies the pages of an inherited transaction with a rollback journal from the log, because the previous daemon
    /// had them only in memory. This runs neither on a FUSE worker nor under the mutex, because the kernel may wait for
    /// either while it drops its cache.
    fn finish_journal(
        self: &Arc<Self>,
        queued: &Queued,
        end: &JournalOperation,
    ) -> Result<(), Errno> {
        let apply = || {
            let payload = open_payload(&self.shared, &queued.payload)?;
            self.store.apply_in_place(payload, queued.entry)?;
            self.monitor.lock().update_wal_suspension(&self.storage)
        };
        if let Err(error) = apply() {
            self.storage.error_log().exit_to_recover("writing the pages", &error);
        }
        let ended = end.perform(&self.storage);
        self.step(gate::Event::Committed {
            incarnation: queued.incarnation,
            index: queued.entry.index,
        });
        ended
    }
}
