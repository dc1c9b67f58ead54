//! One node's copy of the recent changes of files, which it lays over its own version of the file tree.
//!
//! Ordinary files are stored in the *tree*, an internal database whose versions are numbered by their transaction
//! number (TXID). Recent changes are not in it yet: they are numbered *records*, which the Raft log has in *batches*. A
//! node answers reads from its tree with these records on top. A later transaction of the tree *folds* the records into
//! it, and the log entry [`Command::Folded`] then drops their batches from the cluster's [`State`].
//!
//! A node's own tree can lag behind its log, however. Suppose that the log has:
//!
//! | Entry | Content |
//! |---|---|
//! | 10 | The transaction that takes the tree to TXID 5 |
//! | 11 | A batch |
//! | 12 | The transaction that folds this batch, and takes the tree to TXID 6 |
//! | 13 | `Folded` up to entry 11 |
//!
//! While the node's tree is at TXID 4, it must not use the batch, which builds on TXID 5. At TXID 5 it needs the batch,
//! even if the state has dropped it already. Only from TXID 6 on can it forget the batch. [`ReceivedBatches`] keeps
//! track of these two TXIDs for each batch.
//!
//! It also remembers each node's newest record in each application's directory ([`LastRecord`]). A reader that waits for
//! another node's record learns from it that the record has arrived, even if its batch was dropped long ago.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::LoggedBatch;
use crate::cluster::{Command, State};
use litefs_py_base::{DatabaseName, NodeId};

/// A batch with the versions of the tree on top of which it belongs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ReceivedBatch {
    logged: Arc<LoggedBatch>,
    /// The TXID of the tree at this entry of the log. The batch belongs only on top of that tree or a later one.
    base_txid: u64,
    /// The TXID of a tree that has the records, once the log has said that they are folded.
    folded_txid: Option<u64>,
}

impl ReceivedBatch {
    fn is_in_tree(&self, local_txid: u64) -> bool {
        self.folded_txid.is_some_and(|folded| folded <= local_txid)
    }
}

/// The number of a node's newest record in a directory, and the TXID of the tree on which that record builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LastRecord {
    pub number: i64,
    pub tree_txid: u64,
}

/// The batches that this node has received from the log, and that its own tree may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ReceivedBatches {
    /// The batches in the order of the log.
    list: VecDeque<ReceivedBatch>,
    /// The newest record of each node in each directory. It stays here when its batch is dropped.
    last_records: BTreeMap<NodeId, BTreeMap<String, LastRecord>>,
    /// The TXID of the tree according to the log.
    logged_tree_txid: u64,
    /// The oldest TXID of a tree that the remaining batches complete. An older tree needs batches that were dropped.
    oldest_usable_txid: u64,
}

impl ReceivedBatches {
    /// Follows a command that the log has accepted as the entry `index`.
    pub fn apply(&mut self, index: u64, command: &Command) {
        if let Some(commit) = command.single_commit().filter(|commit| commit.database.is_tree()) {
            self.logged_tree_txid = commit.new.txid.0;
        }
        if let Some(batch) = command.batch() {
            self.add(Arc::new(LoggedBatch {
                index,
                node: command.id().node,
                batch: batch.clone(),
            }));
        }
        if let Command::Folded { index, .. } = command {
            self.note_folded(*index);
        }
    }

    /// Continues from a state, as after a Raft snapshot, in place of the entries before it. The state does not say on which
    /// tree each of its batches builds. They count as building on the state's own tree, the latest possible one, which is
    /// safe even if this node has missed earlier batches.
    pub fn continue_from_state(&mut self, state: &State) {
        let tree = state.database(&DatabaseName::tree());
        let tree_txid = tree.map_or(0, |tree| tree.position.txid.0);
        // The tree's TXID goes back only if the snapshot comes from another history, in which nothing here is valid.
        if tree_txid < self.oldest_usable_txid {
            *self = Self::default();
        }
        self.logged_tree_txid = tree_txid;
        // All batches before the state's first one are folded. If the state has none, all are.
        let first_index = state.batches().next().map_or(u64::MAX, |first| first.index);
        self.note_folded(first_index.saturating_sub(1));
        // Add the state's batches that this node has not received.
        let known_index = self.list.back().map_or(0, |last| last.logged.index);
        for logged in state.batches().filter(|logged| logged.index > known_index) {
            self.add(Arc::clone(logged));
        }
    }

    fn add(&mut self, logged: Arc<LoggedBatch>) {
        let tree_txid = self.logged_tree_txid;
        let record = LastRecord { number: logged.batch.last_number, tree_txid };
        // A node's proposals can overtake each other on their way to the leader, so keep the highest number.
        let by_directory = self.last_records.entry(logged.node).or_default();
        let newest = by_directory.entry(logged.batch.directory.clone()).or_insert(record);
        if newest.number < record.number {
            *newest = record;
        }
        self.list.push_back(ReceivedBatch { logged, base_txid: tree_txid, folded_txid: None });
    }

    /// Records that the log's present tree has the batches up to the entry `index`.
    fn note_folded(&mut self, index: u64) {
        for batch in self.list.iter_mut().take_while(|batch| batch.logged.index <= index) {
            batch.folded_txid.get_or_insert(self.logged_tree_txid);
        }
    }

    /// Returns the batches that build on the tree with this TXID or an earlier one. The caller names the entry `after_index`
    /// up to which it has the batches already, and those are left out. `None` means that this tree is too old by now, so
    /// the caller has to begin again with the newest one.
    pub fn on_top_of(&self, local_txid: u64, after_index: u64) -> Option<Vec<Arc<LoggedBatch>>> {
        if local_txid < self.oldest_usable_txid {
            return None;
        }
        let first = self.list.partition_point(|batch| batch.logged.index <= after_index);
        let usable = self.list.range(first..).take_while(|batch| batch.base_txid <= local_txid);
        Some(usable.map(|batch| Arc::clone(&batch.logged)).collect())
    }

    /// Drops the batches that the tree with this TXID has. Call this once the node's own tree has reached that TXID.
    pub fn drop_folded(&mut self, local_txid: u64) {
        while let Some(dropped) = self.list.pop_front_if(|batch| batch.is_in_tree(local_txid)) {
            self.oldest_usable_txid = self.oldest_usable_txid.max(dropped.folded_txid.unwrap_or(0));
        }
    }

    /// Returns the batches that the log has not declared as folded, and that the cluster's state therefore still has.
    pub fn in_state(&self) -> Vec<Arc<LoggedBatch>> {
        let kept = self.list.iter().filter(|batch| batch.folded_txid.is_none());
        kept.map(|batch| Arc::clone(&batch.logged)).collect()
    }

    /// Whether the tree with this TXID is known to have all batches up to the entry `index`.
    pub fn is_folded(&self, index: u64, local_txid: u64) -> bool {
        let mut earlier = self.list.iter().take_while(|batch| batch.logged.index <= index);
        earlier.all(|batch| batch.is_in_tree(local_txid))
    }

    /// Returns the newest record that the log has from this node in this directory.
    pub fn last_record(&self, node: NodeId, directory: &str) -> Option<LastRecord> {
        self.last_records.get(&node)?.get(directory).copied()
    }
}

#[cfg(test)]
mod tests;
