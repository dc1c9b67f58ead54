//! The part of [`ClusterView`] that deals with *records*.
//!
//! Directories and files are stored in a replicated database, the *tree*. The node that runs an application describes
//! each change of its files in a small record, and puts a *batch* of records into one Raft log entry. Readers see the
//! batches on top of the tree, until a later transaction *folds* them, that is, writes them into the tree.

use std::sync::{Arc, Weak};

use super::ClusterView;
use crate::pending::RecordStore;
use litefs_py_base::Txid;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::cluster::LoggedBatch;
use litefs_py_logic::pending::UncommittedRecords;

impl ClusterView<'_> {
    /// A counter that rises after each change of the records that readers see on top of the tree.
    pub fn records_generation(self) -> u64 {
        self.shared.committed_batches.generation()
    }

    /// The batches that a reader has to put on top of the tree as of the transaction `tree_txid`. The reader already has
    /// those up to the log entry `after_index`.
    ///
    /// Returns `None` if a later transaction has folded some of them, and this node has dropped those from memory. The
    /// reader then has to begin again with the newest tree.
    pub fn batches_on_top_of(
        self,
        tree_txid: Txid,
        after_index: u64,
    ) -> Option<Vec<Arc<LoggedBatch>>> {
        self.shared.committed_batches.lock().on_top_of(tree_txid.0, after_index)
    }

    /// Drops the batches from memory that are folded as of `tree_txid`, and returns those that the cluster still keeps.
    /// This node's readers must already see that transaction.
    pub fn prune_and_list_batches(self, tree_txid: Txid) -> Vec<Arc<LoggedBatch>> {
        let mut batches = self.shared.committed_batches.lock();
        batches.drop_folded(tree_txid.0);
        batches.in_state()
    }

    /// The number of this node's last record in a directory that the log has in a batch, or 0 if there is none.
    pub fn last_logged_record_number(self, directory: &str) -> i64 {
        self.shared
            .committed_batches
            .lock()
            .last_record(self.own_id(), directory)
            .map_or(0, |last| last.number)
    }

    /// Registers the store of this node's records, from which they are taken to be sent to the log. Only the first call
    /// counts.
    pub fn set_record_store(self, store: Weak<dyn RecordStore>) {
        let _ = self.shared.pending.context.record_store.set(store);
    }

    /// Sends these records to the log, and returns whether none of them is left to send. Each is then committed, or is
    /// in `lost+found` because this node has lost the right to run the application. It can be awaited on any executor.
    pub async fn commit_records(
        self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        self.shared.commit_records(records).await
    }
}
