//! Decides when the daemon itself may change the files of a database.
//!
//! The [`Gate`] is the state machine that lets either a local application or the daemon write to one database. This
//! part serves the daemon, which applies the transactions that other nodes have committed, installs Raft snapshots, and
//! switches a new database to WAL mode. Each job takes SQLite's own byte-range locks, so applications see the daemon as
//! one more writer. The gate does no I/O, and pushes [`Effect`]s for its caller instead.
//!
//! Another node's transaction takes these steps:
//!
//! 1. `enqueue` puts it into the gate's `queue`, and pushes [`Effect::Apply`].
//! 2. The caller calls `begin_to_apply`, which takes the locks and sets `applying`.
//! 3. The caller writes the pages into the files.
//! 4. `applied` releases the locks, and `after_release` resumes the applications' requests that waited for them.
//!
//! At startup, the same steps *replay* the log into the files, before `serve` gives applications access.
//!
//! The gate's `hold` is the open write transaction of a local application. The *cluster lock* (`cluster`) is the
//! leader's permission for this node to write the database. The `tail` is the end of the WAL with commits that have
//! returned to their writers before the log has them (write-behind). An *incarnation* is one life of a database name,
//! from its creation to its deletion.
//!
//! # Rules
//!
//! - **Nothing is applied beneath a writer.** The daemon changes a database only while it holds the write lock. If an
//!   application has that lock when another node's transaction arrives, this node has lost the cluster lock. The
//!   application's transaction is then *doomed*: it must fail, and the queue waits until the application unlocks.
//!   Without this, a partitioned node applies another node's commit underneath its own writer. That writer's COMMIT
//!   fails, but SQLite's cache is one transaction behind, so its next update overwrites the other commit.

use std::time::Duration;

use super::cluster_lock::{ClusterLock, Held};
use super::event::{Answer, Conditions, Effect, Mode, Step};
use super::file_locks::FileLocks;
use super::hold::Hold;
use super::request::{CHECKPOINTER, LockOwner};
use super::state::{Applying, Gate, LifeStage, Queued, SnapshotLock, Tail};
use crate::locks::Lock;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

impl Gate {
    /// Queues another node's transaction, and asks the caller to apply it unless the daemon is already at work.
    pub(super) fn enqueue(&mut self, queued: Queued, step: &mut Step<'_>) {
        self.fell_behind(queued.entry.index, step);
        self.queue.push_back(queued);
        if self.applying.is_none() {
            step.effects.push(Effect::Apply);
        }
    }

    /// Handles the news that log entry `index` has changed the database and is not in the files yet.
    pub(super) fn fell_behind(&mut self, index: u64, step: &mut Step<'_>) {
        // `held.index` is the database's last entry when the cluster lock was granted. A later commit by another node
        // proves that this node has lost the lock. An earlier entry only has to be caught up with.
        if let ClusterLock::Held(held) = self.cluster
            && index > held.index
        {
            self.release_cluster_lock(step);
        }
        // The last writer is now another node, so this one does not switch the database to WAL mode.
        self.wrote_here = false;
        // A local transaction that is open was begun on the state before this entry, and has to fail.
        self.doom(step);
    }

    /// Sets the end of the replay to the last entry that is queued now, unless it is set already, so that a steady
    /// stream of commits cannot keep applications out for ever. Returns whether the replay has reached its end.
    pub fn freeze_replay_end(&mut self) -> bool {
        if let LifeStage::Replaying { until } = &mut self.life {
            until.get_or_insert(self.queue.back().map_or(0, |last| last.entry.index));
        }
        self.is_replayed()
    }

    /// Ends the replay and gives applications access to the database.
    pub fn serve(&mut self, mode: Mode) {
        self.keep_wal(mode);
        self.life = LifeStage::Serving;
    }

    /// Takes over from the previous daemon, whose applications keep running across a restart.
    ///
    /// `locks`, `hold` and `cluster` are what that daemon recorded. The cluster lock is kept only for an unfinished
    /// write, for which the leader keeps it for a moment too. `tail_frame` is the last WAL frame of the tail, if there
    /// is one.
    pub fn resume(
        &mut self,
        locks: FileLocks,
        hold: Option<Hold>,
        tail_frame: Option<u32>,
        cluster: ClusterLock,
        mode: Mode,
    ) {
        if let ClusterLock::Held(held) = cluster
            && (hold.is_some() || tail_frame.is_some())
        {
            // `reserved_until` is a time on the previous daemon's clock, and means nothing here.
            self.cluster = ClusterLock::Held(Held { reserved_until: Duration::ZERO, ..held });
        }
        self.locks = locks.without_daemon_locks();
        self.hold = hold;
        self.serve(mode);
        if let Some(last_frame) = tail_frame {
            self.keep_tail(last_frame);
        }
    }

    /// Removes the transaction of entry `index` from the queue, together with all earlier ones, and returns it. This is
    /// for a local COMMIT that began before a restart of the daemon: the log's replay has queued it, but its writer
    /// puts it into the files. Returns `None` if the entry is not queued.
    pub fn take_queued(&mut self, index: u64) -> Option<Queued> {
        let position = self.queue.iter().position(|queued| queued.entry.index == index)?;
        self.queue.drain(..=position).next_back()
    }

    /// Takes the next transaction of the queue, and the locks that applying it needs. `page_size` is the database's
    /// current one. Returns `None` if there is nothing to apply at this stage, or if a lock is in the way.
    /// [`Effect::Apply`] follows when that lock is released.
    pub fn begin_to_apply(&mut self, mode: Mode, page_size: u32) -> Option<Queued> {
        let may_apply = matches!(self.life, LifeStage::Replaying { .. } | LifeStage::Serving);
        if !may_apply || self.queue.is_empty() {
            if self.applying.is_none() {
                // With a rollback journal, `applied` keeps the locks for the next entry, which may have been dropped.
                self.locks.unlock_applier();
            }
            return None;
        }
        if !self.lock_to_apply(mode, self.next_resizes(page_size)) {
            return None;
        }
        // The entries after the end of the replay wait until `serve` has been called.
        let replay_has_ended =
            matches!(self.life, LifeStage::Replaying { until: Some(_) }) && self.is_replayed();
        let next = if replay_has_ended { None } else { self.queue.pop_front() };
        match &next {
            Some(next) => {
                let index = next.entry.index;
                let since = next.since;
                self.applying = Some(Applying::Entry { index, since });
            }
            None => self.locks.unlock_applier(),
        }
        next
    }

    /// Whether the next queued transaction has a page size other than `page_size`.
    pub fn next_resizes(&self, page_size: u32) -> bool {
        self.queue.front().is_some_and(|next| next.page_size != page_size)
    }

    /// Takes the locks for changing the files, and returns whether that succeeded. It fails while the daemon is at
    /// work, an application writes, or the WAL has a tail. `resizes` says that the page size is going to change.
    fn lock_to_apply(&mut self, mode: Mode, resizes: bool) -> bool {
        self.applying.is_none()
            && self.hold.is_none()
            && self.tail == Tail::Empty
            && match mode {
                Mode::Wal if resizes => self.locks.lock_out_wal_readers(),
                mode => self.locks.lock_to_apply(mode == Mode::Wal),
            }
    }

    /// Handles [`super::Event::Applied`]: the transaction of entry `index` is in the files.
    pub(super) fn applied(&mut self, incarnation: Incarnation, index: u64, step: &mut Step<'_>) {
        self.incarnation = Some(incarnation);
        // From now on, a new reader sees the log up to this entry.
        self.visible = index;
        if step.conditions.mode == Mode::Wal || self.queue.is_empty() {
            return self.work_done(step);
        }
        // With a rollback journal, the locks are kept until the queue is empty. Otherwise each transaction would have
        // to wait for the readers that came in between, and the node might never catch up.
        self.applying = None;
        // This wakes the threads that wait for the entry to become visible.
        step.effects.push(Effect::Changed);
    }

    /// Handles [`super::Event::Installed`]: the files hold a snapshot as of entry `index`.
    pub(super) fn installed(&mut self, incarnation: Incarnation, index: u64, step: &mut Step<'_>) {
        // The snapshot has replaced the damaged files.
        if matches!(self.life, LifeStage::Lost { .. }) {
            self.life = LifeStage::Replaying { until: None };
        }
        self.incarnation = Some(incarnation);
        self.visible = self.visible.max(index);
        self.forget_queued(index);
        self.work_done(step);
    }

    /// Releases the daemon's locks after a change of the files, and serves whoever waited for them.
    pub(super) fn work_done(&mut self, step: &mut Step<'_>) {
        self.applying = None;
        self.locks.unlock_applier();
        self.after_release(step);
    }

    /// Drops the queued transactions up to entry `index`, because the files already have them.
    pub fn forget_queued(&mut self, index: u64) {
        self.queue.retain(|queued| queued.entry.index > index);
    }

    /// Tries to lock the database so that a snapshot of `incarnation` can be installed. `resizes` says that the
    /// snapshot has another page size.
    pub fn lock_for_snapshot(
        &mut self,
        incarnation: Incarnation,
        mode: Mode,
        resizes: bool,
    ) -> SnapshotLock {
        let is_other_incarnation =
            self.incarnation.is_some_and(|local| local.conflicts_with(incarnation));
        if self.life == LifeStage::Deleted || (is_other_incarnation && self.applying.is_none()) {
            return SnapshotLock::Gone;
        }
        if self.lock_to_apply(mode, resizes) {
            self.applying = Some(Applying::Work);
            return SnapshotLock::Taken { serving: self.is_open_to_applications() };
        }
        SnapshotLock::Busy { pid: self.hold.as_ref().map(|hold| hold.pid) }
    }

    /// Keeps queued transactions from being applied until [`super::Event::WorkDone`], so that the caller can work on
    /// the files. Returns false if they are being changed.
    pub fn lock_for_work(&mut self, mode: Mode) -> bool {
        // With a rollback journal no lock is taken: the program on whose behalf the caller works holds a read lock,
        // which already keeps the daemon from applying.
        let is_free = match mode {
            Mode::Wal => {
                let resizes = false;
                self.lock_to_apply(mode, resizes)
            }
            _ => self.applying.is_none() && self.hold.is_none(),
        };
        if is_free {
            self.applying = Some(Applying::Work);
        }
        is_free
    }

    /// Marks the database as lost, because its files are damaged or do not match the log. It is unusable until a
    /// snapshot from another node is installed. `bytes` is the size that the files had.
    pub fn mark_lost(&mut self, bytes: u64) {
        self.life = LifeStage::Lost { bytes };
        self.queue.clear();
        self.stop_applying();
    }

    /// Releases the locks for applying a transaction, although that work is not done.
    pub fn stop_applying(&mut self) {
        self.applying = None;
        self.locks.unlock_applier();
    }

    /// Takes the daemon's permanent lock on the wal-index, unless an exclusive lock is in the way. With that lock, no
    /// application is the last user of the database, so none removes the WAL when it closes.
    pub fn keep_wal(&mut self, mode: Mode) {
        if mode == Mode::Wal && !self.keeps_wal {
            self.keeps_wal = self.locks.keep_wal();
        }
    }

    /// Starts to *convert* a new database, which SQLite creates with a rollback journal, to WAL mode. The node that
    /// wrote it last does that, as soon as nobody uses it. Nobody gets a lock meanwhile. The conversion starts even if
    /// another node waits for the cluster lock, because that node would otherwise find the rollback journal and wait
    /// longer.
    pub(super) fn convert_if_unused(&mut self, step: &mut Step<'_>) {
        let conditions: &Conditions = step.conditions;
        let is_due_here = conditions.mode == Mode::New
            && self.wrote_here
            && self.life != LifeStage::Deleted
            && self.incarnation.is_some()
            && !self.converting;
        // The conversion is a replicated transaction like any other.
        let can_commit = !conditions.is_closed_to_writers
            && conditions.reaches_quorum
            && matches!(self.cluster, ClusterLock::Held(held) if held.term == conditions.term);
        let is_unused = !self.has_writer()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.locks.is_database_locked();
        if is_due_here && can_commit && is_unused && self.locks.lock_to_convert() {
            self.converting = true;
            step.effects.push(Effect::Convert);
        }
    }

    /// Gives the daemon a hold for the transaction that switches the database to WAL mode.
    pub(super) fn conversion_begins(&mut self, pid: u32, step: &mut Step<'_>) {
        self.hold = Some(Hold::for_daemon(pid, step.conditions.now));
    }

    /// Ends the switch to WAL mode. A failed switch is not retried until the database has been used again.
    pub(super) fn conversion_ends(&mut self, step: &mut Step<'_>) {
        self.locks.unlock_converter();
        self.converting = false;
        self.wrote_here = false;
        self.after_release(step);
    }

    /// Takes a lock for the daemon's own SQLite connection number `slot`, and returns whether that succeeded.
    /// [`super::Event::DaemonUnlock`] releases it.
    pub fn lock_for_daemon(
        &mut self,
        slot: u64,
        file: LockFile,
        range: ByteRange,
        kind: LockKind,
    ) -> bool {
        let lock = Lock { owner: LockOwner::Daemon(slot), pid: 0, range, kind };
        // An application with `locking_mode=EXCLUSIVE` holds every lock. The daemon may read in spite of that, but not
        // checkpoint: its checkpoint could copy nothing, and would make the application's own checkpoint fail.
        let is_used_exclusively = self.hold.is_some() && self.locks.exclusive_user().is_some();
        if is_used_exclusively && lock.owner != CHECKPOINTER {
            self.locks.lock_despite_exclusive_use(file, lock)
        } else {
            self.locks.try_lock_for_daemon(file, lock)
        }
    }

    /// Handles the deletion of the database: releases the cluster lock, drops the queue and fails the waiting writer.
    pub(super) fn delete(&mut self, step: &mut Step<'_>) {
        self.life = LifeStage::Deleted;
        self.release_cluster_lock(step);
        // This also ends a request for the cluster lock that has not been granted.
        self.cluster = ClusterLock::None;
        self.queue.clear();
        if let Some(asking) = self.asking.take() {
            step.answer(asking.id, Answer::Deleted);
        }
        // Wakes those who wait for the dropped transactions to become visible.
        step.effects.push(Effect::Changed);
    }

    /// Marks the database as deleted if no other node knows of it. Returns whether it did.
    pub fn delete_if_local_only(&mut self) -> bool {
        let is_only_here = self.is_local_only();
        if is_only_here {
            self.life = LifeStage::Deleted;
        }
        is_only_here
    }
}
