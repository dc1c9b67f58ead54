//! Runs the daemon's checkpoints, which copy the WAL's pages into the database file.
//!
//! A [`Database`] is one replicated database on this node. Its `storage` has the files, and `shared` has the node's
//! settings. The mutex `state` holds the *gate*, the state machine that grants SQLite's locks to programs, and the lock
//! `requests` that wait for its answer.
//!
//! The daemon checkpoints with its bundled SQLite, whose settings no program can weaken. There are three occasions:
//!
//! - The WAL has grown, or is read often ([`Database::checkpoint_now`]).
//! - A program asks for SQLite's checkpoint lock ([`Database::checkpoint_before_granting_lock`]).
//! - The Raft log is about to be purged ([`Database::make_durable`]).
//!
//! Each first takes a [`CheckpointTurn`] from `checkpointer`, never while it holds `state`. The turn is a mutex inside
//! the daemon, and is not SQLite's checkpoint lock. Then [`Database::run_checkpoint`] takes three steps:
//!
//! 1. `try_drain_tail` waits for the *tail* to go. Some commits are written to the WAL before the Raft log has accepted
//!    them. They are *pending*, and their frames are the tail.
//! 2. `run_passive_checkpoint` copies as many pages as the readers allow.
//! 3. `restart_busy_wal` pauses the writers for a moment, if they would keep the WAL growing.
//!
//! All calls may block.
//!
//! # Rules
//!
//! - **The file is never ahead of the log.** The Raft log's commit index is durable before pages are copied, so the log
//!   replays at least what the file has. The store's `checkpoints().run` syncs that index first. A program's SQLite also
//!   copies pages once it has the checkpoint lock, so the index is synced again before that program's first write.
//! - **The log is purged last:** after the pages are copied, and the file, its directory and the store's metadata are
//!   synced. Pages that a reader keeps out of the file are saved in a side file instead.
//! - **No checkpoint while there is a tail.** The gate keeps SQLite's checkpoint lock taken for that time. So nothing
//!   is copied, the WAL is not restarted, and no program gets the database to itself. Otherwise the file would get
//!   pages that the log lacks, or a pending frame would be overwritten before it is sent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::checkpointer::CheckpointTurn;
use super::lifecycle::Database;
use super::storage::Storage;
use crate::counters::count;
use crate::file_api::Errno;
use crate::pending::Suspension;
use litefs_py_base::EntryId;
use litefs_py_logic::gate::{Event, Gate, RequestId, Tail};
use litefs_py_store::{CheckpointMode, JournalMode, StoreError};

/// If a long reader keeps frames out of the database file, up to this many bytes of them are made durable beside the
/// file, so that the log can be purged. With more, the purge waits for the reader.
const UNCOPIED_BYTES_MAX: u64 = 1 << 30;

/// How long a checkpoint waits for the log to accept or refuse the pending commits.
const TAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long writers are refused while a checkpoint waits for the present writer and for readers.
const WRITERS_PAUSE_MAX: Duration = Duration::from_millis(100);
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Database {
    /// Runs a checkpoint unless one is running, in which case a second one would find nothing to do.
    pub(super) fn checkpoint_now(self: &Arc<Self>) {
        let Some(turn) = self.checkpointer.try_lock() else { return };
        if let Err(error) = self.run_checkpoint(&turn) {
            log_failure(&self.storage, &error);
        }
    }

    /// Runs a checkpoint for the program that has asked for SQLite's checkpoint lock, and then grants that lock.
    /// `id` is its lock request.
    pub(super) fn checkpoint_before_granting_lock(self: &Arc<Self>, id: RequestId) {
        // With the lock, the program's SQLite copies pages from the WAL into the file too. The file must not get ahead
        // of what the Raft log replays after a power loss. So the program gets the lock only after the daemon's
        // checkpoint has succeeded, and never while one is running.
        let turn = self.checkpointer.try_lock_for(self.shared.settings.current().lock_wait);
        let outcome = match turn {
            Some(turn) => self.run_checkpoint(&turn),
            None => Err(StoreError::Busy {
                name: self.name.clone(),
                what: "another checkpoint is running",
            }),
        };
        self.with_state(|state, deferred| {
            if let Err(error) = outcome {
                log_failure(&self.storage, &error);
                if let Some((_, reply)) = state.requests.take(id) {
                    deferred.answer(reply, Err(Errno(libc::EAGAIN)));
                }
            } else if let Some(request) = state.requests.find(id) {
                // `None` means that the log's commit index is not synced for this program's checkpoint yet. So its
                // first write to the file syncs that index again.
                state.entry_at_commit_index_sync = None;
                self.step_gate(state, Event::Checkpointed { id, request }, deferred);
            }
        });
    }

    /// Makes everything up to the log entry `up_to` durable, in the database file or else in a side file, and records
    /// that. The log can then be purged without dropping an entry that the files lack.
    pub fn make_durable(&self, up_to: EntryId) -> Result<(), StoreError> {
        let turn = self.checkpointer.lock();
        match self.run_checkpoint(&turn) {
            // A frozen program with a lock must not prevent a purge. The call below saves the uncopied pages in the
            // side file.
            Err(StoreError::Busy { .. }) => {}
            done => done?,
        }
        self.storage.store().checkpoints().make_durable(up_to, UNCOPIED_BYTES_MAX)
    }

    /// Copies as many pages as the readers allow, and restarts the WAL if writers would keep it growing.
    pub(super) fn run_checkpoint(&self, turn: &CheckpointTurn<'_>) -> Result<(), StoreError> {
        let _no_new_tail = self.try_drain_tail();
        self.run_passive_checkpoint(turn)?;
        self.restart_busy_wal()
    }

    /// Sends the pending commits to the log, and waits up to [`TAIL_TIMEOUT`] for it to accept or refuse them. The tail
    /// stays if the log does not decide, or has refused the commits and they are not undone yet. A checkpoint then
    /// finds the database busy.
    ///
    /// Until the returned [`Suspension`] is dropped, new commits wait for the log instead of becoming pending.
    pub(crate) fn try_drain_tail(&self) -> Suspension {
        let suspension = self.shared.pending.suspend(Some(&self.name));
        if self.state.lock().gate.tail != Tail::Empty {
            self.shared.start_flush(&self.name);
            // Waiting is useless without a quorum.
            self.wait_until(Instant::now() + TAIL_TIMEOUT, |gate| {
                !matches!(gate.tail, Tail::Pending { .. }) || !self.shared.has_recent_quorum()
            });
        }
        suspension
    }

    /// Runs SQLite's passive checkpoint, and warns if a long reader keeps a large WAL from being copied.
    fn run_passive_checkpoint(&self, turn: &CheckpointTurn<'_>) -> Result<(), StoreError> {
        let storage = &self.storage;
        if storage.mode() != JournalMode::Wal {
            return Ok(());
        }
        if storage.store().checkpoints().run(CheckpointMode::Passive)?.busy {
            let what = "an application holds a lock that a checkpoint needs to begin";
            return Err(StoreError::Busy { name: storage.name().clone(), what });
        }
        count(&storage.shared().counters.checkpoints);
        let sizes = storage.store().sizes()?;
        turn.note_checkpoint(sizes.frames);
        let is_large_and_not_copied = sizes.backfilled < sizes.frames
            && sizes.wal > storage.shared().settings.current().wal_warn_bytes;
        let rate_limit_key = "a WAL that is kept";
        if is_large_and_not_copied && storage.error_log().may_warn(rate_limit_key) {
            // The state is not locked while the line is written, which can block.
            let readers = self.state.lock().gate.locks().reader_pids();
            tracing::warn!(
                database = %storage.name(), bytes = sizes.wal, ?readers,
                "the WAL is kept by a long read transaction; it cannot be reused until that ends"
            );
        }
        Ok(())
    }

    /// Restarts a WAL that would otherwise grow without limit under a constant stream of writers.
    ///
    /// SQLite's writer restarts the WAL only if a checkpoint has copied all of it (`walRestartLog`, wal.c). If writers
    /// queue, the next one always appends before the checkpoint has caught up. So new writers are refused for a moment.
    fn restart_busy_wal(&self) -> Result<(), StoreError> {
        let store = self.storage.store();
        let due_frames = self.storage.shared().settings.current().checkpoint_frames;
        let (frames, backfilled) = store.wal().frames_and_backfilled()?;
        // The pause delays writers, so it is made only for a WAL of twice the usual length.
        let is_long = frames / 2 >= due_frames;
        // A checkpoint has just run. If it left this much behind, a reader keeps the WAL, and a pause cannot help.
        let is_kept_by_reader = || frames - backfilled >= due_frames;
        let do_writers_queue =
            || store.wal().writer_flags().is_some_and(|writer| writer.has_waiters);
        if !is_long || is_kept_by_reader() || !do_writers_queue() {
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

    /// Blocks until the deadline, or until `condition` holds. It is tested again after each event of the gate.
    fn wait_until(&self, deadline: Instant, condition: impl Fn(&Gate) -> bool) {
        let mut state = self.state.lock();
        while !condition(&state.gate) && self.state.wait_for_step(&mut state, deadline) {}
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
