//! The [`Gate`]'s handling of *pending* commits, which have returned to their writers before the Raft log has them
//! (write-behind). Their frames are the *tail* of the WAL.
//!
//! The daemon holds the checkpoint lock for as long as there is a tail. So the database file gets only committed
//! frames, the WAL is not restarted, and no program gets the database to itself. Otherwise the file could get ahead of
//! the log, or a pending frame could be overwritten before it is sent.

use super::effect::Effect;
use super::hold::Phase;
use super::state::{Gate, LifeStage, Tail};
use super::step::Step;

impl Gate {
    /// Whether the writer's transaction may become pending, as far as this database is concerned.
    pub fn may_become_pending(&self) -> bool {
        let shares_wal = self.hold.is_some_and(|hold| {
            hold.phase == Phase::Writing && !hold.has_journal() && !self.writes_alone(&hold)
        });
        shares_wal
            && self.stage == LifeStage::Serving
            && self.incarnation.is_some()
            && !self.tail.needs_undo()
            && self.locks.may_keep_tail()
    }

    /// Adds the writer's transaction, which ends with `last_frame`, to the tail.
    pub(super) fn add_pending_commit(&mut self, last_frame: u32, step: &Step<'_>) {
        self.keep_tail(last_frame);
        self.continue_turn(step);
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Pending;
        }
    }

    /// Notes that the pending commits reach up to this frame.
    pub(super) fn keep_tail(&mut self, last_frame: u32) {
        self.locks.keep_tail();
        self.tail = Tail::Pending { last_frame };
    }

    pub(super) fn on_writer_syncs(&mut self) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.phase == Phase::Pending) {
            hold.phase = Phase::Syncing;
        }
    }

    /// Records that the entry `index` has committed the tail up to `last_frame`. If that includes the transaction of
    /// the present writer, it becomes visible only when that writer unlocks.
    pub(super) fn on_tail_committed(&mut self, last_frame: u32, index: u64, step: &mut Step<'_>) {
        let is_whole = self.tail == Tail::Pending { last_frame };
        match self.hold.as_mut().filter(|hold| is_whole && hold.has_pending_commit()) {
            Some(hold) => hold.phase = Phase::Committed { index },
            None => self.visible_index = index,
        }
        if is_whole {
            self.end_tail();
        }
        self.end_if_decided(step);
        self.after_release(step);
    }

    /// Records that the log has refused the tail. Nothing may build on it, so a COMMIT that has not returned fails.
    pub(super) fn on_tail_refused(&mut self, step: &mut Step<'_>) {
        cov_mark::hit!(tail_is_refused);
        self.tail = Tail::Refused;
        self.doom_if_writing(step);
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.phase == Phase::Syncing) {
            hold.phase = Phase::Doomed;
        }
        self.end_if_decided(step);
        self.after_release(step);
    }

    /// Starts to undo a refused tail if nobody is writing.
    pub(super) fn undo_refused_tail_if_free(&mut self, step: &mut Step<'_>) {
        let is_due = self.tail == Tail::Refused && self.hold.is_none() && self.applying.is_none();
        if is_due && self.stage != LifeStage::Deleted && self.locks.lock_to_undo() {
            self.tail = Tail::Undoing;
            step.effects.push(Effect::UndoTail);
        }
    }

    pub(super) fn on_tail_undone(&mut self, step: &mut Step<'_>) {
        self.end_tail();
        self.after_release(step);
    }

    fn end_tail(&mut self) {
        self.tail = Tail::Empty;
        self.locks.release_tail();
    }

    fn end_if_decided(&mut self, step: &mut Step<'_>) {
        if self.hold.is_some_and(|hold| !hold.writer_awaits_verdict()) {
            self.end_if_orphaned(step);
        }
    }
}
