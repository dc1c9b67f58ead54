//! Lets a program keep the WAL's write lock between transactions, so that its next commit is a single FUSE request.
//!
//! The program's native library and the daemon share a small mapped file, the *lock cache* ([`super::lock_caches`]). The
//! *gate*, the state machine with the database's locks, regards the lock as held all the time:
//!
//! 1. The daemon grants the lock, and marks it as cacheable ([`Database::allow_caching_write_lock`]).
//! 2. After a commit, the library sends no unlock, and only marks the lock as *idle*.
//! 3. For its next transaction, the library sends no lock request, and only sets the flag `writes_again`.
//! 4. The daemon finds that flag, and tells the gate ([`Database::notice_next_transaction`]). Otherwise the second
//!    transaction would be taken for a part of the first.
//! 5. After [`KEEP_TIME`], or when another program asks for the lock, the daemon takes it back
//!    ([`Database::recall_write_lock`]). So nothing else in the daemon has to know that it was cached.
//!
//! This is allowed only in the directory of an application that runs on this node, where no other node can be waiting to
//! write.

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
use litefs_py_logic::sqlite::WalTip;
use litefs_py_logic::sqlite::locks::{CKPT, WRITE};

/// How long a program may keep the write lock cached.
const KEEP_TIME: Duration = Duration::from_millis(10);

/// The byte of the wal-index that is SQLite's write lock.
const WRITE_LOCK: ByteRange = ByteRange { start: WRITE, end: WRITE };

impl Database {
    /// Lets the program cache the write lock that it is about to get, if only this node may write in its directory.
    pub(super) fn allow_caching_write_lock(&self, state: &mut State) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate) else { return };
        // This transaction has begun with a lock request, so a flag from step 3 is outdated.
        cache.clear_writes_again();
        // A program with `locking_mode=EXCLUSIVE` keeps its locks by itself, and needs no cache.
        let shares_wal = state.gate.hold.is_some_and(|hold| !state.gate.writes_alone(&hold));
        // `own_epoch` is `Some` if the database is in the directory of an application that runs on this node.
        if shares_wal && self.shared.sole_writer_epoch(self.name.as_str().as_bytes()).is_some() {
            if let Some(word) = cache.write_lock() {
                CachedLock(word).grant();
            }
            self.recall_write_lock_soon(state);
        }
    }

    /// Schedules the recall of the write lock after [`KEEP_TIME`], unless one is scheduled.
    pub(super) fn recall_write_lock_soon(&self, state: &mut State) {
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

    /// Moves a read mark to `tip`, the end of a commit, if the writer may be caching the write lock. The mark is
    /// normally moved at the writer's unlock, but such a writer sends no unlock before its next transaction.
    pub(super) fn offer_next_read_mark(&self, state: &State, tip: WalTip) {
        let may_be_caching = state.lock_caches.is_recall_scheduled;
        if may_be_caching {
            state.lock_caches.offer_read_mark(&self.storage, state.gate.locks(), Some(tip.frame));
        }
    }

    /// Prepares the gate for `request`, if the write lock is cached. The gate learns of a transaction that has begun
    /// without a lock request, and the write lock is recalled if `request` can conflict with it.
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

    /// Begins to track a new transaction, if the writer has reused its cached write lock. Call this before the writer's
    /// writes and lock requests are handled, because the first of either may already belong to the new transaction.
    pub(super) fn notice_next_transaction(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let cache =
            state.lock_caches.of_writer(&state.gate).filter(|cache| cache.has_retaken_write_lock());
        let Some(cache) = cache.cloned() else { return };
        if state.gate.hold.as_ref().is_some_and(Hold::was_told_success) {
            self.step_gate(state, Event::WritesAgain, deferred);
            // A writer that caches its lock uses the shared wal-index.
            let has_private_index = false;
            state.transaction =
                OpenTransaction::begin(&self.storage, LockFile::Shm, has_private_index).ok();
            state.record_for_restart(&self.storage);
        }
        cache.clear_writes_again();
    }

    /// Releases the cached write lock if it is idle. If the program is using the lock, the recall makes its library
    /// send the next unlock to the daemon.
    pub(super) fn recall_write_lock(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate).cloned() else { return };
        let Some(lock) = cache.write_lock().map(CachedLock) else { return };
        let was_idle = lock.recall();
        if !was_idle {
            return;
        }
        let (handle, owner) = (Handle(cache.handle), Owner(cache.owner));
        let unlock = LockRequest::unlock(handle, owner, LockFile::Shm, WRITE_LOCK);
        self.step_gate(state, Event::Unlock(unlock), deferred);
        lock.clear();
    }
}
