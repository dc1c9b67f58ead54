//! Decides when a database's WAL needs a checkpoint, and lets only one thread run checkpoints at a time.
//! [`super::checkpoint`] runs them.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::storage::Storage;
use litefs_py_store::JournalMode;

/// A checkpoint runs after this many reads from the WAL. Serving that many takes ten times as long as a checkpoint.
const WAL_READS_MAX: u32 = 1000;

/// Decides when a database needs a checkpoint, and lets only one run at a time.
#[derive(Default)]
pub struct Checkpointer {
    running: Mutex<()>,
    /// How many frames the WAL had at the last checkpoint.
    frames_at_last_checkpoint: AtomicU32,
    /// How often applications have read from the WAL since then.
    wal_reads: AtomicU32,
}

/// The right to run the daemon's checkpoints. It is a mutex inside the daemon, and not SQLite's checkpoint lock.
pub struct CheckpointTurn<'a> {
    checkpointer: &'a Checkpointer,
    _running: MutexGuard<'a, ()>,
}

impl Checkpointer {
    /// Counts a read from the WAL, and returns whether a checkpoint is due. Each such read is a request to the daemon,
    /// while pages of the database file come from the kernel's cache.
    pub fn count_wal_read(&self) -> bool {
        let reads = self.wal_reads.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        reads.is_multiple_of(WAL_READS_MAX)
    }

    /// Whether the WAL has enough new frames for a checkpoint. Frames that a reader kept the last checkpoint from copying
    /// do not count, or that reader would cause a checkpoint after every commit.
    pub fn is_due(&self, storage: &Storage) -> bool {
        if storage.mode() != JournalMode::Wal {
            return false;
        }
        // `backfilled` is how many of the WAL's `frames` are in the database file already.
        let Ok((frames, backfilled)) = storage.store().wal().frames_and_backfilled() else {
            return false;
        };
        let at_last_checkpoint = self.frames_at_last_checkpoint.load(Ordering::Acquire);
        let was_wal_restarted = frames < at_last_checkpoint;
        let old_frames =
            if was_wal_restarted { backfilled } else { backfilled.max(at_last_checkpoint) };
        frames.saturating_sub(old_frames) >= storage.shared().settings.current().checkpoint_frames
    }

    /// Whether another checkpoint would be useless, because the WAL is long but has hardly grown since the last one.
    /// Readers or other writers keep the WAL from being restarted then, and SQLite asks for another checkpoint after
    /// each commit (`sqlite3WalDefaultHook`, main.c).
    pub fn is_futile(&self, storage: &Storage) -> bool {
        let due_frames = storage.shared().settings.current().checkpoint_frames;
        let at_last_checkpoint = self.frames_at_last_checkpoint.load(Ordering::Acquire);
        storage.store().wal().frames_and_backfilled().is_ok_and(|(frames, _)| {
            let small_growth = due_frames / 4;
            frames >= due_frames
                && (at_last_checkpoint..at_last_checkpoint + small_growth).contains(&frames)
        })
    }

    pub fn lock(&self) -> CheckpointTurn<'_> {
        CheckpointTurn { checkpointer: self, _running: self.running.lock() }
    }

    pub fn try_lock(&self) -> Option<CheckpointTurn<'_>> {
        Some(CheckpointTurn { checkpointer: self, _running: self.running.try_lock()? })
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Option<CheckpointTurn<'_>> {
        Some(CheckpointTurn { checkpointer: self, _running: self.running.try_lock_for(timeout)? })
    }
}

impl CheckpointTurn<'_> {
    /// Records that a checkpoint has just run, on a WAL of this many frames.
    pub fn note_checkpoint(&self, frames: u32) {
        self.checkpointer.frames_at_last_checkpoint.store(frames, Ordering::Release);
        self.checkpointer.wal_reads.store(0, Ordering::Relaxed);
    }
}
