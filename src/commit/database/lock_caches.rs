//! Read locks that programs with the native library keep between their transactions ([`CachedLock`]).
//!
//! The gate regards such a lock as held. Before the gate gets a request that an idle lock would block, the lock is
//! recalled, and the gate gets the unlock that the program left out. A missing recall makes somebody wait, but never
//! grants a lock wrongly.

use std::cell::RefCell;
use std::fs::File;

use super::storage::Storage;
use crate::file_api::{LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::gate::{FileLocks, Gate, Life, LockOwner};
use litefs_py_logic::locks::{CachedLock, common};
use litefs_py_logic::sqlite::locks::{READ0, READERS};
use litefs_py_store::{self as store, JournalMode, LockCache, SharedTxids, StoreError};

pub const READ_LOCKS: ByteRange = ByteRange { start: READ0, end: READ0 + READERS as u64 - 1 };

/// Each commit looks at all lock caches of its database, so their number is limited. Further programs send lock
/// requests.
const CACHES_MAX: usize = 256;

pub fn lock_of(cache: &LockCache, byte: u64) -> Option<CachedLock<'_>> {
    cache.word(byte.checked_sub(READ0)? as usize).map(CachedLock)
}

pub fn is_of(cache: &LockCache, request: LockRequest) -> bool {
    (cache.handle, cache.owner) == (request.handle.0, request.owner.0)
}

/// Says for each owner which cached locks must be recalled, so that the gate can answer this request correctly.
/// Rule 39: that includes the requester's own locks, which the request may replace.
pub fn affected_by(request: LockRequest) -> impl Fn(Owner) -> Option<ByteRange> {
    let bytes = common(request.range, READ_LOCKS).filter(|_| request.file == LockFile::Shm);
    let is_exclusive = bytes.is_some() && request.kind == LockKind::Exclusive;
    // The gate infers from a program's read locks what the program is about to do.
    let own =
        if is_exclusive || request.is_for_whole_database() { Some(READ_LOCKS) } else { bytes };
    let others = bytes.filter(|_| is_exclusive);
    move |owner| if owner == request.owner { own } else { others }
}

/// The lock caches of one database, one for each handle and owner.
#[derive(Default)]
pub struct LockCaches {
    all: Vec<LockCache>,
    /// What all of them say, if that is known.
    txids: Option<SharedTxids>,
    /// A timer is going to recall the write lock, which is the only time in which that can be cached.
    pub is_recall_scheduled: bool,
}

impl LockCaches {
    /// Opens the caches that the previous daemon left.
    pub fn inherit(store: &store::Database) -> Result<Self, StoreError> {
        store.lock_cache_files().inherited().map(|all| Self { all, ..Self::default() })
    }

    /// Returns the file that the program maps, or `None` if the program gets no cache.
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

    /// Tells the programs how far the database has come, so that they need not read its position from the mount. Call it before
    /// a COMMIT is answered.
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

    /// The caches for whose owner `bytes` names read locks, each with those locks.
    pub fn select(
        &self,
        bytes: impl Fn(Owner) -> Option<ByteRange>,
    ) -> Vec<(ByteRange, LockCache)> {
        let wanted = |cache: &LockCache| {
            Some((common(bytes(Owner(cache.owner))?, READ_LOCKS)?, cache.clone()))
        };
        self.all.iter().filter_map(wanted).collect()
    }

    /// Sets a read mark, which saves the next reader two lock requests. The caller holds the database's mutex, so no
    /// lock is granted meanwhile, and idle cached locks are suspended. Otherwise a mark could move beneath a reader
    /// (Rule 38).
    pub fn offer_read_mark(&self, storage: &Storage, locks: &FileLocks, next_end: Option<u32>) {
        if storage.mode() != JournalMode::Wal {
            return;
        }
        let suspended = RefCell::new(Vec::new());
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
