//! The write lock that the native library keeps after a commit, so that the program's next commit is a single request.
//!
//! Rule 209: the gate sees one hold with several transactions. Only the sole writer of a directory may keep the lock, because
//! no other node waits for it there. It is recalled when another program asks for it, and in any case after [`KEEP_TIME`]. So
//! nothing else in the daemon has to know of it.

use std::sync::Arc;
use std::time::Duration;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use crate::file_api::{Handle, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile};
use litefs_py_logic::gate::{Event, Hold};
use litefs_py_logic::locks::{CachedLock, common};
use litefs_py_logic::sqlite::WalTip;
use litefs_py_logic::sqlite::locks::{CKPT, WRITE};

/// How long a program may keep the write lock cached.
const KEEP_TIME: Duration = Duration::from_millis(10);

/// The byte of the wal-index that is SQLite's write lock.
const WRITE_LOCK: ByteRange = ByteRange { start: WRITE, end: WRITE };

impl Database {
    /// Lets the program keep the write lock that it is about to get, if only this node may write in its directory.
    pub(super) fn offer_write_lock(&self, state: &mut State) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate) else { return };
        cache.note_new_hold();
        let shares_wal = state.gate.hold.is_some_and(|hold| !state.gate.writes_alone(&hold));
        if shares_wal && self.shared.own_epoch(self.name.as_str().as_bytes()).is_some() {
            if let Some(word) = cache.write_lock() {
                CachedLock(word).grant();
            }
            self.recall_write_lock_soon(state);
        }
    }

    /// Schedules the recall of the write lock after [`KEEP_TIME`], unless one is scheduled.
    pub(super) fn recall_write_lock_soon(&self, state: &mut State) {
        if !std::mem::replace(&mut state.lock_caches.is_recall_scheduled, true) {
            self.after(KEEP_TIME, |database| {
                database.with_state(|state, deferred| {
                    state.lock_caches.is_recall_scheduled = false;
                    database.recall_write_lock(state, deferred);
                });
            });
        }
    }

    /// Sets the read mark for the writer's next transaction, because no unlock may come before that.
    pub(super) fn offer_next_read_mark(&self, state: &State, tip: WalTip) {
        if state.lock_caches.is_recall_scheduled {
            state.lock_caches.offer_read_mark(&self.storage, state.gate.locks(), Some(tip.frame));
        }
    }

    /// Tells the gate of the lock and unlock calls that the writer's library has left out, as far as this request
    /// depends on them.
    pub(super) fn update_hold_for(
        self: &Arc<Self>,
        state: &mut State,
        request: LockRequest,
        deferred: &mut Deferred,
    ) {
        self.notice_next_transaction(state, deferred);
        let bytes = common(request.range, ByteRange { start: WRITE, end: CKPT });
        if request.is_for_whole_database() || (request.file == LockFile::Shm && bytes.is_some()) {
            self.recall_write_lock(state, deferred);
        }
    }

    /// Begins a new transaction, if the writer has taken the write lock from its cache since the last one. That has to
    /// precede its first write, and the locks with which it restarts the WAL.
    pub(super) fn notice_next_transaction(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let cache = state.lock_caches.of_writer(&state.gate).filter(|cache| cache.writes_again());
        let Some(cache) = cache.cloned() else { return };
        if state.gate.hold.as_ref().is_some_and(Hold::has_committed) {
            self.step_in(state, Event::WritesAgain, deferred);
            let has_own_index = false;
            state.transaction =
                OpenTransaction::begin(&self.storage, LockFile::Shm, has_own_index).ok();
            state.record_for_restart(&self.storage);
        }
        cache.note_new_hold();
    }

    /// Releases the cached write lock if it is idle. Otherwise the library sends its next unlock to the daemon.
    pub(super) fn recall_write_lock(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate).cloned() else { return };
        let Some(lock) = cache.write_lock().map(CachedLock).filter(|lock| lock.recall()) else {
            return;
        };
        let (handle, owner) = (Handle(cache.handle), Owner(cache.owner));
        let unlock = LockRequest::unlock(handle, owner, LockFile::Shm, WRITE_LOCK);
        self.step_in(state, Event::Unlock(unlock), deferred);
        lock.clear();
    }
}
