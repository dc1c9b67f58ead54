//! The memory that the daemon shares with one program that uses the native library.
//!
//! It is a file in the database's directory, so that the next daemon finds it. No two programs ever share one.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;

use super::error::{StoreError, io_at};
use super::files::bytes::remove_if_there;
use super::files::shm::{LOCK_CACHE, Shm, View};
use super::location::Location;
use litefs_py_base::Txid;
use litefs_py_logic::sqlite::IndexMemory;
use litefs_py_logic::sqlite::locks::READERS;

/// The words of `struct lock_cache` that follow those of the read locks.
const HAS_ENDED: usize = READERS;
const WRITE_LOCK: usize = READERS + 1;
const WRITES_AGAIN: usize = READERS + 2;
const NEEDS_SYNCS: usize = READERS + 3;
const COMMITTED_TXID: usize = READERS + 4;
const VISIBLE_TXID: usize = READERS + 5;

/// How far a database has come, as its lock caches say. A TXID of 0 makes the program ask the daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SharedTxids {
    /// The last committed transaction.
    pub committed: Txid,
    /// The last transaction that a new reader sees.
    pub visible: Txid,
}

/// The library's `struct lock_cache`.
#[derive(Clone)]
pub struct LockCache {
    /// The handle of the program's open wal-index. `owner` is its lock owner.
    pub handle: u64,
    pub owner: u64,
    view: View,
}

impl LockCache {
    pub fn word(&self, mark: usize) -> Option<&AtomicU32> {
        self.view.word(0, mark).filter(|_| mark < READERS)
    }

    pub fn write_lock(&self) -> Option<&AtomicU32> {
        self.view.word(0, WRITE_LOCK)
    }

    /// Whether the program has taken the write lock from the cache since [`Self::note_new_hold`].
    pub fn writes_again(&self) -> bool {
        self.view.load(0, WRITES_AGAIN) != 0
    }

    pub fn note_new_hold(&self) {
        self.view.store(0, WRITES_AGAIN, 0);
    }

    /// From now on the library passes the program's syncs on, because its commits may be pending.
    pub fn demand_syncs(&self) {
        self.view.store(0, NEEDS_SYNCS, 1);
    }

    /// Tells the program these TXIDs. One that does not fit into a word counts as unknown.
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
        self.location.directory().join(format!("{LOCK_CACHE}{handle}-{owner}"))
    }

    /// Creates a lock cache. Also returns its file, which the caller passes to the kernel.
    pub fn create(&self, handle: u64, owner: u64) -> Result<(LockCache, File), StoreError> {
        let path = self.path(handle, owner);
        let shm = Shm::create(&path).map_err(io_at("making", &path))?;
        let view = shm.view().map_err(io_at("making", &path))?;
        let file = shm.file().try_clone().map_err(io_at("making", &path))?;
        Ok((LockCache { handle, owner, view }, file))
    }

    /// Opens the lock caches that the previous daemon left.
    pub fn inherited(&self) -> Result<Vec<LockCache>, StoreError> {
        let directory = self.location.directory();
        let mut caches = Vec::new();
        let parse = |name: &str| {
            let (handle, owner) = name.strip_prefix(LOCK_CACHE)?.split_once('-')?;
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
        cache.word(1).unwrap().store(42, Ordering::SeqCst);
        let found = files.inherited().unwrap().pop().unwrap();
        assert_eq!((found.handle, found.owner), (3, 9));
        assert_eq!(found.word(1).unwrap().load(Ordering::SeqCst), 42);
        files.remove(&cache).unwrap();
        assert!(files.inherited().unwrap().is_empty());
    }
}
