//! [`ClusterView`], the interface through which the code for directories and ordinary files (the crate `files`) uses
//! its node and the cluster. Nearly every method forwards to [`Shared`], of which that crate needs no other part.
//!
//! Directories and files are stored in a replicated database, the *tree*. The methods use these further terms:
//!
//! - A *grant* is the right of one node to run an application, and the *epoch* is the grant's number. While the
//!   application runs, that node is the *sole writer* of its directory.
//! - The sole writer logs each change of files as a *record*, and one log entry has a *batch* of them. Readers see the
//!   records on top of the tree, until a later transaction *folds* them into it.
//! - With write-behind, a commit is *pending*: it has returned before a quorum has it. The *output gate* then holds the
//!   application's network output until a quorum has all earlier changes. Those include *drafts*, the writes to open
//!   files that only this node has so far.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle as Runtime;

use super::consensus::wait_limit::Callers;
use super::database::{LostLockCheck, Shared};
use super::pending::{AllPending, DraftSource, RecordStore};
use super::settings::Settings;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{NodeId, QuorumSet, Txid};
use litefs_py_logic::cluster::LoggedBatch;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::pending::UncommittedRecords;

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
    // RENAME me -> own_id
    pub fn me(self) -> NodeId {
        self.shared.group.me()
    }

    /// The other members.
    pub fn others(self) -> Vec<NodeId> {
        self.shared.group.others()
    }

    /// The members that vote.
    pub fn quorum_set(self) -> QuorumSet {
        self.shared.group.quorum_set()
    }

    /// The nodes of which a quorum has to store what this node writes now.
    pub fn write_quorum_set(self) -> QuorumSet {
        self.shared.group.write_quorum_set()
    }

    /// Whether this node leads, and has applied all entries of earlier terms.
    pub fn leads(self) -> bool {
        self.shared.leadership().ready
    }

    /// Whether a quorum has answered so recently that a change may be tried.
    // RENAME hears_majority -> has_recent_quorum
    pub fn hears_majority(self) -> bool {
        self.shared.hears_majority()
    }

    /// Fails unless a quorum answers now. A call that keeps a directory locked asks this before it proposes its change,
    /// so that it does not block the directory during an outage. It can be awaited on any executor.
    pub async fn confirm_quorum(self) -> Result<(), TransferError> {
        self.shared.confirm_quorum().await
    }

    /// Finds out whether a process that waits for a quorum has been killed.
    pub fn callers(self) -> &'a Callers {
        &self.shared.callers
    }

    pub fn is_read_only(self) -> bool {
        self.shared.is_read_only()
    }

    /// Whether the node has stopped, and applies no more log entries.
    pub fn is_stopped(self) -> bool {
        self.shared.stopped.load(Ordering::Acquire)
    }

    pub fn settings(self) -> Settings {
        self.shared.settings.now()
    }

    pub fn runtime(self) -> &'a Runtime {
        &self.shared.runtime
    }

    /// Makes the log's commit index durable, so that no file gets ahead of what the log replays. It blocks the thread.
    pub fn sync_committed_mark(self) -> io::Result<()> {
        self.shared.group.sync_committed_mark()
    }

    /// The applications as far as this node has applied the log. It is the same `Arc` until they change.
    pub fn applications(self) -> Arc<Applications> {
        Arc::clone(&self.shared.applications.borrow())
    }

    /// The epoch in which this node is the sole writer at this path, or `None` if it is not.
    pub fn own_epoch(self, path: &[u8]) -> Option<u64> {
        self.shared.own_epoch(path)
    }

    /// Holds back the tree's next changes until the kernel's cache of names has expired. Call it when this node stops
    /// being the sole writer of a name, which the kernel may have cached on that assumption.
    // RENAME outlast_kernel_cache -> delay_tree_for_kernel_cache
    pub fn outlast_kernel_cache(self) {
        self.shared.delay_tree_for_kernel_cache();
    }

    /// A counter that rises after each change of the records that readers see on top of the tree.
    pub fn records_generation(self) -> u64 {
        self.shared.batches.generation()
    }

    /// The batches after the log entry `index` that belong on top of the tree at the transaction `tree`. Returns `None`
    /// if the tree is too old for them.
    pub fn batches_on(self, tree: Txid, index: u64) -> Option<Vec<Arc<LoggedBatch>>> {
        self.shared.batches.lock().shown_on(tree.0, index)
    }

    /// The batches that the cluster's state still has. It first forgets those that the tree has folded by the
    /// transaction `tree`.
    pub fn unfolded_batches(self, tree: Txid) -> Vec<Arc<LoggedBatch>> {
        let mut batches = self.shared.batches.lock();
        batches.drop_folded(tree.0);
        batches.in_state()
    }

    /// The number of this node's last record in a directory that the log has in a batch, or 0 if there is none.
    pub fn logged_number(self, directory: &str) -> i64 {
        self.shared.batches.lock().last_of(self.me(), directory).map_or(0, |last| last.number)
    }

    /// Sets where the queues that send the applications' changes find the records. Only the first call counts.
    // RENAME find_records_in -> set_record_store
    pub fn find_records_in(self, store: Weak<dyn RecordStore>) {
        let _ = self.shared.pending.context.record_store.set(store);
    }

    /// Sets where the output gate finds the drafts. Only the first call counts.
    // RENAME find_drafts_in -> set_draft_source
    pub fn find_drafts_in(self, source: Weak<dyn DraftSource>) {
        let _ = self.shared.pending.context.draft_source.set(source);
    }

    /// Counts a write to the open file at this path, if its application has an output gate. Call it with the draft's
    /// lock.
    pub fn add_draft_write(self, path: &[u8]) {
        if let Some(changes) = self.own_epoch(path).and_then(|epoch| self.shared.pending.of(epoch))
        {
            changes.add_draft_write();
        }
    }

    /// The queues of the commits and records that no quorum has yet.
    pub fn pending(self) -> &'a AllPending {
        &self.shared.pending
    }

    /// Waits until the log has decided the pending commits that a change at this path must not overtake. Returns
    /// whether they were committed. It can be awaited on any executor.
    pub async fn commit_pending(
        self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.shared.commit_pending(path, timeout).await
    }

    /// Sends these records, and returns whether all of them are committed, or set aside because their epoch has ended.
    /// It can be awaited on any executor.
    pub async fn commit_records(
        self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        self.shared.commit_records(records).await
    }

    /// Runs `add`, which makes a record of this epoch, in order with the application's pending commits. The argument of
    /// `add` says whether the record follows a pending commit.
    pub fn add_record<T>(self, epoch: u64, add: impl FnOnce(bool) -> T) -> T {
        let Some(changes) = self.shared.pending.of(epoch) else {
            let follows_commit = false;
            return add(follows_commit);
        };
        changes.add_record(add)
    }

    /// Sets the function that says whether a process has lost a file lock, and so must not commit. Only the first call
    /// counts.
    // RENAME find_lost_locks_by -> set_lost_lock_check
    pub fn find_lost_locks_by(self, lost_locks: LostLockCheck) {
        self.shared.set_lost_lock_check(lost_locks);
    }
}
