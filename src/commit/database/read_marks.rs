//! Sets a read mark of the wal-index in advance, after a commit.
//!
//! A reader in WAL mode needs a read mark at the end of the WAL. If it finds one, it saves the two lock requests with
//! which it would set one, and each of those is a round trip to the daemon.
//!
//! A mark must not move beneath a reader. The caller holds the database's mutex, so the daemon grants no lock meanwhile.
//! A program could still reuse an idle lock from its [lock cache](super::lock_caches), so those locks are *suspended*
//! (blocked) during the move.

use std::cell::RefCell;

use super::lifecycle::Database;
use super::lock_caches::LockCaches;
use super::state::State;
use super::storage::Storage;
use crate::file_api::Owner;
use litefs_py_logic::gate::{FileLocks, LockOwner};
use litefs_py_logic::locks::CachedLock;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::JournalMode;

impl Database {
    /// Moves a free read mark to `tip`, the end of a local commit, if its writer may be caching the write lock. The mark
    /// is normally moved at the writer's unlock, but such a writer sends no unlock before its next transaction.
    pub(super) fn preset_read_mark_if_lock_is_cached(&self, state: &State, tip: WalTip) {
        let may_be_caching = state.lock_caches.is_recall_scheduled;
        if may_be_caching {
            state.lock_caches.preset_read_mark(&self.storage, state.gate.locks(), Some(tip.frame));
        }
    }
}

impl LockCaches {
    /// Moves a free read mark to the last frame that the wal-index has.
    pub fn preset_read_mark_at_wal_end(&self, storage: &Storage, locks: &FileLocks) {
        self.preset_read_mark(storage, locks, None);
    }

    /// Moves a free read mark, if there is one. `next_end` is the last frame of a commit that is not in the wal-index
    /// yet, if the mark is meant for that commit.
    fn preset_read_mark(&self, storage: &Storage, locks: &FileLocks, next_end: Option<u32>) {
        if storage.mode() != JournalMode::Wal {
            return;
        }
        let suspended = RefCell::new(Vec::new());
        // A mark is free if each of its holders has it only as an idle cached lock.
        let suspend_if_free = |mark| {
            locks.holders_of_read_mark(mark).all(|holder| {
                let Some(lock) = self.suspend_idle_lock(holder, mark) else { return false };
                suspended.borrow_mut().push(lock);
                true
            })
        };
        if let Err(error) = storage.store().wal().preset_read_mark(next_end, suspend_if_free) {
            tracing::debug!(database = %storage.name(), %error, "no read mark was set");
        }
        suspended.take().into_iter().for_each(CachedLock::resume);
    }

    /// Suspends and returns the lock of `holder` on this read mark, if that lock is cached and idle.
    fn suspend_idle_lock(&self, holder: LockOwner, mark: usize) -> Option<CachedLock<'_>> {
        for cache in self.all.iter().filter(|cache| holder == LockOwner::App(Owner(cache.owner))) {
            if let Some(lock) = cache.read_lock(mark).map(CachedLock)
                && lock.suspend()
            {
                return Some(lock);
            }
        }
        None
    }
}
