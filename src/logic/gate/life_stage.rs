//! Moves the [`Gate`] of a database through its [`LifeStage`]s: the replay of the Raft log at startup, serving
//! applications (also across a restart of the daemon), damage, and deletion.

use std::time::Duration;

use super::cluster_lock::{ClusterLock, Held};
use super::effect::{Answer, Effect};
use super::file_locks::FileLocks;
use super::hold::Hold;
use super::state::{Gate, LifeStage, Queued};
use super::step::{Mode, Step};

impl Gate {
    /// Sets the end of the replay to the last entry that is queued now, unless it is set already, so that a steady
    /// stream of commits cannot keep applications out for ever. Returns whether the replay has reached its end.
    pub fn freeze_replay_end(&mut self) -> bool {
        if let LifeStage::Replaying { until } = &mut self.stage {
            until.get_or_insert(self.queue.back().map_or(0, |last| last.entry.index));
        }
        self.is_replayed()
    }

    /// Ends the replay and gives applications access to the database.
    pub fn serve(&mut self, mode: Mode) {
        self.keep_wal_index_open(mode);
        self.stage = LifeStage::Serving;
    }

    /// Takes over from the previous daemon, whose applications keep running across a restart.
    ///
    /// `locks`, `hold` and `cluster` are what that daemon recorded. `tail_frame` is the last WAL frame of the commits
    /// that the log does not have yet, if there are any. The cluster lock, the leader's permission to write, is kept only
    /// if a write is unfinished. In that case the leader waits briefly for this node, before it gives the lock to another.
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
            self.cluster_lock = ClusterLock::Held(Held { reserved_until: Duration::ZERO, ..held });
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

    /// Marks the database as lost, because its files are damaged or do not match the log. It is unusable until a
    /// snapshot from another node is installed. `bytes` is the size that the files had.
    pub fn mark_lost(&mut self, bytes: u64) {
        self.stage = LifeStage::Lost { bytes };
        self.queue.clear();
        self.stop_applying();
    }

    /// Takes the daemon's permanent lock on the wal-index, unless an exclusive lock is in the way. With that lock, no
    /// application is the last user of the database, so none removes the WAL when it closes.
    pub fn keep_wal_index_open(&mut self, mode: Mode) {
        if mode == Mode::Wal && !self.keeps_wal_index_open {
            self.keeps_wal_index_open = self.locks.lock_dms_shared();
        }
    }

    /// Handles the deletion of the database: releases the cluster lock, drops the queue and fails the waiting writer.
    pub(super) fn delete(&mut self, step: &mut Step<'_>) {
        self.stage = LifeStage::Deleted;
        self.release_cluster_lock(step);
        // This also ends a request for the cluster lock that has not been granted.
        self.cluster_lock = ClusterLock::None;
        self.queue.clear();
        if let Some(asking) = self.awaiting_cluster_lock.take() {
            step.answer(asking.id, Answer::Deleted);
        }
        // Wakes those who wait for the dropped transactions to become visible.
        step.effects.push(Effect::WakeWaiters);
    }

    /// Marks the database as deleted if no other node knows of it. Returns whether it did.
    pub fn delete_if_local_only(&mut self) -> bool {
        let is_only_here = self.is_local_only();
        if is_only_here {
            self.stage = LifeStage::Deleted;
        }
        is_only_here
    }
}
