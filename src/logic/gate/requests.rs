//! Lock requests of applications.
//!
//! Most locks are granted or refused at once. A request that conflicts with one of the daemon's own locks waits,
//! because the daemon holds them only briefly. The write lock needs the cluster's lock as well. Rule 15: the local lock
//! comes first, then the cluster's, so that the node does not take the latter for a program that cannot write. The
//! kernel's request waits for `lock_wait` at most. Then it is answered EAGAIN, while the leader keeps the node's place,
//! and SQLite's busy timeout does the waiting (bounded-answer).

use std::time::Duration;

use super::cluster_lock::{ClusterLock, RESERVATION};
use super::event::{Answer, Effect, Event, Mode};
use super::exclusive_use::is_for_exclusive_use;
use super::hold::Hold;
use super::request::{LockOwner, LockRequest, RequestId, TAIL_KEEPER, covers, write_byte};
use super::state::{Gate, Life, Waiting};
use super::step::Step;
use crate::sqlite::locks;
use litefs_py_base::ports::{LockFile, LockKind};

impl Gate {
    pub(super) fn lock(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        if request.is_to_write() {
            self.ask_to_write(id, request, step);
        } else if is_for_exclusive_use(request, step.at.mode) {
            self.ask_for_exclusive_use(id, request, step);
        } else if self.shares_again(request) {
            self.share_again(id, request, step);
        } else if request.is_for_shm(locks::CKPT) {
            self.ask_to_checkpoint(id, request, step);
        } else if request.is_for_shm(locks::RECOVER) {
            // Rule 3: the daemon alone repairs a wal-index, when its writer's lock is released.
            step.answer(id, Answer::Busy);
        } else if begins_to_read_new(request, step.at.mode) {
            self.ask_to_read_new(id, request, step);
        } else if request.is_for_read_mark() {
            self.ask_to_read(id, request, step);
        } else {
            self.try_or_wait(id, request, step);
        }
    }

    /// A lock with no side effects.
    pub(super) fn try_or_wait(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        if self.locks.restarts_beneath_a_checkpoint(request) {
            return step.answer(id, Answer::Busy);
        }
        match self.locks.try_lock(request) {
            Ok(()) => step.answer(id, Answer::Granted),
            Err(LockOwner::App(_)) if self.hold.is_some_and(|hold| self.writes_alone(&hold)) => {
                step.answer(id, Answer::Taken);
            }
            Err(LockOwner::App(_)) => step.answer(id, Answer::Busy),
            // The daemon keeps the wal-index, so no application may rebuild it (Rule 3).
            Err(LockOwner::Daemon(_)) if request.is_for_shm(locks::DMS) => {
                step.answer(id, Answer::Busy);
            }
            Err(LockOwner::Daemon(_)) => self.wait(id, request, step),
        }
    }

    pub(super) fn wait(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        self.wait_up_to(step.at.lock_wait, id, request, step);
    }

    pub(super) fn wait_up_to(
        &mut self,
        time: Duration,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        self.waiting.push(Waiting { id, request, deadline: step.at.now + time });
        step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
    }

    /// Serves those that wait, first come first served.
    pub(super) fn serve_waiting(&mut self, step: &mut Step<'_>) {
        for waiting in std::mem::take(&mut self.waiting) {
            if let Some(LockOwner::Daemon(_)) = self.in_the_way(waiting.request, step.at.mode) {
                // It keeps its place and its deadline.
                self.waiting.push(waiting);
            } else {
                self.lock(waiting.id, waiting.request, step);
            }
        }
    }

    /// The owner that would stand in the way.
    fn in_the_way(&self, request: LockRequest, mode: Mode) -> Option<LockOwner> {
        if is_for_exclusive_use(request, mode) {
            self.locks.in_the_way_of_exclusive_use(request)
        } else {
            self.locks.in_the_way(request)
        }
    }

    /// The write lock: byte 120 of the wal-index, or RESERVED, or all of them.
    pub(super) fn ask_to_write(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.life == Life::Deleted {
            return step.answer(id, Answer::Deleted);
        }
        let own = self.hold.filter(|hold| hold.owner == LockOwner::App(request.owner));
        if own.is_some_and(|hold| hold.has_journal() && request.file == LockFile::Shm)
            && !step.at.has_leftovers
        {
            // One connection wants to write with a journal, and waits for the other that has opened the WAL.
            self.end_hold(step);
        } else if own.is_some() {
            let answer = self.locks.try_lock(request).map_or(Answer::Busy, |()| Answer::Granted);
            return step.answer(id, answer);
        }
        self.deferred_transactions.note_write_request(request.owner, step.at.now);
        // The reader of a new database has had its turn before it was let in.
        let may_go = step.at.mode.is_new() || self.fairness.may_go(request.owner, step.at.now);
        if self.is_written() || !may_go {
            self.fairness.refuse(request.owner, step.at.now);
            if request.file == LockFile::Shm {
                self.deferred_transactions.note_refusal(request.owner, step.at.now);
            }
            return step.answer(id, Answer::Taken);
        }
        if step.at.closed || self.tail.is_refused() {
            return step.answer(id, Answer::Busy);
        }
        match self.in_the_way(request, step.at.mode) {
            Some(LockOwner::Daemon(_)) => return self.wait(id, request, step),
            Some(LockOwner::App(_)) => return step.answer(id, Answer::Busy),
            None if self.locks.another_checkpoints(request) => {
                return step.answer(id, Answer::Busy);
            }
            None => {}
        }
        self.ask_with_cluster(id, request, step);
    }

    /// Handles a request to read a new database ([`super::new_readers`]).
    fn ask_to_read_new(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        let at = step.at;
        let nobody_writes = self.life == Life::Deleted || at.closed || !at.in_touch;
        if nobody_writes || !self.new_readers.may_wait(request.owner, at.now) {
            self.try_or_wait(id, request, step);
        } else if self.locks.others_use_database(request.owner) || self.is_written() {
            self.wait(id, request, step);
        } else {
            self.ask_with_cluster(id, request, step);
        }
    }

    /// Grants the lock when this node has the cluster's, and the database is as far as the log was then.
    fn ask_with_cluster(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        let now = step.at.now;
        let time = step.at.lock_wait;
        self.wanted = Some(now);
        self.turn.ask(now);
        self.asking = Some(Waiting { id, request, deadline: now + time });
        if self.advance(step) {
            return;
        }
        self.advance_when_applied(step);
        step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
        self.ask_cluster(step);
    }

    /// Answers the request that waits for the cluster's lock, if all that it needs is there. Returns whether
    /// none waits now.
    pub(super) fn advance(&mut self, step: &mut Step<'_>) -> bool {
        let at = step.at;
        let Some(Waiting { id, request, .. }) = self.asking else { return true };
        // A refused lock can be retried, here or on another node. A COMMIT would be indeterminate.
        if !at.in_touch {
            return false;
        }
        let Some(held) = self.cluster.usable(at.term, at.now) else { return false };
        // A reader must not begin under a lock that is about to go back to the leader.
        let ends_soon = held.recalled && !held.is_reserved(at.now + RESERVATION / 2);
        if request.kind == LockKind::Shared && ends_soon {
            return false;
        }
        // What the log has brought is queued first: with nothing queued, the database is as far as the log.
        let is_shown = self.queue.is_empty() && self.applying.is_none() && !self.tail.is_refused();
        if !is_shown || self.visible.max(at.applied) < held.index {
            // With a rollback journal, the lock of the asker itself may stand in the way of what is queued.
            let blocks_itself =
                !is_shown && at.mode != Mode::Wal && self.locks.reads_database(request.owner);
            if blocks_itself {
                self.asking = None;
                step.answer(id, Answer::Busy);
            }
            return blocks_itself;
        }
        self.asking = None;
        let is_exclusive = is_for_exclusive_use(request, at.mode);
        let taken = if is_exclusive {
            self.locks.use_exclusively(request)
        } else {
            self.locks.try_lock(request)
        };
        if taken.is_err() {
            step.answer(id, Answer::NotInTime);
        } else if request.kind == LockKind::Shared {
            self.let_in_to_read_new(id, request, step);
        } else {
            self.fairness.grant(request.owner, at.now);
            let file = if is_exclusive { LockFile::Shm } else { request.file };
            self.hold = Some(Hold { file, ..Hold::of(request, at.now) });
            step.effects.push(Effect::BeginWrite { id });
        }
        true
    }

    /// Lets a reader in once everything that a writer needs is there. The cluster's lock stays reserved for a moment,
    /// so that the reader can become a writer.
    fn let_in_to_read_new(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        self.new_readers.let_in(request.owner);
        // The node that wrote it last may not have turned it to WAL. This one does, as soon as nobody uses it.
        self.wrote_here |= step.at.mode != Mode::Empty;
        if let ClusterLock::Held(held) = &mut self.cluster
            && !held.recalled
        {
            held.reserved_until = step.at.now + RESERVATION;
        }
        step.answer(id, Answer::Granted);
    }

    /// The writer does not begin after all: its capture could not begin, or the daemon is restarting.
    pub(super) fn write_failed(&mut self, request: LockRequest) {
        self.hold = None;
        self.locks.unlock(request);
    }

    pub(super) fn time_is_up(&mut self, id: RequestId, step: &mut Step<'_>) {
        let now = step.at.now;
        self.admit_waiting_readers(step);
        // A request that began to wait anew has a later deadline.
        let is_over = |waiting: &mut Waiting| waiting.id == id && waiting.deadline <= now;
        if self.waiting.extract_if(.., is_over).count() > 0 {
            step.answer(id, Answer::Busy);
        } else if let Some(over) = self.asking.take_if(is_over) {
            self.refuse_for_now(over.request, step);
            step.answer(id, Answer::NotInTime);
        }
    }

    /// The program will retry, and keeps its place. If it is known to retry late, the cluster's lock is requested
    /// shortly before that, instead of being kept meanwhile.
    fn refuse_for_now(&mut self, request: LockRequest, step: &mut Step<'_>) {
        self.fairness.refuse(request.owner, step.at.now);
        self.fairness.expect_at_once(request.owner);
        if let Some(pause) = self.fairness.pause(request.owner) {
            let time = pause.saturating_sub(RESERVATION);
            step.effects.push(Effect::After { time, event: Event::AskAhead });
        }
    }

    pub(super) fn ask_ahead(&mut self, step: &mut Step<'_>) {
        if !self.is_written() {
            self.wanted = Some(step.at.now);
            self.ask_cluster(step);
        }
    }

    /// The daemon checkpoints for an application that wants to, with a SQLite that has no WAL-reset bug and after
    /// syncing the log's mark, so that the file does not get ahead of the log (Rule 10). Then the application finds
    /// nothing to do.
    fn ask_to_checkpoint(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        // A writer in the same process also prevents it, because all threads of a process are one owner.
        // The daemon's checkpoint first waits for the end of the tail.
        let is_taken = self.locks.in_the_way(request).is_some_and(|owner| owner != TAIL_KEEPER);
        if is_taken || self.hold.is_some() {
            step.answer(id, Answer::Busy);
        } else {
            step.effects.push(Effect::Checkpoint { id });
        }
    }

    pub(super) fn checkpointed(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let is_free = self.applying.is_none() && self.hold.is_none();
        let granted = is_free && self.locks.try_lock(request).is_ok();
        step.answer(id, if granted { Answer::Granted } else { Answer::Busy });
    }

    /// An unlock, or what a close does (`F_UNLCK` of everything).
    pub(super) fn unlock(&mut self, request: LockRequest, step: &mut Step<'_>) {
        let is_exclusive = self.locks.is_exclusive_user(request.owner);
        let ends_hold = self.hold.as_ref().filter(|hold| {
            let file = if is_exclusive { LockFile::Database } else { hold.file };
            let byte = if is_exclusive { locks::SHARED_FIRST } else { write_byte(file) };
            hold.owner == LockOwner::App(request.owner)
                && file == request.file
                && covers(request.range, byte)
        });
        let file = ends_hold.map(|hold| hold.file);
        // Rule 2: what the writer committed becomes visible before the byte is free.
        let inherited = file.filter(|_| self.end_hold(step));
        self.locks.unlock(request);
        if request.file == LockFile::Database && !self.locks.reads_database(request.owner) {
            self.deferred_transactions.note_close(request.owner, step.at.now);
        }
        if let Some(file) = inherited {
            self.locks.inherit(file);
        }
        let is_gone = |waiting: &mut Waiting| {
            waiting.request.owner == request.owner && request.range.end == u64::MAX
        };
        if let Some(gone) = self.asking.take_if(is_gone) {
            step.answer(gone.id, Answer::Busy);
        }
        self.after_release(step);
    }

    /// How long the answer to an unlock or the refusal of a lock is delayed ([`super::retry_queue`]). Call it once,
    /// after the step.
    pub fn delay_of_answer(&mut self, request: LockRequest, now: Duration) -> Duration {
        let owner = request.owner;
        let is_unlock = request.kind == LockKind::Unlock;
        let has_let_go = match request.file {
            LockFile::Database => !self.locks.has_any(LockFile::Database, owner),
            LockFile::Shm => is_unlock,
        };
        // A program that is refused SHARED has nothing to unlock.
        if !has_let_go || (is_unlock && !self.fairness.lets_go(owner)) {
            return Duration::ZERO;
        }
        let delay = self.retry_queue.join(now);
        self.fairness.postpone(owner, delay);
        delay
    }

    /// Resumes everything that can go on after a lock was released or an entry was applied.
    pub(super) fn after_release(&mut self, step: &mut Step<'_>) {
        self.keep_wal(step.at.mode);
        self.undo_if_free(step);
        // This comes before the waiting requests, which are served only one at a time while the database has a journal.
        self.convert_if_unused(step);
        self.admit_waiting_readers(step);
        self.serve_waiting(step);
        if self.hold.is_none() && !self.converting {
            self.give_back_if_recalled(step);
            if !self.queue.is_empty() && self.applying.is_none() {
                step.effects.push(Effect::Apply);
            }
            self.advance(step);
            if self.asking.is_some() && self.cluster == ClusterLock::None {
                self.ask_cluster(step);
            }
        }
        step.effects.push(Effect::Changed);
    }
}

/// SQLite takes PENDING before SHARED, for a moment (`unixLock`, `os_unix.c`). Until then it holds
/// nothing that keeps the database from catching up.
fn begins_to_read_new(request: LockRequest, mode: Mode) -> bool {
    request.file == LockFile::Database
        && request.kind == LockKind::Shared
        && covers(request.range, locks::PENDING)
        && mode.is_new()
}
