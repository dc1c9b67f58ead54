//! Locks that programs keep between their transactions, to save FUSE requests.
//!
//! A program that has loaded this project's native library does not release a granted lock of the wal-index. It marks
//! the lock as *idle* in its *lock cache*, a small file that it and the daemon both map, and reuses it for its next
//! transaction. The daemon can *recall* an idle lock with one atomic operation ([`CachedLock`]).
//!
//! The *gate*, the state machine with the database's lock tables, regards a cached lock as held. Before it gets a
//! request that an idle lock would block, the lock is recalled, and the gate gets the unlock that the program left out.
//! A missing recall makes somebody wait, but never grants a lock wrongly.
//!
//! [`LockCaches`] has the caches of one database and handles read locks. The methods of [`Database`] below handle the
//! write lock, which a program may keep so that its next commit is a single request.
//!
//! # Rules
//! - **Only idle locks are touched.** A cached lock stays in the daemon's table. The daemon takes it back, or moves its
//!   read mark, only while it is idle. Without this, a checkpoint overwrites pages underneath a reader.
//! - **A request recalls its own process's locks.** A lock request first recalls the cached locks of the same process.
//!   Without this, the process's exclusive lock replaces its cached one, and its next transaction reads without any
//!   lock.
//! - **The write lock is kept only briefly.** The library keeps it only after a commit, for at most 10 ms, and only in
//!   a directory in which no other node may write, because no other node waits for it there. It is also recalled when
//!   another program asks for it, so nothing else in the daemon has to know of it. The gate sees one *hold* of the lock
//!   with several transactions, and is told when the next one begins. Without this, the second transaction of a hold is
//!   taken for a part of the first.

use std::cell::RefCell;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use super::lifecycle::Database;
use super::monitor::Deferred;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Handle, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::gate::{Event, FileLocks, Gate, Hold, Life, LockOwner};
use litefs_py_logic::locks::{CachedLock, common};
use litefs_py_logic::sqlite::WalTip;
use litefs_py_logic::sqlite::locks::{CKPT, READ0, READERS, WRITE};
use litefs_py_store::{self as store, JournalMode, LockCache, SharedTxids, StoreError};

/// The bytes of the wal-index that SQLite locks for its read marks.
pub const READ_LOCKS: ByteRange = ByteRange { start: READ0, end: READ0 + READERS as u64 - 1 };

/// Each commit looks at all lock caches of its database, so their number is limited. Further programs send lock
/// requests.
const CACHES_MAX: usize = 256;

/// The cached lock for this byte of the wal-index, or `None` if that is not a read lock.
pub fn lock_of(cache: &LockCache, byte: u64) -> Option<CachedLock<'_>> {
    cache.word(byte.checked_sub(READ0)? as usize).map(CachedLock)
}

/// Whether the cache belongs to the handle and the lock owner of this request.
pub fn is_of(cache: &LockCache, request: LockRequest) -> bool {
    (cache.handle, cache.owner) == (request.handle.0, request.owner.0)
}

/// Returns a function that says for each owner which cached locks must be recalled, so that the gate can answer this
/// request correctly. That includes the requester's own locks, which the request may replace.
pub fn affected_by(request: LockRequest) -> impl Fn(Owner) -> Option<ByteRange> {
    let bytes =
        if request.file == LockFile::Shm { common(request.range, READ_LOCKS) } else { None };
    let is_exclusive = bytes.is_some() && request.kind == LockKind::Exclusive;
    // The gate infers from a program's read locks what the program is about to do.
    let own =
        if is_exclusive || request.is_for_whole_database() { Some(READ_LOCKS) } else { bytes };
    let others = if is_exclusive { bytes } else { None };
    move |owner| if owner == request.owner { own } else { others }
}

/// The lock caches of one database, one for each handle and owner.
#[derive(Default)]
pub struct LockCaches {
    all: Vec<LockCache>,
    /// The transaction numbers that all caches contain at present. `None` means that they have to be written again.
    txids: Option<SharedTxids>,
    /// A timer is going to recall the write lock, which is the only time in which that can be cached.
    pub is_recall_scheduled: bool,
}

impl LockCaches {
    /// Opens the caches that the previous daemon left.
    pub fn inherit(store: &store::Database) -> Result<Self, StoreError> {
        store.lock_cache_files().inherited().map(|all| Self { all, ..Self::default() })
    }

    /// Creates a cache for the requester. Returns the file that the program maps, or `None` if it gets no cache.
    pub fn create(
        &mut self,
        storage: &Storage,
        locks: &FileLocks,
        request: LockRequest,
    ) -> Option<File> {
        if self.all.len() >= CACHES_MAX || !locks.has_index_open(request.owner) {
            return None;
        }
        let created = storage.store().lock_cache_files().create(request.handle.0, request.owner.0);
        let failed = |error: &_| tracing::debug!(database = %storage.name(), %error, "a program reads without a lock cache");
        let (cache, file) = created.inspect_err(failed).ok()?;
        self.all.push(cache);
        self.txids = None;
        Some(file)
    }

    /// Writes the database's transaction numbers into all caches, so that programs need not read them from the mount.
    /// Call it before a COMMIT is answered.
    pub fn share_txids(&mut self, store: &store::Database, life: Life) {
        if self.all.is_empty() {
            return;
        }
        let txids = match life {
            Life::Serving => {
                SharedTxids { committed: store.head().txid, visible: store.position().txid }
            }
            _ => SharedTxids::default(),
        };
        if self.txids.replace(txids) != Some(txids) {
            self.all.iter().for_each(|cache| cache.set_txids(txids));
        }
    }

    /// The cache of the application that holds the write lock of the WAL.
    pub fn of_writer(&self, gate: &Gate) -> Option<&LockCache> {
        let hold = gate.hold.filter(|hold| !hold.has_journal())?;
        let owner = hold.application()?;
        self.all.iter().find(|cache| (cache.handle, cache.owner) == (hold.handle.0, owner.0))
    }

    /// Removes and returns the caches that match.
    pub fn take_matching(&mut self, matches: impl Fn(&LockCache) -> bool) -> Vec<LockCache> {
        self.all.extract_if(.., |cache| matches(cache)).collect()
    }

    /// Lets the program keep a read lock that was just granted.
    pub fn note_granted(&self, locks: &FileLocks, request: LockRequest) {
        let is_read_lock = request.file == LockFile::Shm
            && request.kind == LockKind::Shared
            && request.range.start == request.range.end;
        if is_read_lock
            && let Some(cache) = self.all.iter().find(|cache| is_of(cache, request))
            && !locks.is_exclusive_user(request.owner)
            && let Some(lock) = lock_of(cache, request.range.start)
        {
            lock.grant();
        }
    }

    /// Returns each cache for whose owner `bytes` names read locks, together with the range of those locks.
    pub fn select(
        &self,
        bytes: impl Fn(Owner) -> Option<ByteRange>,
    ) -> Vec<(ByteRange, LockCache)> {
        let wanted = |cache: &LockCache| {
            Some((common(bytes(Owner(cache.owner))?, READ_LOCKS)?, cache.clone()))
        };
        self.all.iter().filter_map(wanted).collect()
    }

    /// Sets a read mark of the wal-index in advance, which saves the next reader two lock requests. `next_end` is the
    /// last frame of a commit that is not in the wal-index yet.
    ///
    /// The caller holds the database's mutex, so no lock is granted meanwhile, and idle cached locks are suspended.
    /// Otherwise a mark could move beneath a reader.
    pub fn offer_read_mark(&self, storage: &Storage, locks: &FileLocks, next_end: Option<u32>) {
        if storage.mode() != JournalMode::Wal {
            return;
        }
        let suspended = RefCell::new(Vec::new());
        // A mark is free if each holder has only an idle cached lock on it, which stays suspended until the end.
        let is_free = |mark| {
            locks.holders_of_read_mark(mark).all(|holder| {
                let own =
                    self.all.iter().filter(|cache| holder == LockOwner::App(Owner(cache.owner)));
                let idle = own
                    .filter_map(|cache| cache.word(mark).map(CachedLock))
                    .find(|lock| lock.suspend());
                suspended.borrow_mut().extend(idle);
                idle.is_some()
            })
        };
        if let Err(error) = storage.store().wal().offer_read_mark(next_end, is_free) {
            tracing::debug!(database = %storage.name(), %error, "no read mark was set");
        }
        suspended.take().into_iter().for_each(CachedLock::resume);
    }
}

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
            self.step_locked(state, Event::WritesAgain, deferred);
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
        self.step_locked(state, Event::Unlock(unlock), deferred);
        lock.clear();
    }
}
