//! [`ClusterView`], the interface through which the code for directories and ordinary files (the crate `files`) uses
//! its node and the cluster. Nearly every method forwards to [`Shared`], of which that crate needs no other part.
//!
//! This file has what the node knows of the cluster and of itself. Two further parts serve an application that runs on
//! one node at a time: [`records`] for its logged changes of files, and [`write_behind`] for the changes that have
//! returned to it before a quorum has them.

mod records;
mod write_behind;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::runtime::Handle as Runtime;

use super::consensus::caller_watch::CallerWatcher;
use super::database::{LostLockCheck, Shared};
use super::settings::Settings;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{NodeId, QuorumSet};
use litefs_py_logic::cluster::applications::Applications;

/// A borrowed view of the node's [`Shared`] context.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    shared: &'a Arc<Shared>,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>) -> Self {
        Self { shared }
    }

    /// This node's id.
    pub fn own_id(self) -> NodeId {
        self.shared.group.own_id()
    }

    /// The other members.
    pub fn others(self) -> Vec<NodeId> {
        self.shared.group.others()
    }

    /// The members that vote.
    pub fn quorum_set(self) -> QuorumSet {
        self.shared.group.quorum_set()
    }

    /// The nodes of which a quorum has to store what this node writes now. This is [`Self::quorum_set`], unless the node
    /// is one of two and works alone, with the vote of their tie-breaker.
    pub fn write_quorum_set(self) -> QuorumSet {
        self.shared.group.write_quorum_set()
    }

    /// Whether this node leads, and has applied all entries of earlier terms.
    pub fn leads(self) -> bool {
        self.shared.leadership().ready
    }

    /// Whether a quorum has answered so recently that a change may be tried.
    pub fn has_recent_quorum(self) -> bool {
        self.shared.has_recent_quorum()
    }

    /// Fails unless a quorum answers now. The kernel keeps a directory locked during a call such as `rename`, so such a
    /// call asks this before it proposes its change. It then fails during an outage, instead of blocking the directory.
    /// It can be awaited on any executor.
    pub async fn confirm_quorum(self) -> Result<(), TransferError> {
        self.shared.confirm_quorum().await
    }

    /// The watcher that finds out whether a process that waits for a quorum has been killed.
    pub fn caller_watcher(self) -> &'a CallerWatcher {
        &self.shared.caller_watcher
    }

    pub fn is_read_only(self) -> bool {
        self.shared.is_read_only()
    }

    /// Whether the node has stopped, and applies no more log entries.
    pub fn is_stopped(self) -> bool {
        self.shared.stopped.load(Ordering::Acquire)
    }

    pub fn settings(self) -> Settings {
        self.shared.settings.current()
    }

    pub fn runtime(self) -> &'a Runtime {
        &self.shared.runtime
    }

    /// Syncs the log's commit index to disk, so that after a power loss no file has a change that the log does not
    /// replay. It blocks the thread.
    pub fn sync_committed_mark(self) -> io::Result<()> {
        self.shared.group.sync_committed_mark()
    }

    /// The applications as far as this node has applied the log. It is the same `Arc` until they change.
    pub fn applications(self) -> Arc<Applications> {
        Arc::clone(&self.shared.applications.borrow())
    }

    /// If this node runs the application that owns this path, and so is the only writer there, returns the *epoch*, the
    /// number of this run.
    pub fn sole_writer_epoch(self, path: &[u8]) -> Option<u64> {
        self.shared.sole_writer_epoch(path)
    }

    /// Call this when this node stops being the only writer of a directory. Until then, the kernel was allowed to cache its
    /// names. So other nodes' changes of files are not applied here before that cache has expired.
    pub fn delay_file_changes_until_cache_expires(self) {
        self.shared.delay_tree_for_kernel_cache();
    }

    /// Sets the function that says whether a process has lost an `flock` or `fcntl` lock, which another node may have by
    /// now. Such a process must not commit. Only the first call counts.
    pub fn set_lost_lock_check(self, lost_locks: LostLockCheck) {
        self.shared.set_lost_lock_check(lost_locks);
    }
}
