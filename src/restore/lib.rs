//! Brings a path of the mount back from the backup: to a new place ([`copy_out()`]), into the cluster ([`in_place`]), or
//! as the first state of a [`new_cluster`].
//!
//! A restore first finds the [`Contents`] that the path had. It then [`downloads`] all that it needs into a
//! [`Workspace`] and checks it, and only then changes the destination. The workspace outlasts an interruption, so the
//! same command resumes. Everything here blocks, and runs in the command's process, not in a node.
#![forbid(unsafe_code)]

mod contents;
mod copy_out;
mod downloads;
mod error;
mod find;
mod in_place;
mod new_cluster;
mod privacy;
mod progress;
mod source;
#[cfg(test)]
mod tests;
mod workspace;

pub use contents::{Contents, Item, as_of, database_name, is_needed_for, warn_of_time};
pub use copy_out::copy_out;
pub use downloads::{Outcome, UndoPoint};
pub use error::{Damage, NodeError, RestoreError};
pub use find::{Owner, find};
pub use in_place::{InPlace, Mount, Options, Undo};
pub use new_cluster::NewCluster;
pub use progress::Observer;
pub use source::{Source, block_from};
pub use workspace::{Workspace, name_for, private_directory};

/// How many files are restored at a time. Each thread holds a block of up to 4 MiB in memory, and a copy of it.
const THREADS: usize = 8;
