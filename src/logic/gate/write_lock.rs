//! Decides on an application's request for SQLite's write lock on one database.
//!
//! That lock is byte 120 of the wal-index (`Shm`), RESERVED with a rollback journal, or all lock bytes for *exclusive
//! use* (`locking_mode=EXCLUSIVE`). A writer also needs the *cluster lock*, the leader's permission for this node to
//! write.
//!
//! The [`Gate`] is a state machine without I/O that decides who may use the database's files on this node: a local
//! application, or the daemon with the transactions of other nodes. Its `locks` are the byte-range locks of both. A
//! [`Step`] brings the node's present `conditions`, such as the time and the Raft term, and collects the answers and
//! other `effects`, which the gate's caller carries out. A request passes through three functions:
//!
//! 1. `handle_write_request` checks the local obstacles, so that the node does not take the cluster lock for a program that
//!    cannot write anyway.
//! 2. `wait_for_cluster_lock` puts the request into `awaiting_cluster_lock`, and asks the leader.
//! 3. `try_answer_writer` runs after each relevant event. Once the node has the cluster lock and the files have caught
//!    up with the Raft log, the application gets the lock. The gate's `hold` then describes its write transaction.
//!
//! There is never more than one hold or one waiting request, because step 1 refuses everybody while there is either.
//! The refusals `Busy`, `Taken` and `NotInTime` are all EAGAIN to the program, and differ only in the daemon's logs and
//! counters.
//!
//! One kind of reader also takes steps 2 and 3: that of a database which has just been created, because it is about to
//! write ([`super::new_readers`]).

use super::effect::{Answer, Effect};
use super::event::Event;
use super::exclusive_use::is_for_exclusive_use;
use super::hold::Hold;
use super::new_readers::leaves_time_to_write;
use super::request::{LockOwner, LockRequest, RequestId};
use super::state::{Gate, LifeStage, WaitingRequest};
use super::step::{Conditions, Mode, Step};
use litefs_py_base::ports::{LockFile, LockKind};

/// What keeps a request from the write lock on this node, apart from another writer.
enum Obstacle {
    /// A lock of the daemon, which is brief, and so is waited for.
    DaemonLock,
    /// Anything else, for which the request is refused.
    Other,
}

/// Whether this request is that of a new database's reader, the only one here that is not for a write lock.
fn is_reader_of_new_database(request: LockRequest) -> bool {
    request.kind == LockKind::Shared
}

/// Whether the process that has `hold` with a rollback journal, and has changed nothing under it, now asks for the write
/// lock of the WAL. The process then has two connections: the first has the hold, and the second has opened the WAL and
/// makes this request. The first connection waits for the second.
fn moves_to_wal(hold: Hold, request: LockRequest, conditions: &Conditions) -> bool {
    hold.has_journal() && request.file == LockFile::Shm && !conditions.has_uncommitted_changes
}

impl Gate {
    /// Refuses the request, makes it wait for a lock of the daemon, or passes it on to wait for the cluster lock.
    pub(super) fn handle_write_request(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.stage == LifeStage::Deleted {
            return step.answer(id, Answer::Deleted);
        }

        // The process may have the write lock already, because all its connections are one owner.
        if let Some(hold) = self.hold.filter(|hold| hold.owner == LockOwner::App(request.owner)) {
            if !moves_to_wal(hold, request, step.conditions) {
                let is_granted = self.locks.try_lock(request).is_ok();
                return step.answer(id, if is_granted { Answer::Granted } else { Answer::Busy });
            }
            // The unused hold ends, and the request goes on like that of any new writer.
            self.end_hold(step);
        }

        if !self.compete_with_local_writers(request, step.conditions) {
            return step.answer(id, Answer::Taken);
        }
        match self.local_obstacle(request, step.conditions) {
            Some(Obstacle::DaemonLock) => self.wait_for_daemon(id, request, step),
            Some(Obstacle::Other) => step.answer(id, Answer::Busy),
            None => self.wait_for_cluster_lock(id, request, step),
        }
    }

    /// Returns whether this program is the node's next writer, and records the refusal if it is not. It loses to a program
    /// that is writing, and to one for which the lock is kept because it has waited longer.
    fn compete_with_local_writers(
        &mut self,
        request: LockRequest,
        conditions: &Conditions,
    ) -> bool {
        let now = conditions.now;
        // `deferred_transactions` only keeps statistics here, on whether refused programs retry or give up.
        self.deferred_transactions.note_write_request(request.owner, now);
        // Fairness does not apply in a new database, where the program has already waited before it could read.
        let may_take_lock =
            conditions.mode.is_new() || self.fairness.may_take_lock(request.owner, now);
        if may_take_lock && !self.has_writer() {
            return true;
        }
        self.fairness.refuse(request.owner, now);
        if request.file == LockFile::Shm {
            self.deferred_transactions.note_refusal(request.owner, now);
        }
        false
    }

    fn local_obstacle(&self, request: LockRequest, conditions: &Conditions) -> Option<Obstacle> {
        // This node may not write now, for example because it is stopping. Or the WAL ends with commits (its `tail`)
        // that the Raft log has refused, and that the daemon has to undo first.
        if conditions.is_closed_to_writers || self.tail.needs_undo() {
            return Some(Obstacle::Other);
        }
        // `blocker` is the owner of a conflicting byte-range lock.
        match self.blocker(request, conditions.mode) {
            Some(LockOwner::Daemon(_)) => Some(Obstacle::DaemonLock),
            Some(LockOwner::App(_)) => Some(Obstacle::Other),
            // Older versions of SQLite can lose frames if a writer begins during another application's checkpoint.
            None => self.locks.is_another_checkpointing(request).then_some(Obstacle::Other),
        }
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
        // If this request times out, the program will probably retry. So the node keeps asking for the cluster lock for
        // a while after the last request.
        self.last_write_request_at = Some(now);
        // The node's *turn* is how long it may keep the cluster lock while another node waits. The turn is longer if
        // the requests follow each other without a pause.
        self.turn.note_request(now);
        self.awaiting_cluster_lock = Some(WaitingRequest { id, request, deadline: now + time });
        self.try_answer_writer(step);
        if self.awaiting_cluster_lock.is_none() {
            return;
        }
        // The node may have the cluster lock already, and lack only some entries of the log.
        self.wake_when_log_applied(step);
        step.effects.push(Effect::After { time, event: Event::RequestTimerFired { id } });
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
        if is_reader_of_new_database(request) && !leaves_time_to_write(held, conditions.now) {
            return;
        }

        // The transactions of other nodes wait in `queue`, and are `applying` while the daemon writes them into the files.
        let has_unapplied_work =
            !self.queue.is_empty() || self.applying.is_some() || self.tail.needs_undo();
        // Without such work, the files have all that this node has applied of the log (`log_applied_index`). The last
        // entry that this database's readers see (`visible_index`) can be later still during the installation of a
        // snapshot, because the database gets its content before the log moves on.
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
            // Somebody has taken a conflicting lock during the wait, so the cluster lock came too late.
            step.answer(id, Answer::NotInTime);
        } else if is_reader_of_new_database(request) {
            self.admit_new_database_reader(id, request, step);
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
    pub(super) fn on_begin_write_failed(&mut self, request: LockRequest) {
        self.hold = None;
        self.locks.unlock(request);
    }
}
