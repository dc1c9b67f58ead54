//! The interface between the FUSE mount and the write path: the operations on the files of SQLite databases.
//!
//! [`Databases`] finds, creates and deletes databases, and [`DatabaseFiles`] has the operations on one of them. The
//! mount calls these traits for the requests of programs, and this crate implements them.
//!
//! Every call either returns at once or answers later through its [`Reply`]. A reply comes within a known time, unless
//! it waits for a quorum of the Raft cluster. That wait has no limit, but ends if the calling process is killed. The
//! most important such wait is at the *commit point*, the operation that completes a transaction. It is answered only
//! after the *verdict*, the log's decision to accept or refuse the transaction.
//!
//! The *main file* is the database file itself, and *shm* is the `-shm` file, SQLite's wal-index. The *native library*
//! is an optional part of this project that programs load into SQLite to save requests.

use std::any::Any;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use litefs_py_base::ports::{ByteRange, KernelCache};
use litefs_py_base::{DatabaseName, Position};
pub use litefs_py_logic::gate::{Conflict, Handle, LockRequest, Owner};
use litefs_py_logic::group::FrameRequest;
pub use litefs_py_logic::life_cycle;
use litefs_py_logic::life_cycle::DatabaseUse;
use litefs_py_logic::sqlite::locks::DMS;

/// A positive errno, as the kernel takes it. The code that creates one logs the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

/// How a deferred answer is given. May be called on any thread, exactly once.
pub type Reply<T> = Box<dyn FnOnce(Result<T, Errno>) + Send>;

/// The four files that SQLite keeps of one database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileKind {
    Database,
    Journal,
    Wal,
    Shm,
}

/// What a program may do through a handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

impl Access {
    /// Returns `Write` if `writes` is true, and otherwise `Read`.
    pub fn writing_if(writes: bool) -> Self {
        if writes { Self::Write } else { Self::Read }
    }
}

/// The origin of a write, which is compared with the holder of the write lock.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    /// The lock owner that the kernel reports. It is that of the process's POSIX locks, so it does not match a lock of
    /// an open file description (`F_OFD_SETLK`).
    pub owner: Option<Owner>,
    /// Returns the process id, as in [`LockRequest::pid`]. It reads /proc, so it is called only if the owners differ.
    pub pid: &'a dyn Fn() -> u32,
}

/// The file on disk behind a shm, which the kernel accesses directly with FUSE passthrough.
pub struct ShmBacking {
    pub file: File,
    /// An opaque guard. The daemon does not replace the file while this reference exists.
    pub guard: Arc<dyn Any + Send + Sync>,
}

/// The byte of a `-shm` that SQLite locks before it maps the file, and until it has unmapped it
/// (`unixLockSharedMemory`, `os_unix.c`).
pub const WAL_INDEX_IN_USE: ByteRange = ByteRange { start: DMS, end: DMS };

/// All databases of this node.
pub trait Databases: Send + Sync {
    /// Lists the databases by name, including those without a commit yet.
    fn list(&self) -> Vec<Arc<dyn DatabaseFiles>>;

    fn get(&self, name: &DatabaseName) -> Option<Arc<dyn DatabaseFiles>>;

    /// Creates an empty database, which only this node knows until its first commit. Returns the existing one if there
    /// is one.
    fn create(&self, name: &DatabaseName) -> Result<Arc<dyn DatabaseFiles>, Errno>;

    /// Deletes a database on all nodes. The reply comes when a quorum has the deletion. `thread` is the caller.
    fn unlink(&self, name: &DatabaseName, thread: u32, reply: Reply<()>);

    /// The Raft leader's name, if it is known and is another node. It is the content of the mount's file `.primary`.
    fn primary(&self) -> Option<String>;

    /// How far this node is behind the leader, in milliseconds. It is the content of the mount's file `.lag`.
    fn lag_ms(&self) -> i64;
}

/// A read of the WAL.
///
/// In a *group commit*, several transactions are written to the WAL before their common verdict, and ordinary reads of
/// those frames wait for it. The native library needs two further kinds of reads for that, and encodes them in the high
/// bits of the offset, which no real WAL reaches (`src/native/connections.c`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalRead {
    /// The ordinary read of any program.
    Bytes { offset: u64, len: u32 },
    /// A read that does not wait for the verdict. It comes from the holder of the write lock, whose library asks for
    /// the verdict before the program sees a row.
    Provisional { offset: u64, len: u32 },
    /// Not a real read, but a wait for the verdict on a frame. `request` says whether a COMMIT, a query or a rollback
    /// waits. The answer is one byte if the frame is committed, and otherwise an error.
    Verdict { request: FrameRequest, frame: u32 },
}

impl WalRead {
    /// The bits of the offset from this one upwards select the kind of the read.
    const KIND_SHIFT: u32 = 52;

    /// Interprets the offset and the length of a FUSE read.
    pub fn decode(offset: u64, len: u32) -> Self {
        let rest = offset & ((1 << Self::KIND_SHIFT) - 1);
        let verdict = |request| Self::Verdict { request, frame: rest as u32 };
        match offset >> Self::KIND_SHIFT {
            1 => Self::Provisional { offset: rest, len },
            2 => verdict(FrameRequest::Commit),
            3 => verdict(FrameRequest::Query),
            4 => verdict(FrameRequest::Rollback),
            _ => Self::Bytes { offset, len },
        }
    }
}

/// One database, as the mount sees it. The default methods describe a database that has none of the optional features,
/// and that nobody uses.
pub trait DatabaseFiles: Send + Sync {
    // What the database is.

    fn name(&self) -> DatabaseName;

    /// A number that identifies this database while the daemon runs. A later database of the same name gets another
    /// one. The mount derives inode numbers from it, so that the kernel never takes old cached pages for those of a new
    /// file.
    fn slot(&self) -> u64;

    /// The position (transaction number and checksum) that a new reader sees, which is the content of `<db>-pos`.
    fn position(&self) -> Position;

    fn exists(&self, kind: FileKind) -> bool;

    /// The size in bytes.
    fn size(&self, kind: FileKind) -> Result<u64, Errno>;

    /// The time of the last commit, in milliseconds since 1970, if this node knows it.
    fn committed_ms(&self) -> Option<i64> {
        None
    }

    // Opening and closing its files.

    /// Handles an application's creation of the journal, the WAL or the shm. The daemon has already made the last two.
    fn create_file(&self, kind: FileKind, pid: u32) -> Result<(), Errno>;

    /// Registers a handle with which an application opens a file, or refuses the open.
    fn open(&self, kind: FileKind, handle: Handle, access: Access) -> Result<(), Errno>;

    /// Handles the last close of a handle (FUSE RELEASE). Returns false if the handle was closed before.
    fn release(&self, kind: FileKind, handle: Handle, owner: Option<Owner>) -> bool;

    /// Handles any close by `owner`, which ends that owner's POSIX locks on this file.
    fn flush(&self, kind: FileKind, handle: Handle, owner: Owner);

    // Reading, writing and locking.

    /// Reads `len` bytes from `offset`, or fewer at the end of the file. `EUCLEAN` means that a page is corrupt, and
    /// that [`Self::read_repaired`] may succeed.
    fn read(&self, kind: FileKind, handle: Handle, offset: u64, len: u32)
    -> Result<Vec<u8>, Errno>;

    /// Answers a program's read of the WAL. Unlike [`Self::read`], it waits if the frame belongs to a group of commits
    /// that has no verdict yet.
    fn read_wal(&self, read: WalRead, reply: Reply<Vec<u8>>);

    /// Reads from the database file once its corrupt pages are repaired, or fails with `EIO`.
    fn read_repaired(&self, offset: u64, len: u32, reply: Reply<Vec<u8>>);

    /// Writes all of `data` and answers with its length. A write that is the commit point waits for the verdict.
    fn write(
        &self,
        kind: FileKind,
        handle: Handle,
        writer: Writer<'_>,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    );

    /// Handles an `fsync`. It may wait for a quorum, or fail the COMMIT that it belongs to.
    fn sync(&self, _kind: FileKind, _handle: Handle, reply: Reply<()>) {
        reply(Ok(()));
    }

    /// Truncates a file. `handle` is `None` for truncate(2) by name.
    fn truncate(&self, kind: FileKind, handle: Option<Handle>, len: u64, reply: Reply<()>);

    /// Removes the journal (a commit point in DELETE mode) or the WAL.
    fn unlink_file(&self, kind: FileKind, pid: u32, reply: Reply<()>);

    /// Handles `F_GETLK`: returns a lock that conflicts with the request, if there is one.
    fn get_lock(&self, request: LockRequest) -> Option<Conflict>;

    /// Handles `F_SETLK` and `F_SETLKW`.
    fn set_lock(&self, request: LockRequest, reply: Reply<()>);

    /// Creates the shared memory in which the native library keeps its locks between transactions. Returns the file for
    /// FUSE passthrough, or `None` if the program gets none.
    fn create_lock_cache(&self, _request: LockRequest) -> Option<File> {
        None
    }

    // Processes that may see the main file without its directory.

    /// The *unproven* processes: those that have locked the database in WAL mode, and have not looked into its
    /// directory on the mount since. Such a process may see the file without its directory, as when only the file is
    /// bound into a container. It would then commit into a WAL outside the mount, so the mount does not let it read.
    fn unproven_processes(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Records that this process has looked for a file beside the database, and so is no longer unproven.
    fn note_directory_lookup(&self, _pid: u32) {}

    /// Answers when this process is no longer unproven, or with `EIO` after `timeout`.
    fn await_directory_lookup(&self, _pid: u32, _timeout: Duration, reply: Reply<()>) {
        reply(Ok(()));
    }

    // Copies of the main file alone, which lacks the transactions that are still in the WAL.

    /// Whether the WAL has transactions that the database file lacks.
    fn has_uncheckpointed_frames(&self) -> bool {
        false
    }

    /// The size that the main file has once the WAL is copied into it, or `None` if the WAL has nothing to copy.
    fn size_after_checkpoint(&self) -> Option<u64> {
        None
    }

    /// Whether a program that reads the main file alone gets all transactions.
    fn is_main_file_complete(&self) -> bool {
        true
    }

    /// Makes reads of the main file include the WAL's transactions, so that `cp` of that file alone is a complete copy.
    /// It does nothing while a program holds a lock on the file.
    fn complete_main_file(&self, reply: Reply<()>) {
        reply(Ok(()));
    }

    // Who uses the database on this node.

    /// Whether a program has any of its files open, be it only `cp`.
    fn has_open_handles(&self) -> bool {
        false
    }

    /// Whether SQLite uses the database: a program has locked it, or has the journal, the WAL or the shm open.
    fn is_used_by_sqlite(&self) -> bool {
        false
    }

    /// Whether programs on this node have the database locked, merely open in SQLite, or not in use.
    fn database_use(&self) -> DatabaseUse {
        DatabaseUse::Unused
    }

    /// Whether this process has the database to itself, as with `locking_mode=EXCLUSIVE`.
    fn is_used_exclusively_by(&self, _pid: u32) -> bool {
        false
    }

    /// The locks that programs hold on the main file.
    fn main_locks(&self) -> Vec<LockRequest> {
        Vec::new()
    }

    /// The open handles of one of the files.
    fn handles_of(&self, _kind: FileKind) -> Vec<Handle> {
        Vec::new()
    }

    /// Whether one of its handles is *fenced*: it stems from an earlier run of an application that the cluster manages,
    /// and so must never write.
    fn has_fenced_handle(&self) -> bool {
        false
    }

    /// Whether no other node can know of the database, because nothing is committed yet.
    fn is_only_here(&self) -> bool {
        false
    }

    // The kernel's access to the shm, and its page cache.

    /// The file behind the shm, for FUSE passthrough.
    fn shm_backing(&self) -> Result<ShmBacking, Errno>;

    /// Records the id under which the kernel has registered that file for passthrough, or `None` when it is
    /// unregistered.
    fn set_backing_id(&self, _id: Option<u32>) {}

    /// The id from [`Self::set_backing_id`] and the number of open handles of the shm, with which the mount continues
    /// after a restart of the daemon. It is `None` if the shm is not open with passthrough.
    fn inherited_backing(&self) -> Option<(u32, u64)> {
        None
    }

    /// Makes the daemon map the shm through the mount itself, for kernels without passthrough. It is called once,
    /// before the first application opens the shm.
    fn map_shm_through_mount(&self, through_mount: File) -> Result<(), Errno>;

    /// Sets the means to invalidate the kernel's page cache. From now on the kernel may cache this database's file.
    fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>);
}
