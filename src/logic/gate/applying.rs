//! Decides when the daemon may write another node's transaction, or a Raft snapshot, into the files of a database.
//!
//! The [`Gate`] is the state machine that lets either a local application or the daemon write to one database. The
//! daemon takes SQLite's own byte-range locks, so applications see it as one more writer. The gate does no I/O. A handler
//! gets a [`Step`], the context of the present event, and pushes [`Effect`]s onto it for the caller to carry out.
//!
//! This file uses these fields of the gate:
//!
//! | Field | Meaning |
//! |---|---|
//! | `stage` | `Replaying` the log at startup, `Serving` applications, `Lost` (the files are damaged), or `Deleted` |
//! | `queue` | The transactions of other nodes that are committed, and not in the files yet |
//! | `applying` | The one change that the daemon is making to the files, if any |
//! | `locks` | The byte-range locks of the applications, and of the daemon, which is called the *applier* there |
//! | `hold` | The open write transaction of a local application, if any |
//! | `tail` | Local commits at the end of the WAL that the log has not accepted |
//! | `cluster_lock` | The leader's permission for this node to write the database |
//! | `incarnation` | Which life of the database's name the files belong to. Each lasts from creation to deletion |
//!
//! Another node's transaction takes these steps:
//!
//! 1. `enqueue` puts it into the `queue`, and pushes [`Effect::Apply`].
//! 2. The caller calls `begin_to_apply`, which takes the locks and sets `applying`.
//! 3. The caller writes the pages into the files.
//! 4. `on_applied` releases the locks, and `after_release` resumes the applications' requests that waited for them.
//!
//! The replay takes the same steps. When the node wants to begin serving, it sets `until` to the replay's last entry.
//!
//! Two other changes skip the queue, but set `applying` too: a snapshot (from `lock_for_snapshot` to
//! `on_snapshot_installed`), and the caller's own work on the files (`begin_maintenance`).
//!
//! # Rules
//!
//! - **Nothing is applied beneath a writer.** The daemon changes a database only while it holds the write lock. If an
//!   application has that lock when another node's transaction arrives, this node has lost the cluster lock. The
//!   application's transaction is then *doomed*: it must fail, and the queue waits until the application unlocks.
//!   Without this, a partitioned node applies another node's commit underneath its own writer. That writer's COMMIT
//!   fails, but SQLite's cache is one transaction behind, so its next update overwrites the other commit.

use super::cluster_lock::ClusterLock;
use super::effect::Effect;
use super::state::{Applying, Gate, LifeStage, Queued, SnapshotLock, Tail};
use super::step::{Mode, Step};
use litefs_py_base::Incarnation;

impl Gate {
    /// Queues another node's transaction, and asks the caller to apply it unless the daemon is already at work.
    pub(super) fn enqueue(&mut self, queued: Queued, step: &mut Step<'_>) {
        self.on_fell_behind(queued.entry.index, step);
        self.queue.push_back(queued);
        if self.applying.is_none() {
            step.effects.push(Effect::Apply);
        }
    }

    /// Handles the news that log entry `index` has changed the database and is not in the files yet.
    pub(super) fn on_fell_behind(&mut self, index: u64, step: &mut Step<'_>) {
        // `held.index` is the database's last entry when the cluster lock was granted. A later commit by another node
        // proves that this node has lost the lock. An earlier entry only has to be caught up with.
        if let ClusterLock::Held(held) = self.cluster_lock
            && index > held.index
        {
            self.release_cluster_lock(step);
        }
        // A new database is switched to WAL mode by the node that wrote last, which is now another one.
        self.must_switch_to_wal = false;
        // A local transaction that is open was begun on the state before this entry, and has to fail.
        self.doom_if_writing(step);
    }

    /// Takes the next transaction of the queue, and the locks that applying it needs. `page_size` is the database's
    /// current one. Returns `None` if there is nothing to apply at this stage, or if a lock is in the way.
    /// [`Effect::Apply`] follows when that lock is released.
    pub fn begin_to_apply(&mut self, mode: Mode, page_size: u32) -> Option<Queued> {
        let may_apply = matches!(self.stage, LifeStage::Replaying { .. } | LifeStage::Serving);
        if !may_apply || self.queue.is_empty() {
            if self.applying.is_none() {
                // With a rollback journal, the locks may have been kept for a next entry that has since been dropped.
                self.locks.unlock_applier();
            }
            return None;
        }
        if !self.try_lock_files(mode, self.next_changes_page_size(page_size)) {
            return None;
        }
        // Entries after `until` wait for the stage `Serving`, so the locks that were just taken are not needed.
        let replay_has_ended =
            matches!(self.stage, LifeStage::Replaying { until: Some(_) }) && self.is_replayed();
        if replay_has_ended {
            self.locks.unlock_applier();
            return None;
        }
        let next = self.queue.pop_front()?;
        self.applying = Some(Applying::Entry { index: next.entry.index, since: next.since });
        Some(next)
    }

    /// Whether the next queued transaction has a page size other than `page_size`.
    pub fn next_changes_page_size(&self, page_size: u32) -> bool {
        self.queue.front().is_some_and(|next| next.page_size != page_size)
    }

    /// Takes the locks for changing the files, and returns whether that succeeded. It fails while the daemon makes
    /// another change, an application writes, or the WAL has a *tail* of local commits that the log does not have.
    fn try_lock_files(&mut self, mode: Mode, changes_page_size: bool) -> bool {
        self.applying.is_none()
            && self.hold.is_none()
            && self.tail == Tail::Empty
            && match mode {
                Mode::Wal if changes_page_size => self.locks.lock_out_wal_readers(),
                Mode::Wal => self.locks.lock_wal_to_apply(),
                Mode::Empty | Mode::New | Mode::Rollback => self.locks.lock_database_to_apply(),
            }
    }

    /// Handles [`super::Event::TransactionApplied`]: the transaction of entry `index` is in the files.
    pub(super) fn on_applied(&mut self, incarnation: Incarnation, index: u64, step: &mut Step<'_>) {
        self.incarnation = Some(incarnation);
        // From now on, a new reader sees the log up to this entry.
        self.visible_index = index;
        if step.conditions.mode == Mode::Wal || self.queue.is_empty() {
            return self.finish_applying(step);
        }
        // With a rollback journal, the locks are kept until the queue is empty. Otherwise each transaction would have
        // to wait for the readers that came in between, and the node might never catch up.
        self.applying = None;
        // This wakes the threads that wait for the entry to become visible.
        step.effects.push(Effect::WakeWaiters);
    }

    /// Handles [`super::Event::SnapshotInstalled`]: the files hold a snapshot as of entry `index`.
    pub(super) fn on_snapshot_installed(
        &mut self,
        incarnation: Incarnation,
        index: u64,
        step: &mut Step<'_>,
    ) {
        // The snapshot has replaced the damaged files.
        if matches!(self.stage, LifeStage::Lost { .. }) {
            self.stage = LifeStage::Replaying { until: None };
        }
        self.incarnation = Some(incarnation);
        self.visible_index = self.visible_index.max(index);
        self.forget_queued(index);
        self.finish_applying(step);
    }

    /// Releases the daemon's locks after a change of the files, and serves whoever waited for them.
    pub(super) fn finish_applying(&mut self, step: &mut Step<'_>) {
        self.applying = None;
        self.locks.unlock_applier();
        self.after_release(step);
    }

    /// Drops the queued transactions up to entry `index`, because the files already have them.
    pub fn forget_queued(&mut self, index: u64) {
        self.queue.retain(|queued| queued.entry.index > index);
    }

    /// Tries to lock the database so that a snapshot of `incarnation` can be installed. `changes_page_size` says that the
    /// snapshot has another page size.
    pub fn lock_for_snapshot(
        &mut self,
        incarnation: Incarnation,
        mode: Mode,
        changes_page_size: bool,
    ) -> SnapshotLock {
        // Files of another incarnation make the snapshot useless (`Gone`). But a transaction that is being applied may
        // still change the files' incarnation. In that case `try_lock_files` fails below, and the result is `Busy`.
        let is_other_incarnation =
            self.incarnation.is_some_and(|local| local.conflicts_with(incarnation));
        if self.stage == LifeStage::Deleted || (is_other_incarnation && self.applying.is_none()) {
            return SnapshotLock::Gone;
        }
        if self.try_lock_files(mode, changes_page_size) {
            self.applying = Some(Applying::SnapshotOrMaintenance);
            return SnapshotLock::Taken { serving: self.is_open_to_applications() };
        }
        SnapshotLock::Busy { pid: self.hold.as_ref().map(|hold| hold.pid) }
    }

    /// Keeps queued transactions from being applied until [`super::Event::MaintenanceDone`], so that the caller can
    /// work on the files. Returns false if they are being changed.
    pub fn begin_maintenance(&mut self, mode: Mode) -> bool {
        // With a rollback journal no lock is taken: the program on whose behalf the caller works holds a read lock,
        // which already keeps the daemon from applying.
        let is_free = match mode {
            Mode::Wal => {
                let changes_page_size = false;
                self.try_lock_files(mode, changes_page_size)
            }
            _ => self.applying.is_none() && self.hold.is_none(),
        };
        if is_free {
            self.applying = Some(Applying::SnapshotOrMaintenance);
        }
        is_free
    }

    /// Releases the locks for applying a transaction that cannot be finished, as in a deleted database. Unlike
    /// [`Self::finish_applying`], it resumes nobody.
    pub fn stop_applying(&mut self) {
        self.applying = None;
        self.locks.unlock_applier();
    }
}
