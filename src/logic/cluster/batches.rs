//! The changes of ordinary files that the Raft log has accepted, until the tree has them too.
//!
//! The *tree* is the internal database that stores directories and files. A transaction of it is costly, so the node
//! with an application's *grant*, the sole right to write its directory, takes a shortcut:
//!
//! 1. The node describes each change, such as a write or a rename, as a numbered *record*. It proposes the records to
//!    the log in a [`Batch`].
//! 2. The cluster's state keeps each accepted batch in [`Batches`]. Every node answers reads from its tree with these
//!    records laid on top.
//! 3. A later transaction of the tree *folds* the records into it: it makes their changes in the tree's tables, and
//!    stores the number of the last record there ([`Marks`]). The batches can then be dropped.
//!
//! A batch repeats all records that its node does not yet know to be committed, and whoever applies it skips the
//! numbers that it has seen. So batches may be lost, repeated or overtaken, and the records still take effect once and
//! in order.

mod received;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
pub use received::{LastRecord, ReceivedBatches};

/// The records of one application's directory that one log entry has.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The directory of the application.
    pub directory: String,
    /// The number of the grant under which the records were made.
    pub epoch: u64,
    /// The number of the last record.
    pub last_number: i64,
    /// The encoded records, which only the crate `files` reads.
    pub records: Bytes,
}

/// A batch that the log has accepted, with the index of its entry and the node that made it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LoggedBatch {
    pub index: u64,
    pub node: NodeId,
    pub batch: Batch,
}

/// The accepted batches in the order of the log. They are a part of the state, so every snapshot has them, and a purge
/// of the log loses none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Batches(VecDeque<Arc<LoggedBatch>>);

impl Batches {
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Arc<LoggedBatch>> {
        self.0.iter()
    }

    pub fn add(&mut self, index: u64, node: NodeId, batch: &Batch) {
        self.0.push_back(Arc::new(LoggedBatch { index, node, batch: batch.clone() }));
    }

    /// Drops the batches of the entries up to `index`, which the tree has.
    pub fn drop_up_to(&mut self, index: u64) {
        self.0.drain(..self.0.partition_point(|logged| logged.index <= index));
    }

    /// Whether the batches are in order, and none is from after the last applied entry. This validates a decoded state.
    pub fn is_consistent(&self, applied_index: u64) -> bool {
        self.0.iter().is_sorted_by(|earlier, later| earlier.index < later.index)
            && self.0.back().is_none_or(|last| last.index <= applied_index)
    }
}

/// Which records a tree already has. For each node and directory, the *mark* is the number up to which the records have
/// taken effect, or never will.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Marks(BTreeMap<NodeId, BTreeMap<String, i64>>);

impl Marks {
    /// Returns the mark of this node and directory, which is 0 before the first record.
    pub fn get(&self, node: NodeId, directory: &str) -> i64 {
        self.0.get(&node).and_then(|marks| marks.get(directory)).copied().unwrap_or(0)
    }

    /// Returns each mark with its node and directory.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, &str, i64)> {
        self.0.iter().flat_map(|(node, marks)| {
            marks.iter().map(|(directory, number)| (*node, directory.as_str(), *number))
        })
    }

    /// Raises the mark to the number of a record, and returns whether that record is new. The caller applies only a new
    /// record, so that none takes effect twice when a batch repeats it.
    pub fn raise(&mut self, node: NodeId, directory: &str, number: i64) -> bool {
        let is_higher = number > self.get(node, directory);
        if is_higher {
            self.0.entry(node).or_default().insert(directory.to_owned(), number);
        }
        is_higher
    }

    /// Raises each mark to at least that of `other`.
    pub fn raise_to(&mut self, other: &Self) {
        for (node, directory, number) in other.all() {
            self.raise(node, directory, number);
        }
    }

    /// Whether the marks cover all records of this batch.
    pub fn has(&self, logged: &LoggedBatch) -> bool {
        logged.batch.last_number <= self.get(logged.node, &logged.batch.directory)
    }

    /// Returns the log index of the first of these batches that the tree lacks.
    pub fn first_unfolded<'a>(
        &self,
        mut batches: impl Iterator<Item = &'a Arc<LoggedBatch>>,
    ) -> Option<u64> {
        batches.find(|logged| !self.has(logged)).map(|logged| logged.index)
    }
}

#[cfg(test)]
mod tests;
