//! Read locks that programs keep between their transactions, to save FUSE requests.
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
//! If the lock is held, a recall releases nothing. It only ends the caching, so the program sends its unlock as usual.
//! A missing recall makes somebody wait, but never grants a lock wrongly.
//!
//! [`LockCaches`] has the caches of one database, and does step 1. It also uses them to tell the programs the
//! database's current transaction numbers ([`LockCaches::share_txids`]). The write lock can be cached too, which
//! [`super::cached_write_lock`] handles.
//!
//! The recalls of step 3 are methods of [`Database`], the daemon's object for one replicated database. They get the
//! [`State`] that its mutex guards, with the `gate` and the `lock_caches`. An unlock may let the gate answer waiting
//! requests. Those replies go into `deferred`, which sends them when the mutex is released.
//!
//! # Rules
//! - **Only idle locks are touched.** A cached lock stays in the daemon's table. The daemon takes it back, or moves its
//!   read mark, only while it is idle. Without this, a checkpoint overwrites pages underneath a reader.
//! - **A request recalls its own process's locks.** A lock request first recalls the cached locks of the same process.
//!   Without this, the process's exclusive lock replaces its cached one, and its next transaction reads without any
//!   lock.

use std::fs::File;
use std::sync::Arc;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Handle, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::gate::{Event, FileLocks, Gate, LifeStage};
use litefs_py_logic::locks::{CachedLock, intersection};
use litefs_py_logic::sqlite::locks::{READ0, READERS};
use litefs_py_store::{self as store, LockCache, SharedTxids, StoreError};

/// The bytes of the wal-index that SQLite locks for its read marks.
pub const READ_LOCKS: ByteRange = ByteRange { start: READ0, end: READ0 + READERS as u64 - 1 };

/// Each commit looks at all lock caches of its database, so their number is limited. Further programs send lock
/// requests.
const CACHES_MAX: usize = 256;

/// The cached lock for this byte of the wal-index, or `None` if that is not a read lock.
fn read_lock_at(cache: &LockCache, byte: u64) -> Option<CachedLock<'_>> {
    cache.read_lock(byte.checked_sub(READ0)? as usize).map(CachedLock)
}

/// Whether the cache belongs to the handle and the lock owner of this request.
fn belongs_to(cache: &LockCache, request: LockRequest) -> bool {
    (cache.handle, cache.owner) == (request.handle.0, request.owner.0)
}

/// Says which cached read locks must be recalled before the gate gets this request. The returned function maps each
/// lock owner to the bytes that are to be recalled from it, or to `None` for none.
fn read_locks_to_recall(request: LockRequest) -> impl Fn(Owner) -> Option<ByteRange> {
    let requested_read_locks =
        if request.file == LockFile::Shm { intersection(request.range, READ_LOCKS) } else { None };
    let is_exclusive = requested_read_locks.is_some() && request.kind == LockKind::Exclusive;
    // The request replaces the requester's own locks on the same bytes. Before an exclusive request, the requester loses
    // all its idle read locks, or the gate would take it for a program that is in the middle of a read.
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
    pub(super) all: Vec<LockCache>,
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
    ///
    /// `committed` is the last transaction that the log has accepted, and `visible` the last that a new reader sees.
    pub fn share_txids(&mut self, store: &store::Database, life: LifeStage) {
        if self.all.is_empty() {
            return;
        }
        let txids = match life {
            LifeStage::Serving => SharedTxids {
                committed: store.committed_position().txid,
                visible: store.position().txid,
            },
            _ => SharedTxids::default(),
        };
        if self.txids.replace(txids) != Some(txids) {
            self.all.iter().for_each(|cache| cache.set_txids(txids));
        }
    }

    /// The cache of the program that holds the WAL's write lock. It is `None` for a writer with a rollback journal, and
    /// if the daemon itself holds the lock.
    pub fn of_writer(&self, gate: &Gate) -> Option<&LockCache> {
        // The gate's `hold` describes the holder of the write lock.
        let hold = gate.hold.filter(|hold| !hold.has_journal())?;
        let owner = hold.application()?;
        self.all.iter().find(|cache| (cache.handle, cache.owner) == (hold.handle.0, owner.0))
    }

    /// Removes and returns the caches that match.
    pub fn take_matching(&mut self, matches: impl Fn(&LockCache) -> bool) -> Vec<LockCache> {
        self.all.extract_if(.., |cache| matches(cache)).collect()
    }

    /// Lets the program keep a read lock that was just granted, unless it has the database to itself.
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

    /// Lists the caches to recall from, each with the range of its read locks that is concerned.
    fn caches_to_recall(
        &self,
        bytes_of: impl Fn(Owner) -> Option<ByteRange>,
    ) -> Vec<(ByteRange, LockCache)> {
        let with_range = |cache: &LockCache| {
            let read_locks = intersection(bytes_of(Owner(cache.owner))?, READ_LOCKS)?;
            Some((read_locks, cache.clone()))
        };
        self.all.iter().filter_map(with_range).collect()
    }
}

/// Creates a lock cache for the requester. Returns the file that the program maps, or `None` if it gets no cache.
pub fn begin_lock_cache(database: &Arc<Database>, request: LockRequest) -> Option<File> {
    // A cache exists already if the kernel has repeated the request, or the program has loaded the library twice.
    database.end_lock_caches(|cache| belongs_to(cache, request));
    let state = &mut *database.state.lock();
    state.lock_caches.create(&database.storage, state.gate.locks(), request)
}

impl Database {
    /// Recalls the cached locks that could conflict with `request`: the write lock, and then the read locks.
    pub(super) fn recall_conflicting_cached_locks(
        self: &Arc<Self>,
        state: &mut State,
        request: LockRequest,
        deferred: &mut Deferred,
    ) {
        self.reconcile_cached_write_lock(state, request, deferred);
        self.recall_read_locks(state, read_locks_to_recall(request), deferred);
    }

    /// Recalls the cached read locks of all programs.
    pub(super) fn recall_all_read_locks(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        self.recall_read_locks(state, |_owner| Some(READ_LOCKS), deferred);
    }

    /// Recalls cached read locks. `bytes_of` maps each lock owner to the bytes of the wal-index to recall from it.
    pub(super) fn recall_read_locks(
        self: &Arc<Self>,
        state: &mut State,
        bytes_of: impl Fn(Owner) -> Option<ByteRange>,
        deferred: &mut Deferred,
    ) {
        for (bytes, cache) in state.lock_caches.caches_to_recall(bytes_of) {
            self.recall_from(state, &cache, bytes, deferred);
        }
    }

    /// Recalls the read locks within `bytes` from one cache, and gives the gate an unlock for each that was idle.
    fn recall_from(
        self: &Arc<Self>,
        state: &mut State,
        cache: &LockCache,
        bytes: ByteRange,
        deferred: &mut Deferred,
    ) {
        for byte in bytes.start..=bytes.end {
            let Some(lock) = read_lock_at(cache, byte) else { continue };
            let was_idle = lock.recall();
            if !was_idle {
                continue;
            }
            let range = ByteRange { start: byte, end: byte };
            let unlock =
                LockRequest::unlock(Handle(cache.handle), Owner(cache.owner), LockFile::Shm, range);
            self.step_gate(state, Event::Unlock(unlock), deferred);
            // The lock has left the gate's table, so it is marked as not cached.
            lock.clear();
        }
    }

    /// Removes the lock caches for which `ends` is true, and recalls their locks.
    pub(super) fn end_lock_caches(self: &Arc<Self>, ends: impl Fn(&LockCache) -> bool) {
        self.with_state(|state, deferred| {
            if state.lock_caches.of_writer(&state.gate).is_some_and(&ends) {
                // The program may have begun a transaction under its cached write lock, without any request. The gate
                // has to learn of that transaction before the lock is recalled.
                self.notice_next_transaction(state, deferred);
                self.recall_write_lock(state, deferred);
            }
            for cache in state.lock_caches.take_matching(ends) {
                self.recall_from(state, &cache, READ_LOCKS, deferred);
                if let Err(error) = self.store.lock_cache_files().remove(&cache) {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot remove a lock cache; the next start removes it"
                    );
                }
            }
        });
    }
}
