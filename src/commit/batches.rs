//! The batches of records that this node has received from the log, until its tree has them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, LoggedBatch, State};

#[derive(Debug, Clone)]
pub struct ReceivedBatch {
    pub logged: Arc<LoggedBatch>,
    /// The TXID of the tree at this entry of the log. The batch is shown only on top of that tree or a later one.
    pub tree_txid: u64,
    /// The log has said that the tree with this TXID has the records.
    folded_txid: Option<u64>,
}

/// The newest record of a node in a directory.
#[derive(Debug, Clone, Copy)]
pub struct LastRecord {
    pub number: i64,
    pub tree_txid: u64,
}

#[derive(Default)]
struct Received {
    list: VecDeque<ReceivedBatch>,
    last_records: BTreeMap<NodeId, BTreeMap<String, LastRecord>>,
    /// The TXID of the tree in the log. The files may lag behind it.
    tree_txid: u64,
    /// An older tree than this one needs batches that are gone.
    needed_txid: u64,
}

/// It follows the batches of the cluster's state, but keeps each one until this node *shows* a tree that has it. The
/// thread that applies the log adds a batch before any database gets that entry or a later one (Rule 73).
#[derive(Default)]
pub struct ReceivedBatches {
    received: Mutex<Received>,
    generation: AtomicU64,
}

impl Received {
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
}

impl ReceivedBatches {
    /// Takes a command that the log has accepted.
    pub(crate) fn apply(&self, index: u64, command: &Command) {
        if let Some(commit) = command.commit().filter(|commit| commit.database.is_tree()) {
            self.received.lock().tree_txid = commit.new.txid.0;
        }
        if let Some(batch) = command.batch() {
            let logged = LoggedBatch { index, node: command.id().node, batch: batch.clone() };
            self.received.lock().add(Arc::new(logged));
            self.generation.fetch_add(1, Ordering::SeqCst);
        }
        if let Command::Folded { index, .. } = command {
            self.received.lock().note_folded(*index);
        }
    }

    /// Takes a state in place of the entries before it. Its batches wait for its tree, because this node may have missed
    /// earlier ones.
    pub(crate) fn take_state(&self, state: &State) {
        let mut received = self.received.lock();
        let tree = state.database(&DatabaseName::of_tree());
        received.tree_txid = tree.map_or(0, |tree| tree.position.txid.0);
        // Only the snapshot of another history has an older tree.
        if received.tree_txid < received.needed_txid {
            *received = Received { tree_txid: received.tree_txid, ..Received::default() };
        }
        let first_index = state.batches().next().map_or(u64::MAX, |first| first.index);
        received.note_folded(first_index.saturating_sub(1));
        let known_index = received.list.back().map_or(0, |last| last.logged.index);
        for logged in state.batches().filter(|logged| logged.index > known_index) {
            received.add(Arc::clone(logged));
        }
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// A grant decides whether a node shows the records that only it has.
    pub(crate) fn note_new_grants(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// It rises after each change of what this node shows on top of its tree.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// The batches after the entry `index` that are shown on top of the tree with this TXID. `None`: that tree is too old
    /// now, so the caller has to begin with the newest one.
    pub fn shown_on(&self, txid: u64, index: u64) -> Option<Vec<ReceivedBatch>> {
        let received = self.received.lock();
        let first = received.list.partition_point(|batch| batch.logged.index <= index);
        let shown = received.list.range(first..).take_while(|batch| batch.tree_txid <= txid);
        (txid >= received.needed_txid).then(|| shown.cloned().collect())
    }

    /// Drops the batches that the tree with this TXID has, which this node shows.
    pub fn drop_folded(&self, txid: u64) {
        let mut received = self.received.lock();
        let is_folded = |batch: &mut ReceivedBatch| batch.folded_txid.is_some_and(|at| at <= txid);
        while let Some(dropped) = received.list.pop_front_if(is_folded) {
            received.needed_txid = received.needed_txid.max(dropped.folded_txid.unwrap_or(0));
        }
    }

    /// The batches that the cluster's state still has.
    pub fn in_state(&self) -> Vec<Arc<LoggedBatch>> {
        let received = self.received.lock();
        let kept = received.list.iter().filter(|batch| batch.folded_txid.is_none());
        kept.map(|batch| Arc::clone(&batch.logged)).collect()
    }

    /// Whether the tree with this TXID is known to have all batches up to the entry `index`.
    pub(crate) fn is_folded(&self, index: u64, txid: u64) -> bool {
        let received = self.received.lock();
        let mut earlier = received.list.iter().take_while(|batch| batch.logged.index <= index);
        earlier.all(|batch| batch.folded_txid.is_some_and(|at| at <= txid))
    }

    pub fn last_of(&self, node: NodeId, directory: &str) -> Option<LastRecord> {
        self.received.lock().last_records.get(&node)?.get(directory).copied()
    }
}

#[cfg(test)]
mod tests;
