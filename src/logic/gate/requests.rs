//! Decides on the lock requests that applications make on one database.
//!
//! The mount passes SQLite's `fcntl` locks on the database file and on the wal-index (`Shm`) to the [`Gate`]. These
//! methods of it handle [`Event::Lock`], [`Event::Unlock`] and their timers. They do no I/O, but push answers and other
//! [`Effect`]s onto the current [`Step`]. A request takes one of three paths:
//!
//! - It is granted or refused at once, as most are. A conflict with another application is always a refusal.
//! - It conflicts with one of the daemon's own locks, which are brief, and waits in `Gate::waiting`.
//! - It is for the write lock, which also needs the *cluster lock*: the leader's permission for this node to write.
//!   The request waits in `Gate::asking` until the node has that lock and the files have caught up with the Raft log.
//!   The application then gets a [`Hold`], the record of its write transaction. Local conflicts are checked first, so
//!   the node does not take the cluster lock for a program that cannot write anyway.
//!
//! No request may hang, so a wait normally ends after `lock_wait` with EAGAIN. The leader keeps the node's place in its
//! queue, and SQLite's busy handler does the rest of the waiting. `Answer::Busy`, `Taken` and `NotInTime` all mean
//! EAGAIN, and differ only in what the caller logs and counts.
//!
//! Three situations need special cases:
//!
//! - A *new* database still has a rollback journal, until the daemon switches it to WAL mode.
//! - In *exclusive use*, one application has a WAL database to itself, as with `locking_mode=EXCLUSIVE`.
//! - With write-behind, the WAL has a *tail* of commits that have returned before the log has them. If the log refuses
//!   the tail, nobody may write until the daemon has undone it.

use std::time::Duration;

use super::cluster_lock::{ClusterLock, RESERVATION};
use super::event::{Answer, Effect, Event, Mode, Step};
use super::exclusive_use::is_for_exclusive_use;
use super::hold::Hold;
use super::request::{LockOwner, LockRequest, RequestId, TAIL_KEEPER, covers, write_byte};
use super::state::{Gate, LifeStage, WaitingRequest};
use crate::sqlite::locks;
use litefs_py_base::ports::{LockFile, LockKind};

impl Gate {
    /// Handles a lock request according to what SQLite means by it. The first test that matches wins.
    pub(super) fn lock(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        if request.is_to_write() {
            self.ask_to_write(id, request, step);
        } else if is_for_exclusive_use(request, step.conditions.mode) {
            self.ask_for_exclusive_use(id, request, step);
        } else if self.shares_again(request) {
            // The application ends its exclusive use.
            self.share_again(id, request, step);
        } else if request.is_for_shm(locks::CKPT) {
            self.ask_to_checkpoint(id, request, step);
        } else if request.is_for_shm(locks::RECOVER) {
            // Only the daemon repairs a wal-index. It does so when the lock of the dead writer is released.
            step.answer(id, Answer::Busy);
        } else if begins_to_read_new(request, step.conditions.mode) {
            self.ask_to_read_new(id, request, step);
        } else if request.is_for_read_mark() {
            // A WAL reader may be delayed until the present writer has committed.
            self.ask_to_read(id, request, step);
        } else {
            self.try_or_wait(id, request, step);
        }
    }

    /// Handles a request that needs nothing but the lock tables. It waits only if the daemon holds the conflicting
    /// lock.
    pub(super) fn try_or_wait(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        if self.locks.restarts_beneath_a_checkpoint(request) {
            return step.answer(id, Answer::Busy);
        }
        match self.locks.try_lock(request) {
            Ok(()) => step.answer(id, Answer::Granted),
            // The lock in the way belongs to a writer that has the database to itself.
            Err(LockOwner::App(_)) if self.hold.is_some_and(|hold| self.writes_alone(&hold)) => {
                step.answer(id, Answer::Taken);
            }
            Err(LockOwner::App(_)) => step.answer(id, Answer::Busy),
            // Only the daemon initialises the wal-index, so no application gets the lock with which it would reset it.
            Err(LockOwner::Daemon(_)) if request.is_for_shm(locks::DMS) => {
                step.answer(id, Answer::Busy);
            }
            Err(LockOwner::Daemon(_)) => self.wait(id, request, step),
        }
    }

    /// Queues a request behind a lock of the daemon, for the usual time.
    pub(super) fn wait(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        self.wait_up_to(step.conditions.lock_wait, id, request, step);
    }

    pub(super) fn wait_up_to(
        &mut self,
        time: Duration,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        self.waiting.push(WaitingRequest { id, request, deadline: step.conditions.now + time });
        step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
    }

    /// Retries the requests that wait for a lock of the daemon, in the order of their arrival.
    pub(super) fn serve_waiting(&mut self, step: &mut Step<'_>) {
        for waiting in std::mem::take(&mut self.waiting) {
            if let Some(LockOwner::Daemon(_)) = self.blocker(waiting.request, step.conditions.mode)
            {
                // The request keeps its place and its deadline.
                self.waiting.push(waiting);
            } else {
                self.lock(waiting.id, waiting.request, step);
            }
        }
    }

    /// Returns the owner of a lock that conflicts with the request, or `None` if it could be granted.
    fn blocker(&self, request: LockRequest, mode: Mode) -> Option<LockOwner> {
        if is_for_exclusive_use(request, mode) {
            self.locks.blocker_of_exclusive_use(request)
        } else {
            self.locks.blocker(request)
        }
    }

    /// Handles a request for the write lock: byte 120 of the wal-index, RESERVED with a rollback journal, or all lock
    /// bytes with `locking_mode=EXCLUSIVE`.
    pub(super) fn ask_to_write(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.life == LifeStage::Deleted {
            return step.answer(id, Answer::Deleted);
        }
        let now = step.conditions.now;

        // The process may have the write lock already, because all its connections are one owner.
        if let Some(hold) = self.hold.filter(|hold| hold.owner == LockOwner::App(request.owner)) {
            // One connection holds RESERVED and has changed nothing yet. It waits for a second one, which has opened
            // the WAL and makes this request. The first connection's hold then ends, and the second gets a new one.
            let moves_to_wal = hold.has_journal()
                && request.file == LockFile::Shm
                && !step.conditions.has_uncommitted_changes;
            if !moves_to_wal {
                let is_granted = self.locks.try_lock(request).is_ok();
                return step.answer(id, if is_granted { Answer::Granted } else { Answer::Busy });
            }
            self.end_hold(step);
        }

        // Refuse the request if another program is writing, or the lock is kept for one that has waited longer. That
        // fairness does not apply in a new database, where the program has already waited before it could read.
        // `deferred_transactions` watches whether refused programs give up, and then delays readers.
        self.deferred_transactions.note_write_request(request.owner, now);
        let may_take_lock =
            step.conditions.mode.is_new() || self.fairness.may_take_lock(request.owner, now);
        if self.has_writer() || !may_take_lock {
            self.fairness.refuse(request.owner, now);
            if request.file == LockFile::Shm {
                self.deferred_transactions.note_refusal(request.owner, now);
            }
            return step.answer(id, Answer::Taken);
        }

        // Then come the node's own obstacles, and the byte-range locks.
        if step.conditions.is_closed_to_writers || self.tail.is_refused() {
            return step.answer(id, Answer::Busy);
        }
        match self.blocker(request, step.conditions.mode) {
            Some(LockOwner::Daemon(_)) => return self.wait(id, request, step),
            Some(LockOwner::App(_)) => return step.answer(id, Answer::Busy),
            None if self.locks.is_another_checkpointing(request) => {
                return step.answer(id, Answer::Busy);
            }
            None => {}
        }
        self.wait_for_cluster_lock(id, request, step);
    }

    /// Handles a request to read a new database. The reader first waits for all that a writer needs, because its next
    /// statement is usually `PRAGMA journal_mode = wal`, which cannot wait ([`super::new_readers`]).
    fn ask_to_read_new(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        let conditions = step.conditions;
        let cannot_write = self.life == LifeStage::Deleted
            || conditions.is_closed_to_writers
            || !conditions.reaches_quorum;
        // `may_wait` starts the clock for this reader, and limits how long it is kept from reading.
        if cannot_write || !self.new_readers.may_wait(request.owner, conditions.now) {
            self.try_or_wait(id, request, step);
        } else if self.locks.others_use_database(request.owner) || self.has_writer() {
            self.wait(id, request, step);
        } else {
            self.wait_for_cluster_lock(id, request, step);
        }
    }

    /// Makes this the request that waits for the cluster lock. It is answered at once if that is possible, and
    /// otherwise the leader is asked.
    fn wait_for_cluster_lock(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        let now = step.conditions.now;
        let time = step.conditions.lock_wait;
        // These two times decide how long the node keeps asking for the cluster lock, and how long it keeps that lock.
        self.wanted = Some(now);
        self.turn.note_request(now);
        self.asking = Some(WaitingRequest { id, request, deadline: now + time });
        if self.try_answer_asking(step) {
            return;
        }
        self.wake_when_log_applied(step);
        step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
        self.request_cluster_lock(step);
    }

    /// Answers the request that waits for the cluster lock, if the node has that lock and the files have caught up.
    /// Returns true if no request is waiting afterwards.
    pub(super) fn try_answer_asking(&mut self, step: &mut Step<'_>) -> bool {
        let conditions = step.conditions;
        let Some(WaitingRequest { id, request, .. }) = self.asking else { return true };
        // Without a quorum the request is left to time out. A refused lock can be retried, here or on another node,
        // whereas a COMMIT would end with an unknown outcome.
        if !conditions.reaches_quorum {
            return false;
        }
        let Some(held) = self.cluster.usable(conditions.term, conditions.now) else { return false };
        // The only shared request that waits here is a reader of a new database, which is about to become a writer. It
        // must not begin under a cluster lock that is about to go back to the leader.
        let is_reader_of_new = request.kind == LockKind::Shared;
        let ends_soon = held.recalled && !held.is_reserved(conditions.now + RESERVATION / 2);
        if is_reader_of_new && ends_soon {
            return false;
        }
        // The files must have the log up to `held.index`, the database's last entry when the cluster lock was granted.
        // Each entry that this node applies from the log is first put into `queue`. So with an empty queue, the files
        // are as far as `conditions.applied`.
        let is_caught_up =
            self.queue.is_empty() && self.applying.is_none() && !self.tail.is_refused();
        if !is_caught_up || self.visible.max(conditions.applied) < held.index {
            // With a rollback journal, the requester's own SHARED lock keeps the queue from being applied. It has to
            // be refused, so that it releases that lock.
            let blocks_itself = !is_caught_up
                && conditions.mode != Mode::Wal
                && self.locks.reads_database(request.owner);
            if blocks_itself {
                self.asking = None;
                step.answer(id, Answer::Busy);
            }
            return blocks_itself;
        }
        self.asking = None;
        self.grant_under_cluster_lock(id, request, step);
        true
    }

    /// Takes the byte-range lock of a request that has waited for the cluster lock, and begins the hold of a writer.
    fn grant_under_cluster_lock(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let conditions = step.conditions;
        let is_exclusive = is_for_exclusive_use(request, conditions.mode);
        let locked = if is_exclusive {
            self.locks.use_exclusively(request)
        } else {
            self.locks.try_lock(request)
        };
        if locked.is_err() {
            // Somebody has taken a conflicting lock during the wait.
            step.answer(id, Answer::NotInTime);
        } else if request.kind == LockKind::Shared {
            self.let_in_to_read_new(id, request, step);
        } else {
            self.fairness.grant(request.owner, conditions.now);
            // Exclusive use is requested on the database file, but the transaction is written to the WAL.
            let file = if is_exclusive { LockFile::Shm } else { request.file };
            self.hold = Some(Hold { file, ..Hold::from_request(request, conditions.now) });
            step.effects.push(Effect::BeginWrite { id });
        }
    }

    /// Lets the reader of a new database in. The cluster lock cannot be recalled for a moment, so that the reader can
    /// become a writer.
    fn let_in_to_read_new(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        self.new_readers.let_in(request.owner);
        // The node that wrote last switches a new database to WAL mode, but has evidently not done so. Setting
        // `wrote_here` makes this node do it once the database is unused. An empty database has nothing to switch.
        if step.conditions.mode != Mode::Empty {
            self.wrote_here = true;
        }
        if let ClusterLock::Held(held) = &mut self.cluster
            && !held.recalled
        {
            held.reserved_until = step.conditions.now + RESERVATION;
        }
        step.answer(id, Answer::Granted);
    }

    /// Takes the write lock back, because the daemon could not begin to capture the writes or is restarting.
    pub(super) fn write_failed(&mut self, request: LockRequest) {
        self.hold = None;
        self.locks.unlock(request);
    }

    /// Handles the timer of the request `id`, and refuses the request if it is still waiting.
    pub(super) fn time_is_up(&mut self, id: RequestId, step: &mut Step<'_>) {
        let now = step.conditions.now;
        self.admit_waiting_readers(step);
        // The deadline is checked because a request that has begun another wait has a later one than this timer.
        let has_timed_out =
            |waiting: &mut WaitingRequest| waiting.id == id && waiting.deadline <= now;
        let removed_from_waiting = self.waiting.extract_if(.., has_timed_out).count();
        if removed_from_waiting > 0 {
            step.answer(id, Answer::Busy);
        } else if let Some(timed_out) = self.asking.take_if(has_timed_out) {
            self.expect_retry(timed_out.request, step);
            step.answer(id, Answer::NotInTime);
        }
    }

    /// Keeps the place of a program whose wait for the cluster lock has timed out, because it will retry. If its SQLite
    /// retries only once a second, the node asks for the cluster lock again shortly before that.
    fn expect_retry(&mut self, request: LockRequest, step: &mut Step<'_>) {
        self.fairness.refuse(request.owner, step.conditions.now);
        self.fairness.expect_at_once(request.owner);
        if let Some(interval) = self.fairness.slow_retry_interval(request.owner) {
            // A cluster lock stays for `RESERVATION` after it arrives, so this early it still covers the retry.
            let time = interval.saturating_sub(RESERVATION);
            step.effects.push(Effect::After { time, event: Event::AskAhead });
        }
    }

    /// Requests the cluster lock ahead of the retry that [`Self::expect_retry`] has foreseen.
    pub(super) fn ask_ahead(&mut self, step: &mut Step<'_>) {
        if !self.has_writer() {
            self.wanted = Some(step.conditions.now);
            self.request_cluster_lock(step);
        }
    }

    /// Handles a request for the checkpoint lock, by running the daemon's own checkpoint first. The application then
    /// finds nothing to do. The daemon's SQLite is free of the WAL-reset bug, and the daemon first syncs the Raft log's
    /// commit mark, so that the database file never gets ahead of what the log would replay.
    fn ask_to_checkpoint(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        // A writer in the same process also prevents a checkpoint, because all threads of a process are one owner.
        // `TAIL_KEEPER`, the daemon's lock that protects the tail, is no reason to refuse: the daemon's checkpoint
        // waits until the log has the tail.
        let is_taken = self.locks.blocker(request).is_some_and(|owner| owner != TAIL_KEEPER);
        if is_taken || self.hold.is_some() {
            step.answer(id, Answer::Busy);
        } else {
            step.effects.push(Effect::Checkpoint { id });
        }
    }

    /// Answers the request for the checkpoint lock after the daemon's checkpoint.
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

    /// Handles an unlock. Closing a file arrives here too, as `F_UNLCK` of all bytes.
    pub(super) fn unlock(&mut self, request: LockRequest, step: &mut Step<'_>) {
        // The hold ends first, so that what the writer committed becomes visible before the lock is free. If its
        // transaction is undecided, `end_hold` returns true, and the daemon inherits the write lock on that file.
        let mut file_to_inherit = None;
        if let Some(hold) = self.hold
            && self.releases_write_lock(request, hold)
            && self.end_hold(step)
        {
            file_to_inherit = Some(hold.file);
        }
        self.locks.unlock(request);
        // In WAL mode, SQLite gives up SHARED only when it closes the database.
        if request.file == LockFile::Database && !self.locks.reads_database(request.owner) {
            self.deferred_transactions.note_close(request.owner, step.conditions.now);
        }
        if let Some(file) = file_to_inherit {
            self.locks.inherit(file);
        }

        // A program that closes the file or dies no longer waits for the cluster lock.
        let is_close = request.range.end == u64::MAX;
        if let Some(asking) =
            self.asking.take_if(|asking| is_close && asking.request.owner == request.owner)
        {
            step.answer(asking.id, Answer::Busy);
        }
        self.after_release(step);
    }

    /// Whether this unlock gives up the write lock of `hold`. In exclusive use, that is the lock on the SHARED range of
    /// the database file.
    fn releases_write_lock(&self, unlock: LockRequest, hold: Hold) -> bool {
        let (file, byte) = if self.locks.is_exclusive_user(unlock.owner) {
            (LockFile::Database, locks::SHARED_FIRST)
        } else {
            (hold.file, write_byte(hold.file))
        };
        hold.owner == LockOwner::App(unlock.owner)
            && unlock.file == file
            && covers(unlock.range, byte)
    }

    /// Returns how long to delay the answer to an unlock or the refusal of a lock, which slows down the retries of
    /// refused programs ([`super::fairness::RetryQueue`]). Call it once for each request, after the step.
    pub fn delay_of_answer(&mut self, request: LockRequest, now: Duration) -> Duration {
        let owner = request.owner;
        let is_unlock = request.kind == LockKind::Unlock;
        // A delayed program must hold no lock for which others wait: none at all on the database file, and on the
        // wal-index not the read lock with which it asked to write.
        let blocks_nobody = match request.file {
            LockFile::Database => !self.locks.has_any(LockFile::Database, owner),
            LockFile::Shm => is_unlock,
        };
        if !blocks_nobody {
            return Duration::ZERO;
        }
        // The delay goes on the first unlock after a refusal. A program that is refused SHARED has nothing to unlock,
        // so there the refusal itself is delayed.
        if is_unlock {
            let is_first_since_refusal = self.fairness.note_unlock(owner);
            if !is_first_since_refusal {
                return Duration::ZERO;
            }
        }
        let delay = self.retry_queue.join(now);
        self.fairness.postpone(owner, delay);
        delay
    }

    /// Resumes everything that can go on after a lock was released or an entry was applied.
    pub(super) fn after_release(&mut self, step: &mut Step<'_>) {
        // The daemon's own jobs come first: taking its permanent lock on the wal-index, undoing a refused tail, and
        // switching a new database to WAL mode. With its rollback journal, that database could serve the waiting
        // requests only one at a time.
        self.keep_wal(step.conditions.mode);
        self.undo_if_free(step);
        self.convert_if_unused(step);

        self.admit_waiting_readers(step);
        self.serve_waiting(step);

        // If nobody writes now, the turn goes to a node that has asked for the cluster lock, then to the queued
        // transactions of other nodes, and then to the local request that waits for the cluster lock.
        if self.hold.is_none() && !self.converting {
            self.release_if_recalled(step);
            if !self.queue.is_empty() && self.applying.is_none() {
                step.effects.push(Effect::Apply);
            }
            self.try_answer_asking(step);
            if self.asking.is_some() && self.cluster == ClusterLock::None {
                self.request_cluster_lock(step);
            }
        }
        // This wakes the daemon's threads that wait for a lock.
        step.effects.push(Effect::Changed);
    }
}

/// Whether this is the first lock of a reader of a new database. SQLite takes PENDING for a moment before SHARED
/// (`unixLock`, `os_unix.c`). Until then it holds nothing that keeps the database from catching up.
fn begins_to_read_new(request: LockRequest, mode: Mode) -> bool {
    request.file == LockFile::Database
        && request.kind == LockKind::Shared
        && covers(request.range, locks::PENDING)
        && mode.is_new()
}
