//! Read locks that stay with programs that use the native library ([`CachedLock`]).
//!
//! To the gate such a lock is held. So before anybody asks it for something that an idle lock would hinder, the lock is
//! recalled here, and the gate gets the unlock that the program left out. A recall that is forgotten makes somebody wait,
//! and lets nobody in.

use std::cell::RefCell;
use std::fs::File;
use std::sync::Arc;

use super::state::{Database, Later, State};
use crate::commit::gate::{Event, Handle, LockOwner, LockRequest, Owner};
use crate::core::ports::{ByteRange, LockFile, LockKind};
use crate::locks::{CachedLock, common};
use crate::sqlite::locks::{READ0, READERS};
use crate::store::{JournalMode, LockCache};

pub const READ_LOCKS: ByteRange = ByteRange { start: READ0, end: READ0 + READERS as u64 - 1 };

/// Each commit looks at all lock caches of its database. Further programs make requests.
const CACHES_MAX: usize = 256;

fn lock_of(cache: &LockCache, byte: u64) -> Option<CachedLock<'_>> {
    cache.word(byte.checked_sub(READ0)? as usize).map(CachedLock)
}

fn is_of(cache: &LockCache, request: LockRequest) -> bool {
    (cache.handle, cache.owner) == (request.handle.0, request.owner.0)
}

impl State {
    /// The request was granted.
    pub(super) fn cache_lock(&self, request: LockRequest) {
        let is_read_lock = request.file == LockFile::Shm
            && request.kind == LockKind::Shared
            && request.range.start == request.range.end;
        if is_read_lock
            && let Some(cache) = self.lock_caches.iter().find(|cache| is_of(cache, request))
            && !self.gate.locks().is_exclusive_user(request.owner)
            && let Some(lock) = lock_of(cache, request.range.start)
        {
            lock.grant();
        }
    }
}

impl Database {
    pub(super) fn begin_lock_cache(self: &Arc<Self>, request: LockRequest) -> Option<File> {
        // The kernel has asked again, or the program has loaded the library twice.
        self.end_lock_caches(|cache| is_of(cache, request));
        let mut state = self.state.lock();
        if state.lock_caches.len() >= CACHES_MAX
            || !state.gate.locks().has_index_open(request.owner)
        {
            return None;
        }
        let created = self.store.create_lock_cache(request.handle.0, request.owner.0);
        let failed = |error: &_| tracing::debug!(database = %self.name, %error, "a program reads without a lock cache");
        let (cache, file) = created.inspect_err(failed).ok()?;
        state.lock_caches.push(cache);
        Some(file)
    }

    pub(super) fn end_lock_caches(self: &Arc<Self>, ends: impl Fn(&LockCache) -> bool) {
        self.with_state(|state, later| {
            let ended: Vec<_> = state.lock_caches.extract_if(.., |cache| ends(cache)).collect();
            for cache in ended {
                self.recall_from(state, &cache, READ_LOCKS, later);
                if let Err(error) = self.store.remove_lock_cache(&cache) {
                    tracing::warn!(database = %self.name, %error, "a lock cache stays until the next start");
                }
            }
        });
    }

    /// Makes the table exact as far as the answer to this request depends on it. Rule 39: that includes the asker's own
    /// locks, which the request may replace.
    pub(super) fn recall_for(
        self: &Arc<Self>,
        state: &mut State,
        request: LockRequest,
        later: &mut Later,
    ) {
        let bytes = common(request.range, READ_LOCKS).filter(|_| request.file == LockFile::Shm);
        let is_exclusive = bytes.is_some() && request.kind == LockKind::Exclusive;
        // The gate tells by a program's read locks what it is about to do.
        let own =
            if is_exclusive || request.is_for_whole_database() { Some(READ_LOCKS) } else { bytes };
        let others = bytes.filter(|_| is_exclusive);
        self.recall(state, |owner| if owner == request.owner { own } else { others }, later);
    }

    /// `bytes`: which locks of each owner.
    pub(super) fn recall(
        self: &Arc<Self>,
        state: &mut State,
        bytes: impl Fn(Owner) -> Option<ByteRange>,
        later: &mut Later,
    ) {
        let wanted = |cache: &LockCache| {
            Some((common(bytes(Owner(cache.owner))?, READ_LOCKS)?, cache.clone()))
        };
        for (bytes, cache) in state.lock_caches.iter().filter_map(wanted).collect::<Vec<_>>() {
            self.recall_from(state, &cache, bytes, later);
        }
    }

    fn recall_from(
        self: &Arc<Self>,
        state: &mut State,
        cache: &LockCache,
        bytes: ByteRange,
        later: &mut Later,
    ) {
        for byte in bytes.start..=bytes.end {
            let Some(lock) = lock_of(cache, byte).filter(|lock| lock.recall()) else { continue };
            let range = ByteRange { start: byte, end: byte };
            let unlock =
                LockRequest::unlock(Handle(cache.handle), Owner(cache.owner), LockFile::Shm, range);
            self.step_in(state, Event::Unlock(unlock), later);
            lock.clear();
        }
    }

    /// Spares the next reader two lock requests. With the state at hand nobody is granted a lock, and idle ones are
    /// suspended meanwhile (Rule 38).
    pub(super) fn offer_read_mark(&self, state: &State) {
        if self.mode() != JournalMode::Wal {
            return;
        }
        let suspended = RefCell::new(Vec::new());
        let is_free = |mark| {
            state.gate.locks().holders_of_read_mark(mark).all(|holder| {
                let own = state
                    .lock_caches
                    .iter()
                    .filter(|cache| holder == LockOwner::App(Owner(cache.owner)));
                let idle = own
                    .filter_map(|cache| cache.word(mark).map(CachedLock))
                    .find(|lock| lock.suspend());
                suspended.borrow_mut().extend(idle);
                idle.is_some()
            })
        };
        if let Err(error) = self.store.offer_read_mark(is_free) {
            tracing::debug!(database = %self.name, %error, "no read mark was set");
        }
        suspended.take().into_iter().for_each(CachedLock::resume);
    }
}
