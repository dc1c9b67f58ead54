//! Presents databases and files to the kernel through FUSE. The [`dispatcher`] passes each request to the handlers for
//! database files, or to [`directories`].
//!
//! This crate covers only the kernel's side: names, inode numbers, attributes, caching, and the translation of each
//! request into a call of [`commit::file_api`](litefs_py_commit::file_api). The write path behind that API decides what a
//! write, a lock or an unlink means.
//!
//! ```text
//! kernel -> fuse -> dispatcher -> directories (a task for each request about the tree)
//!          -> database_requests (one match over all requests)
//!             -> directory    lookup, readdir, unlink
//!             -> open      open, create, flush, release
//!             -> shm       passthrough, or through the mount itself
//!             -> content   read, write, truncate
//!             -> locks     F_GETLK, F_SETLK, F_SETLKW
//! ```
//!
//! Two worker threads read requests, and answer reads, opens and creations themselves. A slow request (the commit
//! point, a lock, a truncate or an unlink) is answered later, by whichever thread calls its
//! [`Reply`](litefs_py_commit::file_api::Reply).
//!
//! Guarantees:
//! - **invisible-until-committed**, on the kernel's side: the WAL is never cached and no write is delayed, so no reader
//!   sees a page that the write path has not accepted ([`caching`]).
//! - **bounded-answer**, on the kernel's side: a handler that panics or drops its reply answers EIO, and unmounting
//!   ends within the timeouts in [`session`].
//! - **programs-run**: files on the mount can be executed and mapped, unless `mount.exec` is off.
//! - **Rule 3**: no application opens a shm before the daemon maps it ([`shm`]).
//! - **Rule 16**: the kernel drops its pages of a database only when the daemon tells it to ([`caching`]). The module
//!   `notify` does that, and never runs on a FUSE worker.
//! - **Rule 17**: inode numbers come from a database's slot and are never used again ([`inodes`]).
//!
//! Without passthrough, the file that `use_shm` gets is on this daemon's own mount, so any operation on it may be a
//! request to this daemon. The write path has to follow these rules:
//! - Use pread and pwrite, which reach the same page cache that applications map. A mapping must not be unmapped before
//!   [`Mount::stop`] has returned. Unmapping waits for the kernel's writeback while it holds the lock of the process's
//!   memory, and the worker that should answer needs that lock as soon as it allocates. When the daemon exits or is
//!   killed, the mount's helper in `fuse` answers instead (Rule 75).
//! - Never use the file on a FUSE worker, of which there are only two, or under a lock that `read` or `write` needs.
//! - If the file is not mapped, close it before [`Mount::stop`]. Otherwise that waits for it and then aborts the
//!   connection, after which a mapping is unusable too.
#![forbid(unsafe_code)]

mod bare;
mod config;
mod content;
mod database_requests;
mod directories;
mod directory;
mod dispatcher;
mod listings;
mod lock_caches;
mod locks;
mod mountpoint;
mod nodes;
mod open;
mod parked;
mod process;
mod reach;
mod record;
mod refusals;
mod restart;
mod session;
mod shared;
mod shm_opener;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod waiting;
mod watch;

#[cfg(test)]
mod tests;

pub use bare::{BareDirectory, BareRecord, IfForeign, Protection, aside_of};
pub use config::{HelperConfig, MountConfig};
pub use litefs_py_fuse::run_helper as run_mount_helper;
pub use mountpoint::{
    MountError, clear as clear_mount, clear_litefs, end_by_force, is_fuse_mounted,
};
pub use record::NotResumable;
pub use restart::{InheritedMount, PausedMount};
pub use session::Mount;
pub use waiting::time_left as time_left_to_resume;
pub use watch::MountWatch;
