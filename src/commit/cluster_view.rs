//! What the directories and ordinary files know of their node and its cluster. They use no other part of [`Shared`].

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle as Runtime;

use super::consensus::callers::Callers;
use super::database::{LostLocks, Shared};
use super::pending::{AllPending, DraftSource, RecordStore};
use super::settings::Settings;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{NodeId, QuorumSet, Txid};
use litefs_py_logic::cluster::LoggedBatch;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::pending::UncommittedRecords;

#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    shared: &'a Arc<Shared>,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>) -> Self {
        Self { shared }
    }

    pub fn me(self) -> NodeId {
        self.shared.group.me()
    }

    pub fn others(self) -> Vec<NodeId> {
        self.shared.group.others()
    }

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
    pub fn hears_majority(self) -> bool {
        self.shared.hears_majority()
    }

    /// Rule 145: fails unless a quorum answers now. Works with any executor.
    pub async fn confirm_quorum(self) -> Result<(), TransferError> {
        self.shared.confirm_quorum().await
    }

    pub fn callers(self) -> &'a Callers {
        &self.shared.callers
    }

    pub fn is_read_only(self) -> bool {
        self.shared.is_read_only()
    }

    pub fn is_stopped(self) -> bool {
        self.shared.stopped.load(Ordering::Acquire)
    }

    pub fn settings(self) -> Settings {
        self.shared.settings.now()
    }

    pub fn runtime(self) -> &'a Runtime {
        &self.shared.runtime
    }

    /// Makes the log's committed mark durable (Rule 10). Blocks.
    pub fn sync_committed_mark(self) -> io::Result<()> {
        self.shared.group.sync_committed_mark()
    }

    /// The applications as far as this node has applied the log. It is the same `Arc` until they change.
    pub fn applications(self) -> Arc<Applications> {
        Arc::clone(&self.shared.applications.borrow())
    }

    /// The epoch in which only this node writes at this path.
    pub fn own_epoch(self, path: &[u8]) -> Option<u64> {
        self.shared.own_epoch(path)
    }

    /// Rule 87: holds back the tree's next changes, because this node has just stopped being the sole writer of something.
    pub fn outlast_kernel_cache(self) {
        self.shared.outlast_kernel_cache();
    }

    /// It rises after each change of the records that this node shows on top of its tree.
    pub fn records_generation(self) -> u64 {
        self.shared.batches.generation()
    }

    /// The batches after the entry `index` that belong on top of this tree. `None`: the tree is too old for them.
    pub fn batches_on(self, tree: Txid, index: u64) -> Option<Vec<Arc<LoggedBatch>>> {
        self.shared.batches.lock().shown_on(tree.0, index)
    }

    /// The batches that the cluster's state still has. It first forgets those that this tree has folded.
    pub fn unfolded_batches(self, tree: Txid) -> Vec<Arc<LoggedBatch>> {
        let mut batches = self.shared.batches.lock();
        batches.drop_folded(tree.0);
        batches.in_state()
    }

    /// The number of this node's last record in a directory that the log has in a batch.
    pub fn logged_number(self, directory: &str) -> i64 {
        self.shared.batches.lock().last_of(self.me(), directory).map_or(0, |last| last.number)
    }

    /// Says where the applications' queues find their records. Only the first call counts.
    pub fn find_records_in(self, store: Weak<dyn RecordStore>) {
        let _ = self.shared.pending.node.record_store.set(store);
    }

    /// Says where the output gate finds the writes to open files. Only the first call counts.
    pub fn find_drafts_in(self, source: Weak<dyn DraftSource>) {
        let _ = self.shared.pending.node.draft_source.set(source);
    }

    /// Counts a write to the open file at this path, if its application has an output gate. Call it with the draft's lock.
    pub fn add_draft_write(self, path: &[u8]) {
        if let Some(changes) = self.own_epoch(path).and_then(|it| self.shared.pending.of(it)) {
            changes.add_draft_write();
        }
    }

    pub fn pending(self) -> &'a AllPending {
        &self.shared.pending
    }

    /// Rule 201: waits until the pending commits that a change at this path must not overtake are decided. Returns whether
    /// they were committed. Works with any executor.
    pub async fn commit_pending(
        self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.shared.commit_pending(path, timeout).await
    }

    /// Sends these records, and returns whether all of them are committed or set aside. Works with any executor.
    pub async fn commit_records(
        self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        self.shared.commit_records(records).await
    }

    /// Runs `add`, which makes a record of this epoch, as one step of the application's history. It is told whether the
    /// record follows a pending commit.
    pub fn add_record<T>(self, epoch: u64, add: impl FnOnce(bool) -> T) -> T {
        let Some(changes) = self.shared.pending.of(epoch) else {
            let follows_commit = false;
            return add(follows_commit);
        };
        changes.add_record(add)
    }

    /// Rule 142: says how to find out that a process must not commit. Only the first call counts.
    pub fn find_lost_locks_by(self, lost_locks: LostLocks) {
        self.shared.find_lost_locks_by(lost_locks);
    }
}
