//! Traits through which the crate `store`, which owns the database files, calls crates that it cannot depend on. They
//! are "ports" as in "ports and adapters", and have nothing to do with the network.
//!
//! Applications reach those files through a FUSE mount, and their commits go through the Raft log. So when the daemon
//! works on a file, it has to take the same locks as they do ([`DaemonLocks`]), keep the kernel's cache of the mount
//! correct ([`KernelCache`]), and never let the file get ahead of the log ([`CommittedMark`]). The crate `node`
//! connects the implementations.

use std::fmt;
use std::io;

use serde::{Deserialize, Serialize};

/// The two kinds of a POSIX lock, and its absence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockKind {
    Shared,
    Exclusive,
    Unlock,
}

/// The files of one database that take locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockFile {
    Database,
    Shm,
}

/// A range of bytes, both ends included, as FUSE gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ByteRange {
    pub start: u64,
    pub end: u64,
}

/// The lock table of a database, for locks that the daemon itself takes. `store` uses it instead of
/// kernel locks, because applications do not see kernel locks on the files behind the mount.
///
/// Implemented by `commit`.
pub trait DaemonLocks: Send + Sync {
    /// Takes or releases a lock for `owner`. Each SQLite connection of the daemon, each of its readers, and the code
    /// that applies transactions is an owner of its own. Never waits. Returns whether the lock was granted, which an
    /// unlock always is.
    fn lock(&self, owner: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool;

    /// Whether anyone holds an exclusive lock in the range (SQLite's `xCheckReservedLock`).
    fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool;
}

/// The kernel's page cache of a database file in the mount.
///
/// When the daemon changes a file, it drops the old bytes from the cache before readers can reach the new ones, or they
/// would get stale pages. It must not do this from a FUSE worker, nor while it holds a lock that a reader needs,
/// because the kernel and the daemon would then wait for each other.
///
/// Implemented by `mount`.
pub trait KernelCache: Send + Sync {
    /// Drops the given bytes of the database file, and its cached attributes. A `len` of 0 means up to the end.
    fn invalidate(&self, offset: u64, len: u64);

    /// Like [`Self::invalidate`] for each offset and length, but cheaper.
    fn invalidate_ranges(&self, ranges: &[(u64, u64)]) {
        for &(offset, len) in ranges {
            self.invalidate(offset, len);
        }
    }

    /// Tells the kernel that the database file has these bytes now, so that it learns the new size.
    /// Call this before readers can reach the bytes, and before [`Self::invalidate`].
    fn announce_growth(&self, offset: u64, bytes: &[u8]);

    /// Makes the kernel forget the file names of a database that was deleted. Returns false if that is not possible at
    /// the moment, and the caller then tries again later.
    fn invalidate_names(&self) -> bool {
        true
    }
}

/// The commit index that the Raft log has stored on disk, called its *committed mark*. After a restart, the node
/// replays the log up to this entry.
///
/// The mark must be synced before the changes of an entry go into a database file. Otherwise a power loss could leave
/// a file with changes that the replay does not reach.
///
/// Implemented by `commit`.
pub trait CommittedMark: Send + Sync {
    /// Blocks until the mark on disk covers all entries that were applied so far.
    ///
    /// # Errors
    /// The log's disk failed, or the log is closed.
    fn sync(&self) -> io::Result<()>;

    /// Whether the mark on disk is known to be at this entry or later, so that no [`Self::sync`] is needed for it.
    fn covers(&self, _index: u64) -> bool {
        false
    }
}

/// A mark that needs no sync. It is used while the log is replayed, and in tests.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoMark;

impl CommittedMark for NoMark {
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A cache that does nothing. It is used before the file system is mounted, and in tests.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoKernelCache;

impl KernelCache for NoKernelCache {
    fn invalidate(&self, _offset: u64, _len: u64) {}
    fn announce_growth(&self, _offset: u64, _bytes: &[u8]) {}
}

impl fmt::Display for LockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LockFile::Database => "database",
            LockFile::Shm => "shm",
        })
    }
}
