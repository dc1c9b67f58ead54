//! [`ClusterView`], the interface through which the code for directories and ordinary files (the crate `files`) uses
//! its node and the cluster. Nearly every method forwards to [`Shared`], of which that crate needs no other part.
//!
//! Directories and files are stored in a replicated database, the *tree*. Normally each change of a file is a
//! transaction of the tree. The later methods here serve two shortcuts for an application that runs on one node at a
//! time. That node is the only writer of the application's directory, for a period that is identified by a number, the
//! *epoch*.
//!
//! - **Records.** The node describes each change of a file in a small *record*, and puts a *batch* of records into one
//!   Raft log entry. Readers see the logged records on top of the tree, until a later transaction writes them into the
//!   tree, which is called *folding* them.
//! - **Write-behind.** A COMMIT returns before a quorum has it, and is *pending* until then. So that no client learns of
//!   a change that may still be lost, the application's network output is held back until a quorum has all earlier
//!   changes. Those include the *drafts*, the writes to open files that only this node has so far.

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

    /// The current epoch if this node is the only writer at this path, or `None` if it is not.
    pub fn own_epoch(self, path: &[u8]) -> Option<u64> {
        self.shared.own_epoch(path)
    }

    /// Delays the applying of the tree's next changes until the kernel's cache of names has expired. While this node is
    /// the only writer of a directory, the kernel may cache its names. Call this when other nodes can change them again.
    pub fn delay_tree_for_kernel_cache(self) {
        self.shared.delay_tree_for_kernel_cache();
    }

    /// A counter that rises after each change of the records that readers see on top of the tree.
    pub fn records_generation(self) -> u64 {
        self.shared.batches.generation()
    }

    /// The batches after the log entry `after_index` that a reader has to put on top of the tree as of the transaction
    /// `tree_txid`. Returns `None` if that state of the tree is too old, because it lacks batches that this node has
    /// dropped since. The reader then has to begin again with the newest state.
    pub fn batches_on(self, tree_txid: Txid, after_index: u64) -> Option<Vec<Arc<LoggedBatch>>> {
        self.shared.batches.lock().on_top_of(tree_txid.0, after_index)
    }

    /// The logged batches that no transaction has folded yet. As a side effect, this drops the batches from memory that
    /// the tree contains as of `tree_txid`, which has to be a transaction that this node's readers see.
    pub fn unfolded_batches(self, tree_txid: Txid) -> Vec<Arc<LoggedBatch>> {
        let mut batches = self.shared.batches.lock();
        batches.drop_folded(tree_txid.0);
        batches.in_state()
    }

    /// The number of this node's last record in a directory that the log has in a batch, or 0 if there is none.
    pub fn logged_number(self, directory: &str) -> i64 {
        self.shared
            .batches
            .lock()
            .last_record(self.own_id(), directory)
            .map_or(0, |last| last.number)
    }

    /// Registers the store of this node's records, from which they are taken to be sent to the log. Only the first call
    /// counts.
    pub fn set_record_store(self, store: Weak<dyn RecordStore>) {
        let _ = self.shared.pending.context.record_store.set(store);
    }

    /// Registers the object that commits the drafts when held output waits for them. Only the first call counts.
    pub fn set_draft_source(self, source: Weak<dyn DraftSource>) {
        let _ = self.shared.pending.context.draft_source.set(source);
    }

    /// Counts a write to the open file at this path, so that later output of its application waits for that write. It
    /// does nothing unless the application's output is held back. Call it with the lock of the file's draft.
    pub fn add_draft_write(self, path: &[u8]) {
        // An epoch has a counted queue only if its application's output is held back.
        if let Some(epoch) = self.own_epoch(path)
            && let Some(queue) = self.shared.pending.counted_queue(epoch)
        {
            queue.add_draft_write();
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

    /// Sends these records to the log, and returns whether all of them are decided. A record is decided when it is
    /// committed, or when its epoch has ended and it was moved out of the cluster's data. It can be awaited on any
    /// executor.
    pub async fn commit_records(
        self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        self.shared.commit_records(records).await
    }

    /// Calls `add`, which makes a record of this epoch. If the application's output is held back, the record is also
    /// counted, in order with the pending commits. The argument of `add` says whether a pending commit precedes the record.
    pub fn add_record<T>(self, epoch: u64, add: impl FnOnce(bool) -> T) -> T {
        let Some(queue) = self.shared.pending.counted_queue(epoch) else {
            let follows_commit = false;
            return add(follows_commit);
        };
        queue.add_record(add)
    }

    /// Sets the function that says whether a process has lost an `flock` or `fcntl` lock, which another node may have by
    /// now. Such a process must not commit. Only the first call counts.
    pub fn set_lost_lock_check(self, lost_locks: LostLockCheck) {
        self.shared.set_lost_lock_check(lost_locks);
    }
}
