//! Handles an application's request for SQLite's checkpoint lock.
//!
//! The daemon first runs a checkpoint of its own, so that the application's finds nothing left to copy. The daemon's is
//! the safer one for two reasons:
//!
//! - Unlike that of an older SQLite, it is safe against a concurrent restart of the WAL.
//! - It first syncs Raft's commit index to disk, so that the database file never gets ahead of what the log would replay
//!   after a power loss.

use super::effect::{Answer, Effect};
use super::request::{LockRequest, RequestId, TAIL_KEEPER};
use super::state::Gate;
use super::step::Step;

impl Gate {
    /// Starts the daemon's checkpoint, or refuses the request. [`Self::on_checkpointed`] answers it afterwards.
    pub(super) fn handle_checkpoint_request(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        // A writer in the same process also prevents a checkpoint, because all threads of a process are one owner.
        // `TAIL_KEEPER` is the daemon's lock for commits that are in the WAL but not yet in the log. It is no reason to
        // refuse, because the daemon's checkpoint waits until the log has them.
        let is_locked = self.locks.blocker(request).is_some_and(|owner| owner != TAIL_KEEPER);
        if is_locked || self.hold.is_some() {
            step.answer(id, Answer::Busy);
        } else {
            step.effects.push(Effect::Checkpoint { id });
        }
    }

    /// Answers the request for the checkpoint lock after the daemon's checkpoint.
    pub(super) fn on_checkpointed(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let is_free = self.applying.is_none() && self.hold.is_none();
        let granted = is_free && self.locks.try_lock(request).is_ok();
        step.answer(id, if granted { Answer::Granted } else { Answer::Busy });
    }
}
