//! Restores a path on the live replicated mount, using ordinary file operations.
//!
//! [`InPlace`] compares the [`Mount`] with the backup, and downloads what differs. It backs up the present data through
//! [`Undo`], and writes the files to a hidden staging directory on the mount. Up to here, a failure changes nothing.
//!
//! [`install`] then renames the files, writes the databases, and removes what did not exist, in that order. So a row
//! never names a file that is missing. Each of these steps is atomic, but the whole is not. After an interruption,
//! the same command does the rest.

mod changes;
mod compare;
mod extra_files;
mod install;
mod mount;
mod run;
mod staging;
mod undo_backup;

pub use changes::Options;
pub use mount::{Mount, Undo};
pub use run::InPlace;
