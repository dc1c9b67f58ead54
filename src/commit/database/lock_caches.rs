//! Locks that programs keep between their transactions, to save FUSE requests.
//!
//! Each lock and unlock is a round trip to the daemon. A program that has loaded this project's native library avoids
//! most of them with a *lock cache*, a small file that the program and the daemon both map:
//!
//! 1. The daemon grants a lock of the wal-index as usual, and marks it as held in the cache ([`CachedLock::grant`]).
//! 2. At the end of the transaction, the library sends no unlock, and only marks the lock as *idle*. Its next
//!    transaction marks the lock as held again.
//! 3. The *gate*, the state machine with the database's lock tables, regards the lock as held all that time. So before
//!    a conflicting request goes to the gate, the daemon *recalls* the idle lock: it takes the lock with one atomic
//!    operation, and gives the gate the unlock that the program left out.
//!
//! A missing recall makes somebody wait, but never grants a lock wrongly.
//!
//! [`LockCaches`] has the caches of one database and handles read locks. The methods of [`Database`] below handle the
//! write lock, which a program may keep so that its next commit is a single request. `gate.hold` describes the holder
//! of that lock.
//!
//! # Rules
//! - **Only idle locks are touched.** A cached lock stays in the daemon's table. The daemon takes it back, or moves its
//!   read mark, only while it is idle. Without this, a checkpoint overwrites pages underneath a reader.
//! - **A request recalls its own process's locks.** A lock request first recalls the cached locks of the same process.
//!   Without this, the process's exclusive lock replaces its cached one, and its next transaction reads without any
//!   lock.
//! - **The write lock is kept only briefly.** The library keeps it only after a commit, and for at most 10 ms. It does
//!   so only in the directory of an application that runs on this node, where no other node can be waiting to write.
//!   The lock is also recalled when another program asks for it, so nothing else in the daemon has to know of it. The
//!   gate sees no unlock between two such transactions, and is told when the next one begins. Without this, the second
//!   transaction is taken for a part of the first.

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
use litefs_py_logic::gate::{Event, FileLocks, Gate, Hold, LifeStage, LockOwner};
use litefs_py_logic::locks::{CachedLock, intersection};
use litefs_py_logic::sqlite::WalTip;
use litefs_py_logic::sqlite::locks::{CKPT, READ0, READERS, WRITE};
use litefs_py_store::{self as store, JournalMode, LockCache, SharedTxids, StoreError};

/// The bytes of the wal-index that SQLite locks for its read marks.
pub const READ_LOCKS: ByteRange = ByteRange { start: READ0, end: READ0 + READERS as u64 - 1 };

/// Each commit looks at all lock caches of its database, so their number is limited. Further programs send lock
/// requests.
const CACHES_MAX: usize = 256;

/// The cached lock for this byte of the wal-index, or `None` if that is not a read lock.
pub fn read_lock_at(cache: &LockCache, byte: u64) -> Option<CachedLock<'_>> {
    cache.read_lock(byte.checked_sub(READ0)? as usize).map(CachedLock)
}

/// Whether the cache belongs to the handle and the lock owner of this request.
pub fn belongs_to(cache: &LockCache, request: LockRequest) -> bool {
    (cache.handle, cache.owner) == (request.handle.0, request.owner.0)
}

/// Says which cached read locks must be recalled before the gate gets this request. The returned function maps each
/// lock owner to the bytes that are to be recalled from it, or to `None` for none.
pub fn affected_by(request: LockRequest) -> impl Fn(Owner) -> Option<ByteRange> {
    let requested_read_locks =
        if request.file == LockFile::Shm { intersection(request.range, READ_LOCKS) } else { None };
    let is_exclusive = requested_read_locks.is_some() && request.kind == LockKind::Exclusive;
    // The request replaces the requester's own locks on the same bytes. Before an exclusive request, the requester
    // loses all its idle read locks, because the gate infers from a program's read locks what the program is about to
    // do.
    let from_requester = if is_exclusive || request.is_for_whole_database() {
        Some(READ_LOCKS)
    } else {
        requested_read_locks
    };
    // The read locks of other owners conflict only with an exclusive request.
    let from_others = if is_exclusive { requested_read_locks } else { None };
    move |owner| if owner == request.owner { from_requester } else { from_others }
}

/// The lock caches of one database, one for each handle and owner.
#[derive(Default)]
pub struct LockCaches {
    all: Vec<LockCache>,
    /// The transaction numbers that all caches contain at present. `None` means that they have to be written again.
    txids: Option<SharedTxids>,
    /// A timer is going to recall the write lock. A program can have that lock cached only while this is true.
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
    pub fn share_txids(&mut self, store: &store::Database, life: LifeStage) {
        if self.all.is_empty() {
            return;
        }
        let txids = match life {
            LifeStage::Serving => {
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
            && let Some(cache) = self.all.iter().find(|cache| belongs_to(cache, request))
            && !locks.is_exclusive_user(request.owner)
            && let Some(lock) = read_lock_at(cache, request.range.start)
        {
            lock.grant();
        }
    }

    /// Lists the caches to recall from, each with the range of its read locks that is concerned. `bytes_of` maps an
    /// owner to such a range, as the result of [`affected_by`] does.
    pub fn select(
        &self,
        bytes_of: impl Fn(Owner) -> Option<ByteRange>,
    ) -> Vec<(ByteRange, LockCache)> {
        let with_range = |cache: &LockCache| {
            let read_locks = intersection(bytes_of(Owner(cache.owner))?, READ_LOCKS)?;
            Some((read_locks, cache.clone()))
        };
        self.all.iter().filter_map(with_range).collect()
    }

    /// Moves an unused read mark of the wal-index to the end of the WAL. The next reader then finds a mark that fits,
    /// and saves the two lock requests with which it would set one. `next_end` is the last frame of a commit that is
    /// not in the wal-index yet, if the mark is meant for that commit.
    ///
    /// A mark must not move beneath a reader. The caller holds the database's mutex, so the daemon grants no lock
    /// meanwhile. A program could still reuse an idle cached lock, so those are *suspended* (blocked) until the end.
    pub fn offer_read_mark(&self, storage: &Storage, locks: &FileLocks, next_end: Option<u32>) {
        if storage.mode() != JournalMode::Wal {
            return;
        }
        let suspended = RefCell::new(Vec::new());
        // A mark is free if each of its holders has it only as an idle cached lock. The test suspends those locks.
        let suspend_if_free = |mark| {
            locks.holders_of_read_mark(mark).all(|holder| {
                let holders_caches =
                    self.all.iter().filter(|cache| holder == LockOwner::App(Owner(cache.owner)));
                for cache in holders_caches {
                    // `suspend` fails unless the lock is idle.
                    if let Some(lock) = cache.read_lock(mark).map(CachedLock)
                        && lock.suspend()
                    {
                        suspended.borrow_mut().push(lock);
                        return true;
                    }
                }
                false
            })
        };
        if let Err(error) = storage.store().wal().preset_read_mark(next_end, suspend_if_free) {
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
    /// Lets the program cache the write lock that it is about to get, if only this node may write in its directory.
    pub(super) fn allow_caching_write_lock(&self, state: &mut State) {
        let Some(cache) = state.lock_caches.of_writer(&state.gate) else { return };
        // This transaction has begun with a lock request, so the flag for one that began without a request is cleared.
        cache.clear_writes_again();
        // A program with `locking_mode=EXCLUSIVE` keeps its locks by itself, and needs no cache.
        let shares_wal = state.gate.hold.is_some_and(|hold| !state.gate.writes_alone(&hold));
        // `own_epoch` is `Some` if the database is in the directory of an application that runs on this node.
        if shares_wal && self.shared.own_epoch(self.name.as_str().as_bytes()).is_some() {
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
            self.after(KEEP_TIME, |database| {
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
        if state.lock_caches.is_recall_scheduled {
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

    /// Begins to track a new transaction, if the writer has reused its cached write lock. The library then sets the
    /// flag `writes_again` in the cache, in place of a lock request. Call this before the writer's writes and lock
    /// requests are handled, because the first of either may already belong to the new transaction.
    pub(super) fn notice_next_transaction(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let cache = state.lock_caches.of_writer(&state.gate).filter(|cache| cache.writes_again());
        let Some(cache) = cache.cloned() else { return };
        if state.gate.hold.as_ref().is_some_and(Hold::has_committed) {
            self.step_locked(state, Event::WritesAgain, deferred);
            // A writer that caches its lock uses the shared wal-index.
            let has_own_index = false;
            state.transaction =
                OpenTransaction::begin(&self.storage, LockFile::Shm, has_own_index).ok();
            state.record_for_restart(&self.storage);
        }
        // This clears `writes_again`.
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
        self.step_locked(state, Event::Unlock(unlock), deferred);
        lock.clear();
    }
}
