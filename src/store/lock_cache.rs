//! The shared memory through which a program takes SQLite's locks without a FUSE request.
//!
//! Each lock on the mount is normally a round trip to the daemon. A program that loads the project's *native library*
//! into SQLite keeps a granted lock when SQLite releases it, and marks it as idle in a word of its *lock cache*. The
//! daemon takes an idle lock back through the same word when somebody else needs it. This module only creates, finds
//! and accesses these words. Their layout is `struct lock_cache` in `src/native/read_locks.c`.
//!
//! A lock cache is a mapped file in the database's directory, so that the next daemon finds it after a restart. No two
//! programs ever share one.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;

use super::error::{StoreError, io_at};
use super::files::bytes::remove_if_there;
use super::files::shm::{Shm, ShmView};
use super::location::Location;
use litefs_py_base::Txid;
use litefs_py_logic::sqlite::IndexMemory;
use litefs_py_logic::sqlite::locks::READERS;

/// The names of the files with cached locks begin with this.
pub const LOCK_CACHE_PREFIX: &str = "locks-";

// A lock cache is an array of 32-bit words. It begins with one word for the lock of each WAL read mark. These are the
// indexes of the words that follow.
/// Set by the daemon when the program must not use this cache any more.
const HAS_ENDED: usize = READERS;
/// The state of the WAL write lock.
const WRITE_LOCK: usize = READERS + 1;
/// Set by the program when it has taken the write lock from the cache.
const WRITES_AGAIN: usize = READERS + 2;
/// Set by the daemon when it has to see the program's syncs.
const NEEDS_SYNCS: usize = READERS + 3;
/// The two numbers of [`SharedTxids`].
const COMMITTED_TXID: usize = READERS + 4;
const VISIBLE_TXID: usize = READERS + 5;

/// The transaction numbers that the daemon writes into lock caches, so that a program can learn how far the database is
/// without a request. A 0 makes the program ask the daemon instead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SharedTxids {
    /// The last committed transaction.
    pub committed: Txid,
    /// The last transaction that a new reader sees.
    pub visible: Txid,
}

/// The daemon's mapping of one program's lock cache.
#[derive(Clone)]
pub struct LockCache {
    /// The FUSE file handle under which the program has the wal-index open.
    pub handle: u64,
    /// The program's FUSE lock owner.
    pub owner: u64,
    view: ShmView,
}

impl LockCache {
    /// The word with the state of the lock on this read mark, or `None` if there is no such mark.
    pub fn read_lock(&self, mark: usize) -> Option<&AtomicU32> {
        if mark < READERS { self.view.word(0, mark) } else { None }
    }

    /// The word with the state of the WAL write lock.
    pub fn write_lock(&self) -> Option<&AtomicU32> {
        self.view.word(0, WRITE_LOCK)
    }

    /// Whether the program has taken the write lock from the cache since [`Self::clear_writes_again`]. The daemon gets no
    /// request for that, so only this flag tells it that the program's next write belongs to a new transaction.
    pub fn has_retaken_write_lock(&self) -> bool {
        self.view.load(0, WRITES_AGAIN) != 0
    }

    /// Clears the flag of [`Self::has_retaken_write_lock`], once the daemon has noticed the new transaction.
    pub fn clear_writes_again(&self) {
        self.view.store(0, WRITES_AGAIN, 0);
    }

    /// Makes the library pass the program's `fsync` calls on to the daemon. That is needed if the program's commits may
    /// return before a quorum has them.
    pub fn demand_syncs(&self) {
        self.view.store(0, NEEDS_SYNCS, 1);
    }

    /// Publishes these transaction numbers to the program. One that does not fit into 32 bits is published as 0.
    pub fn set_txids(&self, txids: SharedTxids) {
        for (word, txid) in [(COMMITTED_TXID, txids.committed), (VISIBLE_TXID, txids.visible)] {
            self.view.store(0, word, u32::try_from(txid.0).unwrap_or(0));
        }
    }
}

/// The lock caches in the directory of one database.
pub struct LockCacheFiles<'a> {
    location: &'a Location,
}

impl<'a> LockCacheFiles<'a> {
    pub(crate) fn new(location: &'a Location) -> Self {
        Self { location }
    }

    fn path(&self, handle: u64, owner: u64) -> PathBuf {
        self.location.directory().join(format!("{LOCK_CACHE_PREFIX}{handle}-{owner}"))
    }

    /// Creates a lock cache. Also returns its file, which the caller passes to the kernel.
    pub fn create(&self, handle: u64, owner: u64) -> Result<(LockCache, File), StoreError> {
        let path = self.path(handle, owner);
        let shm = Shm::create(&path).map_err(io_at("making", &path))?;
        let view = shm.view().map_err(io_at("making", &path))?;
        let file = shm.backing_file().try_clone().map_err(io_at("making", &path))?;
        Ok((LockCache { handle, owner, view }, file))
    }

    /// Opens the lock caches that the previous daemon left.
    pub fn inherited(&self) -> Result<Vec<LockCache>, StoreError> {
        let directory = self.location.directory();
        let mut caches = Vec::new();
        let parse = |name: &str| {
            let (handle, owner) = name.strip_prefix(LOCK_CACHE_PREFIX)?.split_once('-')?;
            handle.parse().ok().zip(owner.parse().ok())
        };
        for entry in fs::read_dir(&directory).map_err(io_at("listing", &directory))? {
            let entry = entry.map_err(io_at("listing", &directory))?;
            if let Some((handle, owner)) = entry.file_name().to_str().and_then(parse) {
                let view = Shm::reopen(&entry.path()).and_then(|shm| shm.view());
                caches.push(LockCache {
                    handle,
                    owner,
                    view: view.map_err(io_at("mapping", &entry.path()))?,
                });
            }
        }
        Ok(caches)
    }

    /// Tells the program that its lock cache has ended, and removes the file.
    pub fn remove(&self, cache: &LockCache) -> Result<(), StoreError> {
        cache.view.store(0, HAS_ENDED, 1);
        let path = self.path(cache.handle, cache.owner);
        remove_if_there(&path).map_err(io_at("removing", &path))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use litefs_py_base::DatabaseName;

    #[test]
    fn the_next_daemon_finds_a_lock_cache_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let location = Location::new(DatabaseName::new("app.db").unwrap(), directory.path());
        let files = LockCacheFiles::new(&location);
        let (cache, _file) = files.create(3, 9).unwrap();
        cache.read_lock(1).unwrap().store(42, Ordering::SeqCst);
        let found = files.inherited().unwrap().pop().unwrap();
        assert_eq!((found.handle, found.owner), (3, 9));
        assert_eq!(found.read_lock(1).unwrap().load(Ordering::SeqCst), 42);
        files.remove(&cache).unwrap();
        assert!(files.inherited().unwrap().is_empty());
    }
}
