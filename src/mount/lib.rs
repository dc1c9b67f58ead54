//! The FUSE file system through which programs use the replicated databases and files.
//!
//! This crate covers only the kernel's side: names, inode numbers, attributes, caching, and the translation of each
//! request into a call of another crate. Two crates stand behind it:
//!
//! - The *write path* ([`commit::file_api`](litefs_py_commit::file_api)) stores the SQLite databases, and decides what
//!   a write, a lock or an unlink of their files means. It withholds the answer to the *commit point*, the operation
//!   that would make a transaction visible, until the cluster has committed or refused the transaction.
//! - The crate `files` stores directories and ordinary files in the *tree*, a replicated internal database.
//!
//! ```text
//! kernel -> fuse -> dispatcher -> directories   an async task for each request that involves the tree
//!                              -> shared        one match over the requests about the files of a database
//!                                 -> lookup     lookup, unlink (and stat in bind_mounts)
//!                                 -> open       open, create, flush, release (with open_shm)
//!                                 -> content    read, write, sync, truncate
//!                                 -> locks      F_GETLK, F_SETLK, F_SETLKW
//! ```
//!
//! [`Mount`] is a running mount. When the daemon restarts, the next one finds it as an [`InheritedMount`], turns that
//! into a [`PausedMount`], and then serves it again. [`BareDirectory`] protects the directory beneath the mount, and
//! [`MountWatch`] tells the health checks whether programs can still use the mount.
//!
//! Two worker threads read requests, and answer reads, opens and creations themselves. A slow request (the commit
//! point, a lock, a truncate or an unlink) is answered later, by whichever thread calls its
//! [`Reply`](litefs_py_commit::file_api::Reply).
//!
//! # Guarantees
//!
//! - **invisible-until-committed** (nobody reads a transaction before it is committed): the kernel never caches the WAL
//!   and delays no write, so no reader sees a page that the write path has not accepted ([`nodes::caching`]).
//! - **bounded-answer** (no request hangs forever): a handler that panics or drops its reply answers EIO, and
//!   unmounting ends within the timeouts in [`session`].
//! - **programs-run**: files on the mount can be executed and mapped, unless `mount.exec` is off.
//! - No application opens a database's `-shm` file before the daemon maps it ([`nodes::shm`]).
//! - The kernel drops its pages of a database only when the daemon tells it to, which a FUSE worker never does
//!   ([`nodes::caching`]).
//! - The inode numbers of a database are never used for another one ([`nodes::inodes`]).
//!
//! # Precautions without passthrough
//!
//! Without FUSE passthrough, the `-shm` file that the write path gets in `use_shm` is on this daemon's own mount, so
//! any operation on it may be a request to this daemon. To avoid deadlocks, the write path has to follow these rules:
//!
//! - Use pread and pwrite, which reach the same page cache that applications map. A mapping must not be unmapped before
//!   [`Mount::stop`] has returned. Unmapping waits for the kernel's writeback while it holds the lock of the process's
//!   memory, and the worker that should answer needs that lock as soon as it allocates. When the daemon exits or is
//!   killed, the mount's helper process (crate `fuse`) answers instead, so that the daemon does not wait for itself.
//! - Never use the file on a FUSE worker, of which there are only two, or under a lock that `read` or `write` needs.
//! - If the file is not mapped, close it before [`Mount::stop`]. Otherwise `stop` waits for the close and then aborts
//!   the connection, after which a mapping is unusable too.
#![forbid(unsafe_code)]

mod bare;
mod bind_mounts;
mod content;
mod directories;
mod dispatcher;
mod listings;
mod lock_caches;
mod locks;
mod lookup;
mod mountpoint;
mod nodes;
mod open;
mod open_shm;
mod process;
mod refusals;
mod restart;
mod session;
mod shared;
mod spawn_on_wake;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod watch;

#[cfg(test)]
mod tests;

pub use bare::{BareDirectory, IfForeign, MountPointState, Protection, aside_directory_of};
pub use litefs_py_fuse::run_helper as run_mount_helper;
pub use mountpoint::{
    MountError, clear as clear_mount, clear_litefs, end_by_force, is_fuse_mounted,
};
pub use restart::{InheritedMount, NotResumable, PausedMount, time_left_to_resume};
pub use session::{HelperConfig, Mount, MountConfig};
pub use watch::MountWatch;
