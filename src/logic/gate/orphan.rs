//! Ends a [`Hold`], the record of the transaction that has a database's write lock.
//!
//! An application can unlock or die before the Raft log has given its *verdict* on the transaction. The hold is then
//! *orphaned*: the daemon keeps it and the write lock, as the owner [`ORPHAN_HOLDER`], and ends it when the verdict is
//! known and the files are clean. With a rollback journal, the changed pages are already in the database file. So the
//! daemon hides them from readers while the outcome is open, and removes them if the transaction is not committed.

use super::effect::Effect;
use super::hold::{Hold, Phase};
use super::request::ORPHAN_HOLDER;
use super::state::Gate;
use super::step::Step;
use litefs_py_base::ports::LockFile;

/// What has become of a hold whose write lock is being released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HoldEnd {
    Ended,
    /// The hold goes on, and the caller has to give the write lock to [`ORPHAN_HOLDER`].
    Orphaned,
}

impl Gate {
    /// Ends the hold, or orphans it if the transaction is undecided or the files have to be cleaned first.
    pub(super) fn end_hold(&mut self, step: &mut Step<'_>) -> HoldEnd {
        let Some(hold) = &mut self.hold else { return HoldEnd::Ended };
        if hold.writer_awaits_verdict() {
            hold.owner = ORPHAN_HOLDER;
            if hold.phase == Phase::OutcomeOpen && hold.has_journal() {
                step.effects.push(Effect::HideChanges);
            }
            return HoldEnd::Orphaned;
        }
        if let Phase::Committed { index } = hold.phase {
            self.visible_index = index;
        }
        let committed = hold.was_told_success();
        if hold.has_journal() && !committed && step.conditions.has_uncommitted_changes {
            // The writer was killed, was refused or has rolled back half-way. Its journal must go before a reader can
            // play it back over a later commit.
            hold.owner = ORPHAN_HOLDER;
            hold.phase = Phase::OutcomeOpen;
            step.effects.push(Effect::RemoveChanges);
            return HoldEnd::Orphaned;
        }
        step.effects.push(Effect::EndWrite { pid: hold.pid, committed });
        self.hold = None;
        HoldEnd::Ended
    }

    /// Ends an orphaned hold if it can be ended now, and resumes the requests that waited for its lock.
    pub(super) fn end_if_orphaned(&mut self, step: &mut Step<'_>) {
        let Some(Hold { owner: ORPHAN_HOLDER, file, .. }) = self.hold else { return };
        if self.end_hold(step) == HoldEnd::Ended {
            self.locks.unlock_orphan(file);
            self.after_release(step);
        }
    }

    /// Whether a writer with a rollback journal has gone, and its changes are neither committed nor removed yet.
    pub fn has_hidden_changes(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| {
            hold.owner == ORPHAN_HOLDER
                && hold.has_journal()
                && matches!(hold.phase, Phase::OutcomeOpen | Phase::Doomed)
        })
    }

    /// Lets readers in after the changes of a departed writer have been hidden. Writers still wait for the verdict.
    pub(super) fn on_changes_hidden(&mut self, step: &mut Step<'_>) {
        if self.has_hidden_changes() {
            self.locks.let_readers_past_orphan();
            self.retry_awaiting_daemon(step);
        }
    }

    /// Ends the hold after the changes of a departed writer have been removed.
    pub(super) fn on_changes_removed(&mut self, step: &mut Step<'_>) {
        self.hold = None;
        self.locks.unlock_orphan(LockFile::Database);
        self.after_release(step);
    }
}
