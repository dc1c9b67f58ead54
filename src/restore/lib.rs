//! Restores a path of the replicated mount from the backup: to a new location ([`copy_out()`]), onto the mount
//! ([`InPlace`]), or as the first state of a new cluster ([`BackupDownload`]).
//!
//! A [`Source`] is the backup that is read. [`find()`] looks up the [`Contents`] that the path had at some time. The
//! restore then downloads what it needs into a [`Workspace`], which outlasts an interruption, so that the same command
//! resumes. Everything here blocks, and runs in the command's process, not in a node.
//!
//! # Rules
//!
//! - **Download and check first.** A restore downloads and checks all that it needs before it changes its destination.
//!   Without this, one damaged block would leave a directory with some old and some new files.
#![forbid(unsafe_code)]

mod contents;
mod copy_out;
mod downloads;
mod error;
mod find;
mod in_place;
mod new_cluster;
mod outcome;
mod privacy;
mod progress;
mod source;
mod sqlite_files;
#[cfg(test)]
mod tests;
mod tree_download;
mod workspace;

pub use contents::{Contents, Item, as_of, is_needed_for, warn_if_no_common_state};
pub use copy_out::copy_out;
pub use error::{Damage, NodeError, RestoreError};
pub use find::{OwnerLookup, find};
pub use in_place::{InPlace, Mount, Options, Undo};
pub use new_cluster::BackupDownload;
pub use outcome::{Outcome, UndoPoint};
pub use progress::RestoreObserver;
pub use source::{Source, block_from};
pub use sqlite_files::database_name;
pub use workspace::{Workspace, name_for, private_directory};

/// How many files are restored at a time. Each thread holds a block of up to 4 MiB in memory, and a copy of it.
const THREADS: usize = 8;
