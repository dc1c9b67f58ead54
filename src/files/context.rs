//! [`Context`], the state and the services that all parts of [`Files`](crate::Files) share.

use std::sync::Arc;

use super::kernel::Notifier;
use super::leases::Leases;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::queue::CommitQueue;
use super::records::{Committer, Recorder};
use super::sending::Sender;
use super::tree::Tree;

/// The lower layer of the crate, which each part that answers calls holds as one `Arc`.
///
/// None of its members may hold the context or such a part, because that would be a reference cycle.
pub struct Context {
    /// Replicates a change as a [record](crate::records) where that is possible, and otherwise as a transaction.
    pub recorder: Arc<Recorder>,
    /// Waits until a quorum has this node's records.
    pub committer: Arc<Committer>,
    /// Keeps the file locks of this node's programs.
    pub leases: Arc<Leases>,
    /// Invalidates the kernel's cache.
    pub notifier: Arc<Notifier>,
    /// The files that are open on this node, with their unpublished writes.
    pub open_files: Arc<OpenFiles>,
    /// Uploads content ahead of its commit.
    pub sender: Arc<Sender>,
    /// The threads for calls that copy databases, or ask other nodes.
    pub slow_pool: Pool,
    /// Commits transactions of the tree.
    pub queue: Arc<CommitQueue>,
    /// The replicated SQLite database of all directories, ordinary files and file locks.
    pub tree: Arc<Tree>,
}
