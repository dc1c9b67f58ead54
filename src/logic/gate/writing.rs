//! The transaction of the application that has the write lock, up to its end.

use super::cluster_lock::ClusterLock;
use super::event::Effect;
use super::hold::{Hold, Phase};
use super::request::HEIR;
use super::state::Gate;
use super::step::Step;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::LockFile;

impl Gate {
    pub(super) fn commit_point(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committing;
        }
    }

    pub(super) fn committed(&mut self, life: Incarnation, index: u64, step: &mut Step<'_>) {
        self.incarnation = Some(life);
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committed { index };
            self.continue_turn(step);
            self.wrote_here = true;
            self.end_if_orphaned(step);
        }
    }

    /// After a commit, the cluster's lock stays reserved only for programs that write without a pause.
    pub(super) fn continue_turn(&mut self, step: &Step<'_>) {
        if let ClusterLock::Held(held) = &mut self.cluster {
            held.reserved_until = self.turn.commit(step.at.now, step.at.turn);
        }
    }

    /// There will be no commit: the writer may go on (`Writing`), or nothing of it will be accepted.
    pub(super) fn not_committed(&mut self, phase: Phase, step: &mut Step<'_>) {
        // An application with exclusive use writes its next transaction over the refused one, without unlocking. Only
        // another node's commit dooms it permanently.
        let goes_on =
            self.queue.is_empty() && self.hold.is_some_and(|hold| self.writes_alone(&hold));
        if let Some(hold) = &mut self.hold {
            hold.phase = if goes_on { Phase::Writing } else { phase };
            self.end_if_orphaned(step);
        }
    }

    /// The lock stays until the log says what became of the transaction.
    pub(super) fn outcome_open(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::OutcomeOpen;
            if hold.owner == HEIR && hold.has_journal() {
                step.effects.push(Effect::HideChanges);
            }
        }
    }

    /// What the application writes cannot be followed: nothing more of it is accepted (Rule 1).
    pub fn doom_writer(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Doomed;
        }
    }

    /// Rule 1: what the application wrote will not be accepted, and nothing is applied beneath it.
    pub(super) fn doom(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold
            && hold.phase == Phase::Writing
        {
            hold.phase = Phase::Doomed;
            step.effects.push(Effect::Doomed { pid: hold.pid });
        }
    }

    /// The write lock is being released, by its owner or by its death. Returns whether the daemon keeps it,
    /// because the fate of its transaction is still open or files are to be cleaned first.
    pub(super) fn end_hold(&mut self, step: &mut Step<'_>) -> bool {
        let Some(hold) = &mut self.hold else { return false };
        if hold.is_undecided() {
            hold.owner = HEIR;
            if hold.phase == Phase::OutcomeOpen && hold.has_journal() {
                step.effects.push(Effect::HideChanges);
            }
            return true;
        }
        if let Phase::Committed { index } = hold.phase {
            self.visible = index;
        }
        let committed = hold.has_committed();
        if hold.has_journal() && !committed && step.at.has_leftovers {
            // Rule 8: killed, refused or rolled back half-way. Its journal must go before a reader can play it back
            // over a later commit.
            hold.owner = HEIR;
            hold.phase = Phase::OutcomeOpen;
            step.effects.push(Effect::RemoveChanges);
            return true;
        }
        step.effects.push(Effect::EndWrite { pid: hold.pid, committed });
        self.hold = None;
        false
    }

    /// The writer has kept its lock after a commit, and begins another transaction (Rule 209).
    pub(super) fn write_again(&mut self, step: &mut Step<'_>) {
        let Some(hold) = self.hold.filter(Hold::has_committed) else { return };
        cov_mark::hit!(kept_lock_begins_a_new_hold);
        self.end_hold(step);
        let is_outdated = !self.queue.is_empty() || self.tail.is_refused();
        let phase = if is_outdated { Phase::Doomed } else { Phase::Writing };
        self.hold = Some(Hold { phase, since: step.at.now, ..hold });
        step.effects.push(Effect::Changed);
    }

    /// The application has gone and its transaction is decided: the daemon ends the hold for it.
    pub(super) fn end_if_orphaned(&mut self, step: &mut Step<'_>) {
        let Some(Hold { owner: HEIR, file, .. }) = self.hold else { return };
        if !self.end_hold(step) {
            self.locks.unlock_heir(file);
            self.after_release(step);
        }
    }

    /// Whether a writer with a rollback journal has gone, and its changes are neither committed nor removed yet.
    pub fn has_hidden_changes(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| {
            hold.owner == HEIR
                && hold.has_journal()
                && matches!(hold.phase, Phase::OutcomeOpen | Phase::Doomed)
        })
    }

    /// Readers may come. Writers come when the outcome is known.
    pub(super) fn changes_hidden(&mut self, step: &mut Step<'_>) {
        if self.has_hidden_changes() {
            self.locks.heir_lets_readers_in();
            self.serve_waiting(step);
        }
    }

    pub(super) fn changes_removed(&mut self, step: &mut Step<'_>) {
        self.hold = None;
        self.locks.unlock_heir(LockFile::Database);
        self.after_release(step);
    }
}
