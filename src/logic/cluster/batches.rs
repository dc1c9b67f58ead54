//! The changes of files that the log has as records, until the tree has them too.
//!
//! The sole writer of a directory numbers its records, and sends them in *batches*. Every node shows them on top of its
//! tree. Each transaction of the tree *folds* them into it, and notes there the last number that it has.
//!
//! Rule 132: a batch has all records that its node does not know to be committed, and a reader skips the numbers that it
//! has passed. So batches may be lost, repeated or overtaken, and the records still take effect once and in order.

mod marks;
mod received;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::applications::Applications;
use litefs_py_base::NodeId;
pub use marks::Marks;
pub use received::{LastRecord, ReceivedBatches};

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The directory of the application.
    pub directory: String,
    /// The epoch in which the records were made.
    pub epoch: u64,
    /// The number of the last record.
    pub last_number: i64,
    /// The records, which only the crate `files` reads.
    pub records: Bytes,
}

impl Applications {
    /// Rule 133: whether this node still has the grant under which it made records in this directory. Otherwise they
    /// could replace newer work.
    pub fn has_grant(&self, node: NodeId, directory: &str, epoch: u64) -> bool {
        let grant = self.owner_of(directory.as_bytes()).and_then(|(_, owner)| owner.grant);
        grant.is_some_and(|grant| grant.node == node && grant.epoch == epoch)
    }
}

/// A batch that the log has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LoggedBatch {
    pub index: u64,
    pub node: NodeId,
    pub batch: Batch,
}

/// The accepted batches in the order of the log. They are a part of the state, so every snapshot has them, and a purge
/// of the log loses none (Rule 135).
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Batches(VecDeque<Arc<LoggedBatch>>);

impl Batches {
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Arc<LoggedBatch>> {
        self.0.iter()
    }

    pub fn add(&mut self, index: u64, node: NodeId, batch: &Batch) {
        self.0.push_back(Arc::new(LoggedBatch { index, node, batch: batch.clone() }));
    }

    pub fn drop_up_to(&mut self, index: u64) {
        self.0.drain(..self.0.partition_point(|logged| logged.index <= index));
    }

    pub fn is_consistent(&self, applied_index: u64) -> bool {
        self.0.iter().is_sorted_by(|earlier, later| earlier.index < later.index)
            && self.0.back().is_none_or(|last| last.index <= applied_index)
    }
}

#[cfg(test)]
mod tests;
