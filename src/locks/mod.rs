//! The byte-range locks of one file, as fcntl(2) has them, for requests that the kernel hands to the
//! daemon.
//!
//! An owner is whatever the caller says: a process, an open file description (`F_OFD_*`), or a part of
//! the daemon itself. `F_SETLK` and `F_GETLK` are exact: by `F_GETLK` on the DMS byte SQLite's first
//! opener decides whether it may truncate the wal-index (`unixLockSharedMemory`, `os_unix.c`).
//!
//! Nobody waits in here: `commit`'s gate has the one queue.
//!
//! Knows of `core`. Pure: no I/O, no clock, no tokio.

mod cached;
mod range;
mod table;

pub use cached::CachedLock;
pub use range::common;
pub use table::{Conflict, Lock, LockTable};
