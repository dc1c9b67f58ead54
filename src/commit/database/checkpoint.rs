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
//! - **No checkpoint while there is a tail.** Some commits are written to the WAL before the Raft log has accepted them,
//!   for example with write-behind. They are *pending*, and their frames are the *tail* of the WAL. While a database has
//!   a tail, the daemon holds SQLite's checkpoint lock. So nothing is copied into the database file, the WAL is not
//!   restarted, and no program gets the database to itself. Without this, the file gets pages that the log lacks, or a
//!   pending frame is overwritten before it is sent.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::monitor::StateMonitor;
use super::storage::Storage;
use crate::counters::count;
use crate::pending::Suspension;
use litefs_py_base::EntryId;
use litefs_py_logic::gate::{Gate, Tail};
use litefs_py_store::{CheckpointMode, JournalMode, OpenFiles, StoreError};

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

    /// Whether the WAL has enough new frames for a checkpoint. Frames that a reader kept the last checkpoint from copying
    /// do not count, or that reader would cause a checkpoint after every commit.
    pub fn is_due(&self, storage: &Storage) -> bool {
        if storage.mode() != JournalMode::Wal {
            return false;
        }
        // `backfilled` is how many of the WAL's `frames` are in the database file already.
        let Ok((frames, backfilled)) = storage.store().wal().backfill() else { return false };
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
        storage.store().wal().backfill().is_ok_and(|(frames, _)| {
            let small_growth = due_frames / 4;
            frames >= due_frames
                && (at_last_checkpoint..at_last_checkpoint + small_growth).contains(&frames)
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
        self.checkpointer.frames_at_last_checkpoint.store(sizes.frames, Ordering::Release);
        self.checkpointer.wal_reads.store(0, Ordering::Relaxed);
        let is_pinned = sizes.backfilled < sizes.frames
            && sizes.wal > storage.shared().settings.current().wal_warn_bytes;
        // `log().is_due` limits the rate of the warnings with this label.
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

/// If a long reader keeps frames out of the database file, up to this many bytes of them are made durable beside the
/// file, so that the log can be purged. With more, the purge waits for the reader.
const PINNED_BYTES_MAX: u64 = 1 << 30;

/// How long a checkpoint waits for the log to accept or refuse the pending commits.
const TAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long writers are refused while a checkpoint waits for the present writer and for readers.
const WRITERS_PAUSE_MAX: Duration = Duration::from_millis(100);
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The *tree*, the internal database of the mount's directories and ordinary files, keeps a WAL of up to this size when
/// it is idle, and reuses it.
const IDLE_TREE_WAL_BYTES_MAX: u64 = 1 << 20;

/// Runs the daemon's checkpoints, and closes idle files. It takes the [`Checkpointer`]'s lock before the database's
/// mutex. Calls may block.
#[derive(Clone, Copy)]
pub struct FileUpkeep<'a> {
    storage: &'a Storage,
    state: &'a StateMonitor,
    checkpointer: &'a Checkpointer,
}

impl<'a> FileUpkeep<'a> {
    pub fn new(
        storage: &'a Storage,
        state: &'a StateMonitor,
        checkpointer: &'a Checkpointer,
    ) -> Self {
        Self { storage, state, checkpointer }
    }

    /// Waits up to [`TAIL_TIMEOUT`] for the log to decide the pending commits, because nothing is copied while there are
    /// any. Until the returned guard is dropped, new commits wait for the log instead of becoming pending.
    pub fn without_tail(self) -> Suspension {
        let shared = self.storage.shared();
        let name = self.storage.name();
        let suspension = shared.pending.suspend(Some(name));
        if self.state.lock().gate.tail != Tail::Empty {
            // The call alone makes write-behind send its commits now, so the returned future is not needed.
            drop(shared.pending.flush_commits_before(name.as_str().as_bytes()));
            // Waiting is useless without a quorum. If the tail stays, the caller's checkpoint finds the database busy.
            self.wait_until(Instant::now() + TAIL_TIMEOUT, |gate| {
                !matches!(gate.tail, Tail::Pending { .. }) || !shared.has_recent_quorum()
            });
        }
        suspension
    }

    /// Blocks until the deadline, or until `condition` holds for the gate, which has the database's locks.
    fn wait_until(self, deadline: Instant, condition: impl Fn(&Gate) -> bool) {
        let mut state = self.state.lock();
        while !condition(&state.gate) && self.state.wait_for_step(&mut state, deadline) {}
    }

    /// Runs a passive checkpoint, and then [`Self::restart_busy_wal`].
    pub fn run_checkpoint(self, lock: &CheckpointLock<'_>) -> Result<(), StoreError> {
        let _no_tail = self.without_tail();
        lock.run(self.storage, || self.state.lock().gate.locks().reader_pids())?;
        self.restart_busy_wal()
    }

    /// Restarts a WAL that would otherwise grow without limit under a constant stream of writers.
    ///
    /// SQLite's writer restarts the WAL only if a checkpoint has copied all of it (`walRestartLog`, wal.c). If writers
    /// queue, the next one always appends before the checkpoint has caught up. So new writers are refused for a moment.
    fn restart_busy_wal(self) -> Result<(), StoreError> {
        let store = self.storage.store();
        let due_frames = self.storage.shared().settings.current().checkpoint_frames;
        let (frames, backfilled) = store.wal().backfill()?;
        let is_long = frames / 2 >= due_frames;
        // A checkpoint has just run. If it left this much behind, a reader holds the WAL back, and a pause cannot help.
        let is_held_by_reader = || frames - backfilled >= due_frames;
        let do_writers_queue = || store.wal().writer().is_some_and(|writer| writer.has_waiters);
        if !is_long || is_held_by_reader() || !do_writers_queue() {
            return Ok(());
        }
        let deadline = Instant::now() + WRITERS_PAUSE_MAX;
        self.state.lock().are_writers_paused = true;
        self.wait_until(deadline, |gate| !gate.has_writer());
        // The restart is busy while readers use the WAL, so it is tried again until the deadline.
        let restarted = loop {
            match store.checkpoints().run(CheckpointMode::Restart) {
                Ok(done) if done.busy && Instant::now() < deadline => {
                    std::thread::sleep(READERS_POLL_INTERVAL);
                }
                done => break done.map(drop),
            }
        };
        self.state.lock().are_writers_paused = false;
        restarted
    }

    /// Copies everything up to the log entry `up_to` into the database file, syncs it, and records that. The log can
    /// then be purged without dropping an entry that the file lacks.
    pub fn make_durable(self, up_to: EntryId) -> Result<(), StoreError> {
        let lock = self.checkpointer.lock();
        match self.run_checkpoint(&lock) {
            // A frozen application with a lock must not prevent a purge. The call below then saves the pages that could
            // not be copied in a separate file beside the database.
            Err(StoreError::Busy { .. }) => {}
            done => done?,
        }
        self.storage.store().checkpoints().make_durable(up_to, PINNED_BYTES_MAX)
    }

    /// Makes reads of the database file alone include all transactions of the WAL, unless a program holds a lock. On a
    /// local disk, the last connection would have checkpointed at its close, and tools such as `cp` rely on that. No
    /// checkpoint runs here: the mount only lays the WAL's frames over the file when it is read.
    pub fn complete_main_file(self) -> Result<(), StoreError> {
        // This returns the mutex's guard, under which no program gets a lock, or `None` if there is nothing to do.
        let keep_programs_out = || {
            let state = self.state.lock();
            let is_unlocked = state.gate.locks().application_locks_on_database().next().is_none();
            (is_unlocked && self.storage.has_frames()).then_some(state)
        };
        self.storage.store().checkpoints().show_frames(keep_programs_out)
    }

    /// Whether [`Self::bring_to_rest`] has nothing left to do. The tree keeps its files open, because the daemon reads
    /// it every few seconds, and opening them writes to the disk.
    pub fn is_at_rest(self) -> bool {
        if self.storage.name().is_tree() {
            self.storage.store().sizes().is_ok_and(|sizes| {
                sizes.frames == sizes.backfilled && sizes.wal <= IDLE_TREE_WAL_BYTES_MAX
            })
        } else {
            self.storage.store().handles().has_nothing_to_close()
        }
    }

    /// Empties the WAL of an idle database into its file, and closes the files. The tree is only checkpointed, and its
    /// WAL is truncated if it is large.
    pub fn bring_to_rest(self) -> Result<(), StoreError> {
        if !self.storage.name().is_tree() {
            self.empty_wal()?;
            self.close_files()
        } else if self.storage.store().sizes()?.wal > IDLE_TREE_WAL_BYTES_MAX {
            self.empty_wal()
        } else {
            self.run_checkpoint(&self.checkpointer.lock())
        }
    }

    /// Copies the whole WAL into the database file, and truncates it.
    fn empty_wal(self) -> Result<(), StoreError> {
        let _lock = self.checkpointer.lock();
        if self.storage.mode() == JournalMode::Wal {
            self.storage.store().checkpoints().run(CheckpointMode::Truncate)?;
            count(&self.storage.shared().counters.checkpoints);
        }
        Ok(())
    }

    /// Closes the daemon's descriptors of the database, unless it is in use again. Also removes the wal-index, and a
    /// journal that is not needed.
    fn close_files(self) -> Result<(), StoreError> {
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

#[cfg(test)]
mod tests {
    use crate::file_api::{Access, DatabaseFiles, FileKind, Handle};
    use crate::testing::TestNode;

    #[test]
    fn the_files_are_closed_only_when_nobody_has_them_open() {
        let (node, database) = TestNode::with_database();
        database.open(FileKind::Database, Handle(1), Access::Read).unwrap();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        node.runtime.block_on(database.state.until_shown(2));
        let upkeep = database.file_upkeep();
        assert!(database.storage.has_frames());
        upkeep.bring_to_rest().unwrap();
        assert!(!database.storage.has_frames() && !upkeep.is_at_rest());
        database.release(FileKind::Database, Handle(1), None);
        upkeep.bring_to_rest().unwrap();
        assert!(upkeep.is_at_rest());
    }
}
