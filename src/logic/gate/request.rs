//! A request for a byte-range lock on a database or its wal-index, and the owners that can hold such locks.
//!
//! The FUSE mount turns each `fcntl` lock call of an application into a [`LockRequest`], whose methods tell what SQLite
//! means by it. The daemon takes locks in the same tables. Each of its jobs has an owner of its own, so the
//! [gate](super::Gate), which decides on the requests, can see from a conflict what it would be waiting for.

use serde::{Deserialize, Serialize};

use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

/// The kernel's lock owner. Each process has one, and so has each open file description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner(pub u64);

/// One open file of an application. The mount assigns it, and it is unique while the daemon runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Handle(pub u64);

/// Identifies a request until it is answered. The gate's caller assigns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// A request for a lock, or for its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockRequest {
    pub handle: Handle,
    pub owner: Owner,
    /// The process, for `F_GETLK`.
    pub pid: u32,
    pub file: LockFile,
    pub range: ByteRange,
    pub kind: LockKind,
    /// Whether the request is `F_SETLKW`, and so waits for the lock (for a limited time).
    pub wait: bool,
}

/// The answer to `F_GETLK`: a held lock that conflicts with the requested one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conflict {
    pub range: ByteRange,
    pub kind: LockKind,
    pub pid: u32,
}

/// An owner in the lock tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockOwner {
    App(Owner),
    /// A connection of the daemon's own SQLite, by its number.
    Daemon(u64),
}

/// Keeps the WAL and the wal-index alive when the last application leaves.
pub(super) const WAL_HOLDER: LockOwner = LockOwner::Daemon(u64::MAX);
/// Applies what other nodes committed.
pub(super) const APPLIER: LockOwner = LockOwner::Daemon(u64::MAX - 1);
/// Holds the write lock in place of an application that released it before its transaction was decided.
pub(super) const ORPHAN_HOLDER: LockOwner = LockOwner::Daemon(u64::MAX - 2);
/// Switches a new database to WAL mode.
pub(super) const CONVERTER: LockOwner = LockOwner::Daemon(u64::MAX - 3);
/// Copies pages from the WAL into the database file. A database has one checkpoint at a time.
pub(super) const CHECKPOINTER: LockOwner = LockOwner::Daemon(CHECKPOINT_SLOT);

/// Keeps checkpoints away from commits that are in the WAL but not yet in the Raft log, and undoes refused ones.
pub(super) const TAIL_KEEPER: LockOwner = LockOwner::Daemon(u64::MAX - 5);

/// The number under which the daemon's checkpoints take their locks.
pub const CHECKPOINT_SLOT: u64 = u64::MAX - 4;

/// Returns the byte of `file` that SQLite uses as its write lock.
pub fn write_byte(file: LockFile) -> u64 {
    match file {
        LockFile::Database => locks::RESERVED,
        LockFile::Shm => locks::WRITE,
    }
}

pub fn covers(range: ByteRange, byte: u64) -> bool {
    range.start <= byte && byte <= range.end
}

impl LockRequest {
    /// Creates an unlock request that the daemon makes on behalf of an application.
    pub fn unlock(handle: Handle, owner: Owner, file: LockFile, range: ByteRange) -> Self {
        Self { handle, owner, pid: 0, file, range, kind: LockKind::Unlock, wait: false }
    }

    /// Whether it asks for the write lock.
    pub fn is_to_write(&self) -> bool {
        self.kind == LockKind::Exclusive && covers(self.range, write_byte(self.file))
    }

    /// Whether it asks for SHARED on the database file.
    pub fn is_to_read(&self) -> bool {
        self.kind == LockKind::Shared
            && self.file == LockFile::Database
            && covers(self.range, locks::SHARED_FIRST)
    }

    /// Whether it asks for one of the read locks of the WAL, with which a transaction begins.
    pub(super) fn is_for_read_mark(&self) -> bool {
        let marks = locks::READ0..locks::READ0 + locks::READERS as u64;
        self.kind == LockKind::Shared
            && self.file == LockFile::Shm
            && marks.contains(&self.range.start)
    }

    /// Whether it asks for an exclusive lock of the SHARED range of the database file.
    pub fn is_for_whole_database(&self) -> bool {
        self.kind == LockKind::Exclusive
            && self.file == LockFile::Database
            && covers(self.range, locks::SHARED_FIRST)
    }

    /// Whether it asks for an exclusive lock of this byte of the wal-index.
    pub(super) fn is_for_shm(&self, byte: u64) -> bool {
        self.kind == LockKind::Exclusive && self.file == LockFile::Shm && covers(self.range, byte)
    }
}
