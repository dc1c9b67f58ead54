//! Checkpoints, in which the daemon copies the WAL's pages into the database file, and the upkeep that builds on them.
//!
//! The daemon runs every checkpoint itself, with its bundled SQLite, so that no setting of an application weakens the
//! order that recovery depends on:
//!
//! 1. The Raft log's commit index is durable before pages of the WAL are written into a database file, so the file is
//!    never ahead of what the log replays. That also holds for an application's SQLite, before its first write.
//! 2. The log may be purged only after the pages are copied, the database and its directory are synced, and the store's
//!    metadata of the database is written and synced.
//!
//! [`Checkpointer`] decides when a checkpoint is due, and [`CheckpointLock`] lets one run at a time. [`FileUpkeep`] has
//! the operations that [`super::background`] and the purge of the log call: checkpointing, making the files durable,
//! and closing them when they are idle.
//!
//! # Rules
//! A *pending* commit is in the WAL although the log has not accepted it yet. The frames of such commits are the *tail*.
//!
//! - **No checkpoint while there is a tail.** While a database has a tail, the daemon holds SQLite's checkpoint lock. So
//!   nothing is copied into the database file, the WAL is not restarted, and no program gets the database to itself.
//!   Without this, the file gets pages that the log lacks, or a pending frame is overwritten before it is sent.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::storage::Storage;
use crate::counters::count;
use litefs_py_store::{CheckpointMode, JournalMode, StoreError};

/// A checkpoint runs after this many reads from the WAL. Serving that many takes ten times as long as a checkpoint.
const WAL_READS_MAX: u32 = 1000;

/// Decides when a database needs a checkpoint, and lets only one run at a time.
#[derive(Default)]
pub struct Checkpointer {
    running: Mutex<()>,
    /// How many frames the WAL had at the last checkpoint.
    tried_frames: AtomicU32,
    /// How often applications have read from the WAL since then.
    wal_reads: AtomicU32,
}

/// The right to run checkpoints. While it exists, no other thread runs one.
pub struct CheckpointLock<'a> {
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

    /// Whether enough frames are waiting. Frames that a reader kept the last checkpoint from copying do not count.
    pub fn is_due(&self, storage: &Storage) -> bool {
        storage.mode() == JournalMode::Wal
            && storage.store().wal().backfill().is_ok_and(|(frames, backfilled)| {
                // If the WAL has fewer frames than at the last checkpoint, it was restarted since.
                let tried = self.tried_frames.load(Ordering::Acquire);
                let tried = if tried > frames { 0 } else { tried };
                frames.saturating_sub(backfilled.max(tried))
                    >= storage.shared().settings.now().checkpoint_frames
            })
    }

    /// Whether another checkpoint would be useless, because the WAL is long although one has just run. Readers or other
    /// writers keep the WAL from being restarted then, and SQLite asks for another checkpoint after each commit
    /// (`sqlite3WalDefaultHook`, main.c).
    pub fn is_futile(&self, storage: &Storage) -> bool {
        let due_frames = storage.shared().settings.now().checkpoint_frames;
        let tried = self.tried_frames.load(Ordering::Acquire);
        storage.store().wal().backfill().is_ok_and(|(frames, _)| {
            frames >= due_frames && (tried..tried + due_frames / 4).contains(&frames)
        })
    }

    pub fn lock(&self) -> CheckpointLock<'_> {
        CheckpointLock { checkpointer: self, _running: self.running.lock() }
    }

    pub fn try_lock(&self) -> Option<CheckpointLock<'_>> {
        Some(CheckpointLock { checkpointer: self, _running: self.running.try_lock()? })
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Option<CheckpointLock<'_>> {
        Some(CheckpointLock { checkpointer: self, _running: self.running.try_lock_for(timeout)? })
    }
}

impl CheckpointLock<'_> {
    /// Copies as many pages as the readers allow. `readers` lists their process ids for a warning.
    pub fn run<R: fmt::Debug>(
        &self,
        storage: &Storage,
        readers: impl FnOnce() -> R,
    ) -> Result<(), StoreError> {
        if storage.mode() != JournalMode::Wal {
            return Ok(());
        }
        if storage.store().checkpoints().run(CheckpointMode::Passive)?.busy {
            let what = "an application holds a lock that a checkpoint needs to begin";
            return Err(StoreError::Busy { name: storage.name().clone(), what });
        }
        count(&storage.shared().counters.checkpoints);
        let sizes = storage.store().sizes()?;
        self.checkpointer.tried_frames.store(sizes.frames, Ordering::Release);
        self.checkpointer.wal_reads.store(0, Ordering::Relaxed);
        let is_pinned = sizes.backfilled < sizes.frames
            && sizes.wal > storage.shared().settings.now().wal_warn_bytes;
        if is_pinned && storage.log().is_due("a WAL that is kept") {
            tracing::warn!(
                database = %storage.name(), bytes = sizes.wal, readers = ?readers(),
                "the WAL is kept by a long read transaction; it cannot be reused until that ends"
            );
        }
        Ok(())
    }
}

/// Logs a failed checkpoint. A busy database is normal, and gets no warning.
pub fn log_failure(storage: &Storage, error: &StoreError) {
    if matches!(error, StoreError::Busy { .. }) {
        tracing::debug!(
            database = %storage.name(), %error,
            "the checkpoint is skipped because the database is busy"
        );
    } else {
        tracing::warn!(database = %storage.name(), %error, "checkpoint failed");
    }
}
