//! The byte-range locks of one file, as fcntl(2) has them, for requests that the kernel hands to the
//! daemon.
//!
//! The caller defines what an owner is: a process, an open file description (`F_OFD_*`), or a part of the daemon.
//! `F_SETLK` and `F_GETLK` must be exact, because SQLite uses `F_GETLK` on the DMS byte to decide whether it is the
//! first connection and may truncate the wal-index (`unixLockSharedMemory`, `os_unix.c`).
//!
//! [`LockTable`] has the locks, and [`CachedLock`] lets a program keep a read lock between its transactions. Nothing
//! blocks here. The [gate](crate::gate) has the only queue of waiting requests.

mod cached;
mod table;

pub use cached::CachedLock;
pub use table::{Conflict, Lock, LockTable, intersection};
