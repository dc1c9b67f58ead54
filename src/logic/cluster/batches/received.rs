//! The batches that a node has received from the log, until its tree has them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::LoggedBatch;
use crate::cluster::{Command, State};
use litefs_py_base::{DatabaseName, NodeId};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ReceivedBatch {
    logged: Arc<LoggedBatch>,
    /// The TXID of the tree at this entry of the log. The batch is shown only on top of that tree or a later one.
    tree_txid: u64,
    /// The log has said that the tree with this TXID has the records.
    folded_txid: Option<u64>,
}

impl ReceivedBatch {
    fn is_in_tree(&self, txid: u64) -> bool {
        self.folded_txid.is_some_and(|folded| folded <= txid)
    }
}

/// The newest record of a node in a directory, and the TXID that the tree needs for showing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LastRecord {
    pub number: i64,
    pub tree_txid: u64,
}

/// It follows the batches of the cluster's state. But the files of the tree may lag behind the log, so it keeps each batch
/// until this node *shows* a tree that has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ReceivedBatches {
    list: VecDeque<ReceivedBatch>,
    last_records: BTreeMap<NodeId, BTreeMap<String, LastRecord>>,
    /// The TXID of the tree in the log.
    tree_txid: u64,
    /// An older tree than this one needs batches that are gone.
    needed_txid: u64,
}

impl ReceivedBatches {
    /// Takes a command that the log has accepted.
    pub fn apply(&mut self, index: u64, command: &Command) {
        if let Some(commit) = command.commit().filter(|commit| commit.database.is_tree()) {
            self.tree_txid = commit.new.txid.0;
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

    /// Takes a state in place of the entries before it. Its batches wait for its tree, because this node may have missed
    /// earlier ones.
    pub fn take_state(&mut self, state: &State) {
        let tree = state.database(&DatabaseName::of_tree());
        let tree_txid = tree.map_or(0, |tree| tree.position.txid.0);
        // Only the snapshot of another history has an older tree.
        if tree_txid < self.needed_txid {
            *self = Self::default();
        }
        self.tree_txid = tree_txid;
        let first_index = state.batches().next().map_or(u64::MAX, |first| first.index);
        self.note_folded(first_index.saturating_sub(1));
        let known_index = self.list.back().map_or(0, |last| last.logged.index);
        for logged in state.batches().filter(|logged| logged.index > known_index) {
            self.add(Arc::clone(logged));
        }
    }

    fn add(&mut self, logged: Arc<LoggedBatch>) {
        let tree_txid = self.tree_txid;
        let last = LastRecord { number: logged.batch.last_number, tree_txid };
        let of_node = self.last_records.entry(logged.node).or_default();
        let known = of_node.entry(logged.batch.directory.clone()).or_insert(last);
        if known.number < last.number {
            *known = last;
        }
        self.list.push_back(ReceivedBatch { logged, tree_txid, folded_txid: None });
    }

    fn note_folded(&mut self, index: u64) {
        for batch in self.list.iter_mut().take_while(|batch| batch.logged.index <= index) {
            batch.folded_txid.get_or_insert(self.tree_txid);
        }
    }

    /// The batches after the entry `index` that are shown on top of the tree with this TXID. `None`: that tree is too old
    /// now, so the caller has to begin with the newest one.
    pub fn shown_on(&self, txid: u64, index: u64) -> Option<Vec<Arc<LoggedBatch>>> {
        let first = self.list.partition_point(|batch| batch.logged.index <= index);
        let shown = self.list.range(first..).take_while(|batch| batch.tree_txid <= txid);
        (txid >= self.needed_txid).then(|| shown.map(|batch| Arc::clone(&batch.logged)).collect())
    }

    /// Drops the batches that the tree with this TXID has, which this node shows.
    pub fn drop_folded(&mut self, txid: u64) {
        while let Some(dropped) = self.list.pop_front_if(|batch| batch.is_in_tree(txid)) {
            self.needed_txid = self.needed_txid.max(dropped.folded_txid.unwrap_or(0));
        }
    }

    /// The batches that the cluster's state still has.
    pub fn in_state(&self) -> Vec<Arc<LoggedBatch>> {
        let kept = self.list.iter().filter(|batch| batch.folded_txid.is_none());
        kept.map(|batch| Arc::clone(&batch.logged)).collect()
    }

    /// Whether the tree with this TXID is known to have all batches up to the entry `index`.
    pub fn is_folded(&self, index: u64, txid: u64) -> bool {
        let mut earlier = self.list.iter().take_while(|batch| batch.logged.index <= index);
        earlier.all(|batch| batch.is_in_tree(txid))
    }

    pub fn last_of(&self, node: NodeId, directory: &str) -> Option<LastRecord> {
        self.last_records.get(&node)?.get(directory).copied()
    }
}

#[cfg(test)]
mod tests;
