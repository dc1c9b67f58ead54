//! Checkpoints: the daemon brings the WAL's pages into the database file.
//!
//! Rule 10: the committed mark is durable before pages of the WAL are written into a database: by the
//! daemon's SQLite (`store`), and by an application's, before its first write.
//! Rule 11: backfill, sync the database, sync the folder, write and sync the record; only then may
//! the log be purged. Rule 12: nothing that an application sets weakens this.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::state::{Database, Later};
use crate::commit::counters::count;
use crate::commit::file_api::Errno;
use crate::commit::gate::{Event, RequestId};
use crate::core::EntryId;
use crate::store::{CheckpointMode, JournalMode, StoreError};

/// Up to so many bytes of frames that a long reader keeps out of the database file are made durable
/// beside it, so that the log can be purged. With more of them the log waits for the reader.
const PINNED_BYTES_MAX: u64 = 1 << 30;

/// So many requests take ten times as long as a checkpoint.
const WAL_READS_MAX: u32 = 1000;

impl Database {
    /// Each page that an application reads from the WAL is a request. After a checkpoint, the kernel's cache has them.
    pub(super) fn count_wal_read(&self) {
        let reads = self.wal_reads.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        if reads.is_multiple_of(WAL_READS_MAX)
            && let Some(me) = self.me.upgrade()
        {
            self.shared.runtime.spawn_blocking(move || me.checkpoint_now());
        }
    }

    /// Brings the WAL's pages into the database file, as far as readers let it.
    pub(in crate::commit) fn checkpoint_now(self: &Arc<Self>) {
        // One at a time: a second one would find nothing to do.
        let Some(_one) = self.checkpointing.try_lock() else { return };
        if let Err(error) = self.checkpoint_locked() {
            self.checkpoint_failed(&error);
        }
    }

    pub(in crate::commit) fn checkpoint_failed(&self, error: &StoreError) {
        if matches!(error, StoreError::Busy { .. }) {
            tracing::debug!(database = %self.name, %error, "no checkpoint this time");
        } else {
            tracing::warn!(database = %self.name, %error, "checkpoint failed");
        }
    }

    pub(super) fn checkpoint_locked(&self) -> Result<(), StoreError> {
        if self.mode() != JournalMode::Wal {
            return Ok(());
        }
        if self.store.checkpoint(CheckpointMode::Passive)?.busy {
            let what = "an application holds a lock that a checkpoint needs to begin";
            return Err(StoreError::Busy { name: self.name.clone(), what });
        }
        count(&self.shared.counters.checkpoints);
        let sizes = self.store.sizes()?;
        self.tried_frames.store(sizes.frames, Ordering::Release);
        self.wal_reads.store(0, Ordering::Relaxed);
        let kept = sizes.backfilled < sizes.frames
            && sizes.wal > self.shared.settings.now().wal_warn_bytes;
        if kept && self.notices.is_due("a WAL that is kept") {
            tracing::warn!(
                database = %self.name, bytes = sizes.wal, readers = ?self.state.lock().gate.locks().reader_pids(),
                "the WAL is kept by a long read transaction; it cannot be reused until that ends"
            );
        }
        Ok(())
    }

    /// Enough frames have gathered; and as many again since the last try, which a reader may have
    /// kept from getting far.
    pub(in crate::commit) fn wants_checkpoint(&self) -> bool {
        self.mode() == JournalMode::Wal
            && self.store.backfill().is_ok_and(|(frames, backfilled)| {
                // More than there are: the WAL was begun anew since.
                let tried = self.tried_frames.load(Ordering::Acquire);
                let tried = if tried > frames { 0 } else { tried };
                frames.saturating_sub(backfilled.max(tried))
                    >= self.shared.settings.now().checkpoint_frames
            })
    }

    /// Waits for a checkpoint that runs, as long as a lock request may be held.
    fn checkpoint_in_turn(&self) -> Result<MutexGuard<'_, ()>, StoreError> {
        let time = self.shared.settings.now().lock_wait;
        self.checkpointing.try_lock_for(time).ok_or_else(|| {
            let what = "another checkpoint is running";
            StoreError::Busy { name: self.name.clone(), what }
        })
    }

    /// An application asked to checkpoint: it is done for the application, which is then let in.
    pub(in crate::commit) fn checkpoint_for(self: &Arc<Self>, id: RequestId) {
        // Rule 10: it may write what this one has brought, so it is let in after one that was done,
        // not after one that failed, nor beside one that runs.
        let done = self.checkpoint_in_turn().and_then(|_one| self.checkpoint_locked());
        let mut later = Later::default();
        let mut state = self.state.lock();
        if let Err(error) = done {
            self.checkpoint_failed(&error);
            if let Some((_, reply)) = state.requests.take(id) {
                later.answer(reply, Err(Errno(libc::EAGAIN)));
            }
        } else if let Some(request) = state.requests.find(id) {
            state.marked_at = None;
            self.step_in(&mut state, Event::Checkpointed { id, request }, &mut later);
        }
        drop(state);
        later.run(self);
    }

    /// Everything up to the entry `up_to` is in the database file, synced, and recorded.
    pub fn make_durable(&self, up_to: EntryId) -> Result<(), StoreError> {
        let _one = self.checkpointing.lock();
        match self.checkpoint_locked() {
            // An application that is frozen with a lock stops no purge: the pages are written beside.
            Err(StoreError::Busy { .. }) => {}
            done => done?,
        }
        self.store.make_durable(up_to, PINNED_BYTES_MAX)
    }
}
