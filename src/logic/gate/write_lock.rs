//! Decides on an application's request for SQLite's write lock on one database.
//!
//! That lock is byte 120 of the wal-index (`Shm`), RESERVED with a rollback journal, or all lock bytes for *exclusive
//! use* (`locking_mode=EXCLUSIVE`). A writer also needs the *cluster lock*, the leader's permission for this node to
//! write. The [`Gate`], a state machine without I/O that pushes its answers onto a [`Step`], takes three steps:
//!
//! 1. `ask_to_write` checks the local obstacles, so that the node does not take the cluster lock for a program that
//!    cannot write anyway.
//! 2. `wait_for_cluster_lock` puts the request into `awaiting_cluster_lock`, and asks the leader.
//! 3. `try_answer_writer` runs after each relevant event. Once the node has the cluster lock and the files have caught
//!    up with the Raft log, the application gets a [`Hold`], the record of its write transaction.
//!
//! There is never more than one hold or one waiting request, because step 1 refuses everybody while there is either
//! (`has_writer`). The first reader of a new database is about to write, and so takes steps 2 and 3 too. It is the only
//! shared request here ([`super::new_readers`]).

use super::cluster_lock::RESERVATION;
use super::effect::{Answer, Effect};
use super::event::Event;
use super::exclusive_use::is_for_exclusive_use;
use super::hold::Hold;
use super::request::{LockOwner, LockRequest, RequestId};
use super::state::{Gate, LifeStage, WaitingRequest};
use super::step::{Mode, Step};
use litefs_py_base::ports::{LockFile, LockKind};

impl Gate {
    /// Refuses the request, makes it wait for a lock of the daemon, or passes it on to wait for the cluster lock.
    pub(super) fn ask_to_write(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.stage == LifeStage::Deleted {
            return step.answer(id, Answer::Deleted);
        }
        let now = step.conditions.now;

        // The process may have the write lock already, because all its connections are one owner.
        if let Some(hold) = self.hold.filter(|hold| hold.owner == LockOwner::App(request.owner)) {
            // One connection of the process holds RESERVED but has changed nothing, and a second one, which has opened
            // the WAL, makes this request. The first waits for the second, so its hold ends, and a new one begins.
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
        // `deferred_transactions` only keeps statistics here, on whether refused programs retry or give up.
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

        // Then come the node's own obstacles, and the byte-range locks. A tail that needs undoing consists of commits
        // in the WAL that the log has refused.
        if step.conditions.is_closed_to_writers || self.tail.needs_undo() {
            return step.answer(id, Answer::Busy);
        }
        match self.blocker(request, step.conditions.mode) {
            Some(LockOwner::Daemon(_)) => return self.wait_for_daemon(id, request, step),
            Some(LockOwner::App(_)) => return step.answer(id, Answer::Busy),
            None if self.locks.is_another_checkpointing(request) => {
                return step.answer(id, Answer::Busy);
            }
            None => {}
        }
        self.wait_for_cluster_lock(id, request, step);
    }

    /// Makes this the request that waits for the cluster lock. It is answered at once if that is possible, and
    /// otherwise the leader is asked.
    pub(super) fn wait_for_cluster_lock(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let now = step.conditions.now;
        let time = step.conditions.lock_wait;
        // These two times decide how long the node keeps asking for the cluster lock, and how long it keeps that lock.
        self.last_write_request_at = Some(now);
        self.turn.note_request(now);
        self.awaiting_cluster_lock = Some(WaitingRequest { id, request, deadline: now + time });
        self.try_answer_writer(step);
        if self.awaiting_cluster_lock.is_none() {
            return;
        }
        self.wake_when_log_applied(step);
        step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
        self.request_cluster_lock(step);
    }

    /// Answers the request that waits for the cluster lock, if the node has that lock and the files have caught up.
    pub(super) fn try_answer_writer(&mut self, step: &mut Step<'_>) {
        let conditions = step.conditions;
        let Some(WaitingRequest { id, request, .. }) = self.awaiting_cluster_lock else { return };
        // Without a quorum the request is left to time out. A refused lock can be retried, here or on another node,
        // whereas a COMMIT would end with an unknown outcome.
        if !conditions.reaches_quorum {
            return;
        }
        let Some(held) = self.cluster_lock.usable(conditions.term, conditions.now) else { return };
        // The reader of a new database needs time to become a writer. If the leader has recalled the cluster lock, at
        // least half of the grace period in which the node still keeps it (`RESERVATION`) must be left.
        let is_reader_of_new = request.kind == LockKind::Shared;
        let ends_soon = held.recalled && !held.is_reserved(conditions.now + RESERVATION / 2);
        if is_reader_of_new && ends_soon {
            return;
        }

        let has_unapplied_work =
            !self.queue.is_empty() || self.applying.is_some() || self.tail.needs_undo();
        // Each entry that this node takes from the log passes through `queue`. So without unapplied work, the files are
        // as far as the node's log, or as the database's own last visible entry if that is later.
        let files_index = self.visible_index.max(conditions.log_applied_index);
        // `held.index` is the database's last entry when the cluster lock was granted.
        let is_caught_up = !has_unapplied_work && files_index >= held.index;
        if is_caught_up {
            self.awaiting_cluster_lock = None;
            self.grant_under_cluster_lock(id, request, step);
        } else if has_unapplied_work
            && conditions.mode != Mode::Wal
            && self.locks.holds_shared_lock(request.owner)
        {
            // With a rollback journal, the requester's own SHARED lock keeps the queue from being applied. It has to
            // be refused, so that it releases that lock.
            self.awaiting_cluster_lock = None;
            step.answer(id, Answer::Busy);
        }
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

    /// Takes the write lock back, because the daemon could not begin to capture the writes or is restarting.
    /// It undoes [`Effect::BeginWrite`] before the application has learnt of the lock.
    pub(super) fn on_write_failed(&mut self, request: LockRequest) {
        self.hold = None;
        self.locks.unlock(request);
    }
}
