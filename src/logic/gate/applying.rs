//! What the daemon itself puts into the files: transactions of other nodes, whole databases, and the change
//! of a new database to WAL.
//!
//! Rule 1: the files change only while the daemon has the write lock. An application that has it while
//! another node's transaction arrives has lost the cluster's lock. It is doomed, because its own commit would be
//! refused anyway, and nothing is applied beneath it.

use std::time::Duration;

use super::cluster_lock::{ClusterLock, Held};
use super::event::{Answer, Conditions, Effect, Mode};
use super::file_locks::FileLocks;
use super::hold::Hold;
use super::request::{CHECKPOINTER, LockOwner};
use super::state::{Applying, Gate, Life, Queued, SnapshotLock, Tail};
use super::step::Step;
use crate::locks::Lock;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

impl Gate {
    pub(super) fn enqueue(&mut self, queued: Queued, step: &mut Step<'_>) {
        self.fell_behind(queued.entry.index, step);
        self.queue.push_back(queued);
        if self.applying.is_none() {
            step.effects.push(Effect::Apply);
        }
    }

    /// The entry `index` has changed the database, and the files lack it.
    pub(super) fn fell_behind(&mut self, index: u64, step: &mut Step<'_>) {
        // If another node committed after this node was granted the lock, this node no longer holds it. Earlier entries
        // are only what it has to catch up with, and a future grant brings its own index.
        if let ClusterLock::Held(held) = self.cluster
            && index > held.index
        {
            self.give_back(step);
        }
        self.wrote_here = false;
        self.doom(step);
    }

    /// Sets the end of the replay to the last entry that is queued now. Returns whether the replay has reached it.
    pub fn ends_replay(&mut self) -> bool {
        if let Life::Replaying { until } = &mut self.life {
            until.get_or_insert(self.queue.back().map_or(0, |last| last.entry.index));
        }
        self.is_replayed()
    }

    /// Gives applications access.
    pub fn serve(&mut self, mode: Mode) {
        self.keep_wal(mode);
        self.life = Life::Serving;
    }

    /// Resumes after a restart with the applications' locks, the writer's `hold`, and the `cluster` lock that this node
    /// had. The leader keeps that lock for the writer for a moment. `tail_frame` is the last frame of the pending commits.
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
            // The recorded time is on the previous daemon's clock.
            self.cluster = ClusterLock::Held(Held { reserved_until: Duration::ZERO, ..held });
        }
        self.locks = locks.of_applications();
        self.hold = hold;
        self.serve(mode);
        if let Some(last_frame) = tail_frame {
            self.keep_tail(last_frame);
        }
    }

    /// Takes one transaction out of the queue, and what came before it. Its writer puts it into the files.
    pub fn take_queued(&mut self, index: u64) -> Option<Queued> {
        let at = self.queue.iter().position(|queued| queued.entry.index == index)?;
        self.queue.drain(..=at).next_back()
    }

    /// Takes the next transaction of the queue, and the locks that applying it needs. `page_size` is the database's
    /// current one. Returns `None` if the queue is empty, or if a lock is in the way. [`Effect::Apply`] follows when
    /// that lock is released.
    pub fn begin_to_apply(&mut self, mode: Mode, page_size: u32) -> Option<Queued> {
        let applies = matches!(self.life, Life::Replaying { .. } | Life::Serving);
        if !applies || self.queue.is_empty() {
            if self.applying.is_none() {
                // The applier's locks may have been kept for entries that were queued.
                self.locks.unlock_applied();
            }
            return None;
        }
        if !self.lock_to_apply(mode, self.next_resizes(page_size)) {
            return None;
        }
        let waits = matches!(self.life, Life::Replaying { until: Some(_) }) && self.is_replayed();
        let next = if waits { None } else { self.queue.pop_front() };
        match &next {
            Some(next) => {
                let index = next.entry.index;
                let since = next.since;
                self.applying = Some(Applying::Entry { index, since });
            }
            None => self.locks.unlock_applied(),
        }
        next
    }

    /// Whether what is applied next brings pages of another size than `page_size`.
    pub fn next_resizes(&self, page_size: u32) -> bool {
        self.queue.front().is_some_and(|next| next.page_size != page_size)
    }

    fn lock_to_apply(&mut self, mode: Mode, resizes: bool) -> bool {
        self.applying.is_none()
            && self.hold.is_none()
            && self.tail == Tail::Empty
            && match mode {
                Mode::Wal if resizes => self.locks.lock_out_wal_readers(),
                mode => self.locks.lock_to_apply(mode == Mode::Wal),
            }
    }

    pub(super) fn applied(&mut self, life: Incarnation, index: u64, step: &mut Step<'_>) {
        self.incarnation = Some(life);
        self.visible = index;
        if step.at.mode == Mode::Wal || self.queue.is_empty() {
            return self.work_done(step);
        }
        // With a rollback journal the next one would have to wait for whoever reads in between, and the node might
        // never catch up. So readers come when all is applied.
        self.applying = None;
        step.effects.push(Effect::Changed);
    }

    pub(super) fn installed(&mut self, life: Incarnation, index: u64, step: &mut Step<'_>) {
        if matches!(self.life, Life::Lost { .. }) {
            self.life = Life::Replaying { until: None };
        }
        self.incarnation = Some(life);
        self.visible = self.visible.max(index);
        self.forget_queued(index);
        self.work_done(step);
    }

    pub(super) fn work_done(&mut self, step: &mut Step<'_>) {
        self.applying = None;
        self.locks.unlock_applied();
        self.after_release(step);
    }

    /// What is queued up to this entry is in the files.
    pub fn forget_queued(&mut self, index: u64) {
        self.queue.retain(|queued| queued.entry.index > index);
    }

    /// Tries to lock the database for a snapshot of the incarnation `life`. `resizes` says that the snapshot has
    /// another page size.
    pub fn lock_for_snapshot(
        &mut self,
        life: Incarnation,
        mode: Mode,
        resizes: bool,
    ) -> SnapshotLock {
        let is_another = self.incarnation.is_some_and(|here| here.is_another_than(life));
        if self.life == Life::Deleted || (is_another && self.applying.is_none()) {
            return SnapshotLock::Gone;
        }
        if self.lock_to_apply(mode, resizes) {
            self.applying = Some(Applying::Work);
            return SnapshotLock::Taken { serving: self.is_open_to_applications() };
        }
        SnapshotLock::Busy { pid: self.hold.as_ref().map(|hold| hold.pid) }
    }

    /// Keeps the daemon itself from changing the files until [`super::Event::WorkDone`]. Returns false if they are
    /// being changed.
    pub fn lock_for_work(&mut self, mode: Mode) -> bool {
        // With a rollback journal, the program that asks is a reader, and nothing is applied beneath it.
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

    /// Marks the database as lost, because its files are damaged or do not fit an entry.
    pub fn lose(&mut self, bytes: u64) {
        self.life = Life::Lost { bytes };
        self.queue.clear();
        self.stop_applying();
    }

    /// Releases the applier's locks although its work is not done.
    pub fn stop_applying(&mut self) {
        self.applying = None;
        self.locks.unlock_applied();
    }

    // ---- WAL mode ------------------------------------------------------------------------------

    /// Takes the daemon's own locks of the WAL as soon as nobody's exclusive lock is in the way.
    pub fn keep_wal(&mut self, mode: Mode) {
        if mode == Mode::Wal && !self.keeps_wal {
            self.keeps_wal = self.locks.keep_wal();
        }
    }

    /// Starts the switch to WAL mode if this node wrote the new database last and nobody uses it now. Nobody gets a
    /// lock during the switch. It starts even if another node waits for the cluster's lock, because that node would
    /// otherwise find the rollback journal and wait longer.
    pub(super) fn convert_if_unused(&mut self, step: &mut Step<'_>) {
        let at: &Conditions = step.at;
        let is_ours = matches!(self.cluster, ClusterLock::Held(held) if held.term == at.term);
        let may = at.mode == Mode::New
            && !at.closed
            && at.in_touch
            && is_ours
            && self.wrote_here
            && self.life != Life::Deleted
            && self.incarnation.is_some()
            && !self.converting
            && !self.is_written()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.locks.is_database_locked();
        if may && self.locks.lock_to_convert() {
            self.converting = true;
            step.effects.push(Effect::Convert);
        }
    }

    pub(super) fn conversion_begins(&mut self, pid: u32, step: &mut Step<'_>) {
        self.hold = Some(Hold::of_daemon(pid, step.at.now));
    }

    /// Even a failed switch is not retried until the database is used again.
    pub(super) fn conversion_ends(&mut self, step: &mut Step<'_>) {
        self.locks.unlock_converted();
        self.converting = false;
        self.wrote_here = false;
        self.after_release(step);
    }

    // ---- the daemon's own connections, and the end -----------------------------------------------

    /// A lock for one of the daemon's own connections; [`super::Event::DaemonUnlock`] releases it.
    pub fn lock_for_daemon(
        &mut self,
        slot: u64,
        file: LockFile,
        range: ByteRange,
        kind: LockKind,
    ) -> bool {
        let lock = Lock { owner: LockOwner::Daemon(slot), pid: 0, range, kind };
        let is_used_alone = self.hold.is_some() && self.locks.exclusive_user().is_some();
        // A checkpoint could copy nothing, and its first read would make the application's own checkpoint fail.
        if is_used_alone && lock.owner != CHECKPOINTER {
            self.locks.lock_beside(file, lock)
        } else {
            self.locks.try_lock_for_daemon(file, lock)
        }
    }

    pub(super) fn delete(&mut self, step: &mut Step<'_>) {
        self.life = Life::Deleted;
        self.give_back(step);
        self.cluster = ClusterLock::None;
        self.queue.clear();
        if let Some(asking) = self.asking.take() {
            step.answer(asking.id, Answer::Deleted);
        }
        // Nobody waits any more for what it was to show.
        step.effects.push(Effect::Changed);
    }

    /// Marks the database as deleted if no other node knows of it. Returns whether it did.
    pub fn delete_if_only_here(&mut self) -> bool {
        let is_only_here = self.is_only_here();
        if is_only_here {
            self.life = Life::Deleted;
        }
        is_only_here
    }
}
