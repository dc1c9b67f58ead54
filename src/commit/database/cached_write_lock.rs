//! Lets a program keep the WAL's write lock between transactions, so that its next commit is a single FUSE request.
//!
//! The program has loaded this project's native library, which shares a small mapped file with the daemon: the *lock
//! cache* ([`super::lock_caches`]). It has the lock's state, and the flag `writes_again`. The steps are:
//!
//! | Step | Who | What happens | State afterwards |
//! |---|---|---|---|
//! | 1 | Daemon | It grants the lock as usual ([`Database::allow_caching_write_lock`]). | Held |
//! | 2 | Library | After a commit, it sends no unlock. | Idle |
//! | 3 | Library | For its next transaction, it sends no lock request, and sets `writes_again`. | Held |
//! | 4 | Daemon | It finds the flag, and clears it ([`Database::notice_next_transaction`]). | Held |
//! | 5 | Daemon | It *recalls* the lock ([`Database::recall_write_lock`]). | Not cached |
//!
//! Step 5 comes after [`KEEP_TIME`], or when a lock request needs it. So nothing else in the daemon has to know that
//! the lock was cached.
//!
//! [`Database`] is the daemon's side of one SQLite database. Its mutex guards a [`State`], with these parts:
//!
//! - `gate` is the state machine with the database's locks, and `step_gate` gives it an [`Event`]. Its `hold` describes
//!   the holder of the write lock. Until step 5, the gate regards even an idle lock as held.
//! - `lock_caches` has the caches of all programs. `of_writer` finds that of the program with the WAL's write lock.
//! - `transaction` tracks the writer's present transaction.
//!
//! Replies to programs collect in `deferred`, which sends them after the mutex is released.
//!
//! Caching is allowed only if this node is the *sole writer*: it runs the application to which the database belongs, so
//! no other node can be waiting to write.

use std::sync::Arc;
use std::time::Duration;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use crate::file_api::{Handle, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile};
use litefs_py_logic::gate::{Event, Hold};
use litefs_py_logic::locks::{CachedLock, intersection};
use litefs_py_logic::sqlite::locks::{CKPT, WRITE};

/// How long a program may keep the write lock cached.
const KEEP_TIME: Duration = Duration::from_millis(10);

/// The byte of the wal-index that is SQLite's write lock.
const WRITE_LOCK: ByteRange = ByteRange { start: WRITE, end: WRITE };

impl Database {
    /// Step 1: lets the program cache the write lock that it is about to get, if this node is the sole writer.
    pub(super) fn allow_caching_write_lock(&self, state: &mut State) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate) else { return };
        // This transaction has begun with a lock request, so a flag from an earlier step 3 is outdated.
        cache.clear_writes_again();
        // A program with `locking_mode=EXCLUSIVE` keeps its locks by itself, and needs no cache.
        let is_normal_locking_mode =
            state.gate.hold.is_some_and(|hold| !state.gate.writes_alone(&hold));
        if is_normal_locking_mode && self.is_node_sole_writer() {
            if let Some(lock) = cache.write_lock().map(CachedLock) {
                lock.grant();
            }
            self.schedule_write_lock_recall(state);
        }
    }

    fn is_node_sole_writer(&self) -> bool {
        self.shared.sole_writer_epoch(self.name.as_str().as_bytes()).is_some()
    }

    /// Schedules step 5 after [`KEEP_TIME`], unless it is scheduled already.
    pub(super) fn schedule_write_lock_recall(&self, state: &mut State) {
        if !state.lock_caches.is_recall_scheduled {
            state.lock_caches.is_recall_scheduled = true;
            self.run_after(KEEP_TIME, |database| {
                database.with_state(|state, deferred| {
                    state.lock_caches.is_recall_scheduled = false;
                    database.recall_write_lock(state, deferred);
                });
            });
        }
    }

    /// Runs before the gate gets a lock request of any program. It takes step 4, and also step 5 if the request is for
    /// the whole database, the write lock or the checkpoint lock.
    pub(super) fn reconcile_cached_write_lock(
        self: &Arc<Self>,
        state: &mut State,
        request: LockRequest,
        deferred: &mut Deferred,
    ) {
        self.notice_next_transaction(state, deferred);
        let touches_write_or_checkpoint_lock = request.file == LockFile::Shm
            && intersection(request.range, ByteRange { start: WRITE, end: CKPT }).is_some();
        if request.is_for_whole_database() || touches_write_or_checkpoint_lock {
            self.recall_write_lock(state, deferred);
        }
    }

    /// Step 4: begins to track a new transaction if the flag `writes_again` is set. No lock request has announced that
    /// transaction, so its writes would otherwise count as part of the previous one.
    ///
    /// Call this before a write or a lock request is handled, because either may be the new transaction's first.
    pub(super) fn notice_next_transaction(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate) else { return };
        let writes_again = cache.has_retaken_write_lock();
        if !writes_again {
            return;
        }
        let cache = cache.clone();
        // If the tracked transaction has not committed yet, it goes on, and is not replaced.
        let has_committed = state.gate.hold.as_ref().is_some_and(Hold::was_told_success);
        if has_committed {
            self.step_gate(state, Event::WritesAgain, deferred);
            // A writer that caches its lock uses the shared wal-index.
            let has_private_index = false;
            // An error is logged, and leaves no open transaction, so the program's writes fail.
            state.transaction =
                OpenTransaction::begin(&self.storage, LockFile::Shm, has_private_index).ok();
            // If the daemon restarts, its successor has to know the present locks.
            state.record_for_restart(&self.storage);
        }
        cache.clear_writes_again();
    }

    /// Step 5: releases the cached write lock if it is idle. If it is held, it only ceases to be cached, so that the
    /// library sends its next unlock to the daemon.
    pub(super) fn recall_write_lock(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate).cloned() else { return };
        let Some(lock) = cache.write_lock().map(CachedLock) else { return };
        let was_idle = lock.recall();
        if !was_idle {
            return;
        }
        // The gate gets the unlock that the library has left out, and then the lock is marked as not cached.
        let (handle, owner) = (Handle(cache.handle), Owner(cache.owner));
        let unlock = LockRequest::unlock(handle, owner, LockFile::Shm, WRITE_LOCK);
        self.step_gate(state, Event::Unlock(unlock), deferred);
        lock.clear();
    }
}
