//! Closes a database that no program has used for [`IDLE_TIME`].
//!
//! Closing empties the WAL into the database file, as SQLite does at the last close, so that a copy of that file alone
//! is complete on every node. It also closes the daemon's file descriptors, because a node may have thousands of
//! databases, and releases the cluster-wide write lock. The next use opens the files again.
//!
//! The steps are methods of [`Database`], which is one database on this node:
//!
//! 1. `note_use` stores the time in the [`IdleTimer`]. If no program has a file open, it also schedules a check, and
//!    the timer is then *armed*.
//! 2. `on_idle_timer` is that check. It waits again if there was a later use.
//! 3. `close_now` empties the WAL, closes the files and releases the lock, on a thread that may block.
//!
//! The database's mutex guards its [`State`]: the timer (`idle`), the files that programs have open (`handles`), and
//! the *gate*, the state machine with the locks. The database is *idle* if no file is open and the gate has nothing in
//! progress. `storage` gives access to the files on disk.
//!
//! The *tree*, the internal database of the mount's directories and ordinary files, is only checkpointed, and stays
//! open. The daemon reads it every few seconds, and opening its files writes to the disk.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::checkpoint;
use super::lifecycle::Database;
use super::state::State;
use crate::counters::count;
use litefs_py_logic::gate::{Event, LifeStage};
use litefs_py_store::{CheckpointMode, JournalMode, OpenFiles, StoreError};

/// How long after its last use a database is closed.
const IDLE_TIME: Duration = Duration::from_millis(500);

/// The delay before closing is retried after an error, such as a full disk.
const CLOSE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The idle tree keeps a WAL of up to this size, and reuses it.
const IDLE_TREE_WAL_BYTES_MAX: u64 = 1 << 20;

impl Database {
    /// Records a use. The database is closed if no other use follows for a while.
    pub(super) fn note_use(&self, state: &mut State) {
        state.idle.note_use();
        self.schedule_idle_check(state);
    }

    /// Schedules a check for idleness without recording a use. This is for a program that only copied the file, such as
    /// `cp`. Its copy must not postpone the emptying of the WAL, so that a later copy finds the file complete.
    pub(super) fn schedule_idle_check(&self, state: &mut State) {
        let is_gone = state.gate.stage == LifeStage::Deleted;
        if !is_gone && state.handles.is_empty() && state.idle.arm() {
            self.run_after(IDLE_TIME, Self::on_idle_timer);
        }
    }

    /// Runs when the idle timer fires. It starts closing the database, or waits again if there was a use meanwhile.
    fn on_idle_timer(self: &Arc<Self>) {
        let mut state = self.state.lock();
        // Either the database is in use, and the end of that use schedules the next check, or it is closed already.
        if !state.is_idle() || self.is_closing_done() {
            state.idle.disarm();
            return;
        }
        let left = state.idle.remaining();
        if !left.is_zero() {
            return self.run_after(left, Self::on_idle_timer);
        }
        drop(state);
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || database.close_now());
    }

    /// Empties the WAL, closes the files and releases the cluster's write lock. It blocks the thread.
    fn close_now(self: &Arc<Self>) {
        match self.empty_wal_and_close() {
            Ok(()) => {}
            // A lock was in the way. The cluster's lock is released all the same.
            Err(error @ StoreError::Busy { .. }) => checkpoint::log_failure(&self.storage, &error),
            // The timer stays armed for the retry.
            Err(error) => {
                checkpoint::log_failure(&self.storage, &error);
                return self.run_after(CLOSE_RETRY_DELAY, Self::on_idle_timer);
            }
        }
        self.with_state(|state, deferred| {
            state.idle.disarm();
            if !state.is_idle() {
                return;
            }
            // The gate answers this event by releasing the cluster-wide write lock. Unused locks cost the leader time,
            // because it goes through all held locks whenever it grants one.
            self.step_gate(state, Event::ClusterLockUnneeded, deferred);
            // If the database could not be closed, the attempt counts as a use, so that another follows after `IDLE_TIME`.
            if !self.is_closing_done() {
                self.note_use(state);
            }
        });
    }

    /// Whether [`Self::empty_wal_and_close`] has nothing left to do.
    fn is_closing_done(&self) -> bool {
        if self.storage.name().is_tree() {
            self.storage.store().sizes().is_ok_and(|sizes| {
                // "Backfilled" is SQLite's word for the frames that a checkpoint has copied into the database file.
                sizes.frames == sizes.backfilled && sizes.wal <= IDLE_TREE_WAL_BYTES_MAX
            })
        } else {
            self.storage.store().handles().has_nothing_to_close()
        }
    }

    /// Empties the WAL of an idle database into its file, and closes the files. The tree is only checkpointed, and its
    /// WAL is truncated if it is large.
    fn empty_wal_and_close(&self) -> Result<(), StoreError> {
        if !self.storage.name().is_tree() {
            self.empty_wal()?;
            self.close_files()
        } else if self.storage.store().sizes()?.wal > IDLE_TREE_WAL_BYTES_MAX {
            self.empty_wal()
        } else {
            self.run_checkpoint(&self.checkpointer.lock())
        }
    }

    /// Copies the whole WAL into the database file, and truncates it. This does not wait for commits that the Raft log
    /// has yet to decide. While the WAL has such commits, SQLite's checkpoint lock stays taken, so nothing is copied.
    fn empty_wal(&self) -> Result<(), StoreError> {
        let _lock = self.checkpointer.lock();
        if self.storage.mode() == JournalMode::Wal {
            self.storage.store().checkpoints().run(CheckpointMode::Truncate)?;
            count(&self.storage.shared().counters.checkpoints);
        }
        Ok(())
    }

    /// Closes the daemon's descriptors of the database, unless it is in use again. Also removes the wal-index, and a
    /// journal that is not needed.
    fn close_files(&self) -> Result<(), StoreError> {
        let state = self.state.lock();
        if !state.is_idle() {
            return Ok(());
        }
        if self.storage.journal_exists() && !self.storage.journal_is_hot() {
            // The journal modes TRUNCATE and PERSIST leave a journal behind.
            self.storage.store().rollback_journal().remove()?;
        }
        let closed_files = self.storage.store().close_files()?;
        drop(state);
        match &closed_files {
            Some(files) => OpenFiles::remove_index(files),
            None => Ok(()),
        }
    }
}

/// Tracks when a database was last used, to decide when it is closed.
pub struct IdleTimer {
    last_use: Instant,
    /// Whether a check for idleness is scheduled.
    is_armed: bool,
}

impl IdleTimer {
    pub fn new() -> Self {
        Self { last_use: Instant::now(), is_armed: false }
    }

    fn note_use(&mut self) {
        self.last_use = Instant::now();
    }

    /// Returns true if the caller has to schedule a check, and false if one is scheduled already.
    fn arm(&mut self) -> bool {
        !std::mem::replace(&mut self.is_armed, true)
    }

    fn disarm(&mut self) {
        self.is_armed = false;
    }

    /// How much longer the database has to stay unused.
    fn remaining(&self) -> Duration {
        IDLE_TIME.saturating_sub(self.last_use.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use crate::file_api::{Access, DatabaseFiles, FileKind, Handle};
    use crate::testing::TestNode;

    #[test]
    fn the_files_are_closed_only_when_nobody_has_them_open() {
        let (node, database) = TestNode::with_database();
        database.open(FileKind::Database, Handle(1), Access::Read).unwrap();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        node.runtime.block_on(database.state.until_visible(2));
        assert!(database.storage.has_frames());
        database.empty_wal_and_close().unwrap();
        assert!(!database.storage.has_frames() && !database.is_closing_done());
        database.release(FileKind::Database, Handle(1), None);
        database.empty_wal_and_close().unwrap();
        assert!(database.is_closing_done());
    }
}
