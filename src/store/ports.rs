//! Connects a database to three services of crates that this one cannot depend on.
//!
//! - The *lock table* ([`DaemonLocks`]) holds the SQLite locks that applications take on the FUSE mount. The daemon's
//!   own readers and checkpoints take theirs in the same table, each under a number, its *lock owner*.
//! - The *kernel's cache* ([`KernelCache`]) of the mount has to be invalidated when the daemon changes a file below it.
//! - The *committed mark* ([`CommittedMark`]) is the entry up to which the next start replays the Raft log.
//!
//! The owner of a database sets them after it has opened it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use super::error::StoreError;
use super::location::Location;
use litefs_py_base::EntryId;
use litefs_py_base::durable::sync_error;
use litefs_py_base::ports::{
    ByteRange, CommittedMark, DaemonLocks, KernelCache, LockFile, LockKind, NoKernelCache, NoMark,
};

/// The lock owner under which this crate takes read locks to restart a WAL. The caller holds the WAL write lock under
/// another owner.
pub const WAL_RESTART_LOCK_OWNER: u64 = 1;

/// Lock owners from this number on belong to this crate. Each checkpoint and each snapshot gets its
/// own.
const FIRST_LOCK_OWNER: u64 = 1 << 32;

/// The services that one database is connected to. Until they are set, every lock is granted, and invalidations and
/// syncs do nothing.
pub struct DaemonServices {
    location: Arc<Location>,
    mount: RwLock<MountPorts>,
    mark: RwLock<Arc<dyn CommittedMark>>,
}

/// The two services that come from the mount, and are replaced together.
struct MountPorts {
    locks: Arc<dyn DaemonLocks>,
    cache: Arc<dyn KernelCache>,
}

impl DaemonServices {
    pub(crate) fn new(location: Arc<Location>) -> Self {
        let mount = MountPorts { locks: Arc::new(NoLocks), cache: Arc::new(NoKernelCache) };
        Self { location, mount: RwLock::new(mount), mark: RwLock::new(Arc::new(NoMark)) }
    }

    /// Sets the lock table and the kernel cache to use from now on.
    pub fn connect(&self, locks: Arc<dyn DaemonLocks>, cache: Arc<dyn KernelCache>) {
        *self.mount.write() = MountPorts { locks, cache };
    }

    /// Sets the Raft log whose committed mark is synced before the database file is changed.
    pub fn use_mark(&self, mark: Arc<dyn CommittedMark>) {
        *self.mark.write() = mark;
    }

    /// Syncs the committed mark of the Raft log, so that the database file never has a transaction that the next start
    /// would not replay. This blocks until the disk is done.
    pub fn sync_committed_mark(&self) -> Result<(), StoreError> {
        let mark = self.mark.read().clone();
        mark.sync().map_err(|e| {
            self.location.io_error("syncing the log's committed mark", "", sync_error(e))
        })
    }

    /// Like [`Self::sync_committed_mark`], but does nothing if the mark covers this entry already. That saves
    /// a sync per entry while the Raft log is replayed.
    pub(crate) fn sync_committed_mark_up_to(&self, entry: EntryId) -> Result<(), StoreError> {
        let mark = self.mark.read().clone();
        if mark.covers(entry.index) { Ok(()) } else { self.sync_committed_mark() }
    }

    pub(crate) fn locks(&self) -> Arc<dyn DaemonLocks> {
        self.mount.read().locks.clone()
    }

    pub(crate) fn cache(&self) -> Arc<dyn KernelCache> {
        self.mount.read().cache.clone()
    }
}

/// Grants every lock. It is used until [`DaemonServices::connect`] is called, before any application can open the database.
struct NoLocks;

impl DaemonLocks for NoLocks {
    fn lock(&self, _: u64, _: LockFile, _: ByteRange, _: LockKind) -> bool {
        true
    }

    fn is_locked_exclusively(&self, _: LockFile, _: ByteRange) -> bool {
        false
    }
}

/// Returns a lock owner that nobody has used yet.
pub fn new_lock_owner() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(FIRST_LOCK_OWNER);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A lock in the daemon's lock table. Dropping it releases the lock.
pub struct HeldLock {
    pub locks: Arc<dyn DaemonLocks>,
    /// The lock's owner.
    pub owner: u64,
    pub file: LockFile,
    pub range: ByteRange,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.locks.lock(self.owner, self.file, self.range, LockKind::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use super::*;
    use crate::tests::entry;
    use litefs_py_base::DatabaseName;

    /// Covers the entries up to 5, and cannot be synced.
    struct StuckMark;

    impl CommittedMark for StuckMark {
        fn sync(&self) -> io::Result<()> {
            Err(rustix::io::Errno::IO.into())
        }

        fn covers(&self, index: u64) -> bool {
            index <= 5
        }
    }

    fn ports() -> DaemonServices {
        let location = Location::new(DatabaseName::new("app.db").unwrap(), Path::new("/dbs/1"));
        let services = DaemonServices::new(Arc::new(location));
        services.use_mark(Arc::new(StuckMark));
        services
    }

    #[test]
    fn the_mark_is_synced_only_for_entries_that_it_does_not_cover() {
        ports().sync_committed_mark_up_to(entry(5)).unwrap();
        ports().sync_committed_mark_up_to(entry(6)).unwrap_err();
    }

    #[test]
    fn a_failed_sync_of_the_mark_is_no_damage_of_the_database() {
        let error = ports().sync_committed_mark().unwrap_err();
        assert!(!error.is_damage());
    }
}
