//! Commits that have returned before the log has them. Their frames are the *tail* of the WAL.
//!
//! Rule 203: the daemon holds the checkpoint lock for as long as there is a tail. So the database file gets only committed
//! frames, the WAL is not restarted, and no program gets the database to itself.

use super::event::Effect;
use super::hold::Phase;
use super::state::{Gate, Life, Tail};
use super::step::Step;

impl Gate {
    /// Whether the writer's transaction may become pending, as far as this database is concerned.
    pub fn may_pend(&self) -> bool {
        let shares_wal = self.hold.is_some_and(|hold| {
            hold.phase == Phase::Writing && !hold.has_journal() && !self.writes_alone(&hold)
        });
        shares_wal
            && self.life == Life::Serving
            && self.incarnation.is_some()
            && !self.tail.is_refused()
            && self.locks.may_keep_tail()
    }

    pub(super) fn pend(&mut self, last_frame: u32, step: &Step<'_>) {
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

    pub(super) fn writer_syncs(&mut self) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.phase == Phase::Pending) {
            hold.phase = Phase::Syncing;
        }
    }

    pub(super) fn tail_committed(&mut self, last_frame: u32, index: u64, step: &mut Step<'_>) {
        let is_whole = self.tail == Tail::Pending { last_frame };
        match self.hold.as_mut().filter(|hold| is_whole && hold.has_pending_commit()) {
            Some(hold) => hold.phase = Phase::Committed { index },
            None => self.visible = index,
        }
        if is_whole {
            self.end_tail();
        }
        self.end_if_decided(step);
        self.after_release(step);
    }

    /// Rule 205: nothing may build on the tail, and a COMMIT that has not returned fails.
    pub(super) fn tail_refused(&mut self, step: &mut Step<'_>) {
        cov_mark::hit!(tail_is_refused);
        self.tail = Tail::Refused;
        self.doom(step);
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.phase == Phase::Syncing) {
            hold.phase = Phase::Doomed;
        }
        self.end_if_decided(step);
        self.after_release(step);
    }

    pub(super) fn undo_if_free(&mut self, step: &mut Step<'_>) {
        let is_due = self.tail == Tail::Refused && self.hold.is_none() && self.applying.is_none();
        if is_due && self.life != Life::Deleted && self.locks.lock_to_undo() {
            self.tail = Tail::Undoing;
            step.effects.push(Effect::UndoTail);
        }
    }

    pub(super) fn tail_undone(&mut self, step: &mut Step<'_>) {
        self.end_tail();
        self.after_release(step);
    }

    fn end_tail(&mut self) {
        self.tail = Tail::Empty;
        self.locks.release_tail();
    }

    fn end_if_decided(&mut self, step: &mut Step<'_>) {
        if self.hold.is_some_and(|hold| !hold.is_undecided()) {
            self.end_if_orphaned(step);
        }
    }
}
