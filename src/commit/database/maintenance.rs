//! The daemon's background work on a database: checkpoints, closing it when it is idle, and the switch to WAL mode.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::checkpoint::{self, CheckpointLock};
use super::idle::IDLE_TIME;
use super::lifecycle::Database;
use super::open_transaction::{Follow, JournalAnswer, JournalEnd, OpenTransaction, Withheld};
use super::state::State;
use crate::counters::count;
use crate::file_api::Errno;
use litefs_py_base::EntryId;
use litefs_py_logic::gate::{Event, Life, RequestId};
use litefs_py_store::{CheckpointMode, JournalMode, OpenFiles, StoreError};

/// If a long reader keeps frames out of the database file, up to this many bytes of them are made durable beside the
/// file, so that the log can be purged. With more, the purge waits for the reader.
const PINNED_BYTES_MAX: u64 = 1 << 30;

/// The delay before closing is retried after an error, such as a full disk.
const CLOSE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// An idle tree keeps a WAL of up to this size, and reuses it.
const IDLE_TREE_WAL_BYTES_MAX: u64 = 1 << 20;

impl Database {
    pub(super) fn count_wal_read(&self) {
        if self.checkpointer.count_wal_read()
            && let Some(me) = self.me.upgrade()
        {
            self.shared.runtime.spawn_blocking(move || me.checkpoint_now());
        }
    }

    /// Runs a checkpoint unless one is running, in which case a second one would find nothing to do.
    pub(super) fn checkpoint_now(self: &Arc<Self>) {
        let Some(lock) = self.checkpointer.try_lock() else { return };
        if let Err(error) = self.run_checkpoint(&lock) {
            checkpoint::log_failure(&self.storage, &error);
        }
    }

    pub(super) fn run_checkpoint(&self, lock: &CheckpointLock<'_>) -> Result<(), StoreError> {
        lock.run(&self.storage, || self.state.lock().gate.locks().reader_pids())
    }

    /// Runs the checkpoint that an application has asked for, and then grants the application's lock.
    pub(super) fn checkpoint_for(self: &Arc<Self>, id: RequestId) {
        // Rule 10: the application may write the pages that this checkpoint has copied. So it gets its lock only
        // after a successful checkpoint, and never while one is running.
        let busy =
            || StoreError::Busy { name: self.name.clone(), what: "another checkpoint is running" };
        let lock = self.checkpointer.try_lock_for(self.shared.settings.now().lock_wait);
        let done = lock.ok_or_else(busy).and_then(|lock| self.run_checkpoint(&lock));
        self.with_state(|state, deferred| {
            if let Err(error) = done {
                checkpoint::log_failure(&self.storage, &error);
                if let Some((_, reply)) = state.requests.take(id) {
                    deferred.answer(reply, Err(Errno(libc::EAGAIN)));
                }
            } else if let Some(request) = state.requests.find(id) {
                state.marked_at = None;
                self.step_in(state, Event::Checkpointed { id, request }, deferred);
            }
        });
    }

    /// Copies everything up to the entry `up_to` into the database file, syncs it, and records that (Rule 11).
    pub fn make_durable(&self, up_to: EntryId) -> Result<(), StoreError> {
        let lock = self.checkpointer.lock();
        match self.run_checkpoint(&lock) {
            // A frozen application with a lock must not prevent a purge. The pages are then saved beside the file.
            Err(StoreError::Busy { .. }) => {}
            done => done?,
        }
        self.store.make_durable(up_to, PINNED_BYTES_MAX)
    }

    /// Records a use. The database is closed if no other use follows for a while.
    pub(super) fn note_use(&self, state: &mut State) {
        state.idle.note_use();
        self.schedule_idle_check(state);
    }

    /// Schedules a check for idleness without recording a use. Copying the database is not a use, so that a later copy
    /// finds the file complete.
    pub(super) fn schedule_idle_check(&self, state: &mut State) {
        let is_gone = state.gate.life == Life::Deleted;
        if !is_gone && state.handles.open.is_empty() && state.idle.arm() {
            self.after(IDLE_TIME, Self::close_if_idle);
        }
    }

    fn close_if_idle(self: &Arc<Self>) {
        let mut state = self.state.lock();
        // If the database is in use, the end of that use schedules the next check.
        if !state.is_idle() || self.is_at_rest() {
            state.idle.disarm();
            return;
        }
        let left = state.idle.remaining();
        if !left.is_zero() {
            return self.after(left, Self::close_if_idle);
        }
        drop(state);
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || database.close_idle());
    }

    /// Whether nothing is left to do for an idle database. The tree keeps its files open, because the daemon reads it
    /// every few seconds, and opening them writes to the disk.
    fn is_at_rest(&self) -> bool {
        if self.name.is_tree() {
            self.store.sizes().is_ok_and(|sizes| {
                sizes.frames == sizes.backfilled && sizes.wal <= IDLE_TREE_WAL_BYTES_MAX
            })
        } else {
            self.store.has_closed_files()
        }
    }

    fn bring_to_rest(&self) -> Result<(), StoreError> {
        if !self.name.is_tree() {
            self.empty_wal().and_then(|()| self.close_files())
        } else if self.store.sizes()?.wal > IDLE_TREE_WAL_BYTES_MAX {
            self.empty_wal()
        } else {
            self.run_checkpoint(&self.checkpointer.lock())
        }
    }

    fn close_idle(self: &Arc<Self>) {
        if let Err(error) = self.bring_to_rest() {
            checkpoint::log_failure(&self.storage, &error);
            if !matches!(error, StoreError::Busy { .. }) {
                return self.after(CLOSE_RETRY_DELAY, Self::close_if_idle);
            }
        }
        self.with_state(|state, deferred| {
            state.idle.disarm();
            if !state.is_idle() {
                return;
            }
            // The cluster's lock is released, because each grant makes the leader go through all locks that are held.
            self.step_in(state, Event::Idle, deferred);
            if !self.is_at_rest() {
                self.note_use(state);
            }
        });
    }

    fn empty_wal(&self) -> Result<(), StoreError> {
        let _one = self.checkpointer.lock();
        if self.storage.mode() == JournalMode::Wal {
            self.store.checkpoint(CheckpointMode::Truncate)?;
            count(&self.shared.counters.checkpoints);
        }
        Ok(())
    }

    fn close_files(&self) -> Result<(), StoreError> {
        let state = self.state.lock();
        if !state.is_idle() {
            return Ok(());
        }
        if self.storage.journal_exists() && !self.storage.journal_is_hot() {
            // The journal modes TRUNCATE and PERSIST leave a journal behind.
            self.store.remove_journal()?;
        }
        let closed = self.store.close_files()?;
        drop(state);
        closed.as_ref().map_or(Ok(()), OpenFiles::remove_index)
    }

    /// Switches a new database to WAL mode while nobody uses it ([`super::wal_switch`]).
    pub(super) fn switch_to_wal(self: &Arc<Self>) {
        self.with_state(|state, deferred| {
            let pid = std::process::id();
            self.is_writer_fenced.store(false, Ordering::SeqCst);
            self.step_in(state, Event::ConversionBegins { pid }, deferred);
            let follow = Follow::journal(&self.storage, true);
            state.transaction = Some(OpenTransaction::new(self.store.head(), follow));
            match self.wal_switch.begin(&self.store) {
                Ok(commit) => {
                    let me = Arc::clone(self);
                    let answer = JournalAnswer::Done(Box::new(move |result| {
                        let runtime = me.shared.runtime.clone();
                        runtime.spawn_blocking(move || me.end_wal_switch(result.is_ok()));
                    }));
                    let withheld = Withheld::Journal { end: JournalEnd::None, commit, answer };
                    self.commit(state, withheld, deferred);
                }
                Err(error) => {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot switch the database to WAL mode"
                    );
                    self.store.overlay_drop();
                    state.transaction = None;
                    self.step_in(state, Event::ChangesRemoved, deferred);
                    self.step_in(state, Event::ConversionEnds, deferred);
                }
            }
        });
    }

    fn end_wal_switch(self: &Arc<Self>, is_committed: bool) {
        self.wal_switch.end(&self.storage, is_committed);
        self.step(Event::ConversionEnds);
        if is_committed {
            tracing::info!(database = %self.name, "the database was switched to WAL mode");
        } else {
            tracing::info!(
                database = %self.name,
                "the database was not switched to WAL mode; that is retried after its next use"
            );
        }
    }
}
