//! [`Context`], the state and the services that all parts of [`Files`](crate::Files) share.

use std::io;
use std::sync::Arc;

use super::held_locks::LeaseTiming;
use super::kernel::Notifier;
use super::leases::Leases;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::queue::CommitQueue;
use super::records::{Committer, Recorder};
use super::sending::Sender;
use super::state::Start;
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

impl Context {
    /// Starts the commit queue, loads the file locks of the previous daemon, and builds the other services.
    pub fn load(
        tree: Arc<Tree>,
        open_files: &Arc<OpenFiles>,
        lease: LeaseTiming,
        start: Start,
    ) -> io::Result<Arc<Self>> {
        let runtime = tree.databases.cluster().runtime().clone();
        let queue = Arc::new(CommitQueue::start(Arc::clone(&tree))?);
        let committer = Committer::new(&tree, &queue);
        let recorder = Arc::new(Recorder::new(&tree, &queue, &committer));
        let notifier = Arc::new(Notifier::new(Pool::new(&runtime)));
        let sender = Arc::new(Sender::new(&tree, &queue));
        let leases = Arc::new(Leases::load(&tree, &queue, open_files, lease, start));
        // A program that has lost a file lock must not commit to a database either.
        let held = Arc::clone(leases.local_locks());
        tree.databases.cluster().set_lost_lock_check(Box::new(move |pid| held.check(pid).is_err()));
        Ok(Arc::new(Self {
            recorder,
            committer,
            leases,
            notifier,
            open_files: Arc::clone(open_files),
            sender,
            slow_pool: Pool::new(&runtime),
            queue,
            tree,
        }))
    }
}
