//! The periodic job that folds records into the tree.
//!
//! A *record* describes one change of the files in the directory of an application, a service that the cluster runs on
//! one node at a time. That node logs records because they are cheaper than transactions of the *tree*, the replicated
//! SQLite database of all ordinary files. Normally a record goes through these steps:
//!
//! 1. It is committed to the Raft log in a *batch*, which the Raft state machine (the cluster's state) keeps. Each node
//!    lays the batches over its tree in memory.
//! 2. The next transaction of the tree *folds* the records, which means that it stores their effect. It also stores
//!    *marks*: for each node and directory, the number of the last record that the tree has.
//! 3. A further entry of the log tells the state machine to drop the batch.
//!
//! [`FoldTimer`] brings about steps 2 and 3.
//!
//! # Rules
//!
//! - **A batch stays until it is folded.** The cluster's state keeps each batch until the stored tree has its records,
//!   and a node keeps it until its readers see that tree. The backup, an export and a snapshot take the tree after a
//!   fold. Otherwise, once the log is purged, a restored database could refer to a file that the restored tree lacks.

use std::time::{Duration, Instant};

use futures::executor::block_on;

use crate::error::Result;
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};

pub const FOLD_PERIOD: Duration = Duration::from_millis(500);

/// A batch is normally folded by the node that has made it, which has its changes in memory already. The leader steps
/// in after this time.
const LEADER_DELAY: Duration = Duration::from_secs(1);

/// The oldest batch in the cluster's state.
#[derive(Clone, Copy)]
struct OldestBatch {
    /// The index of its entry in the Raft log.
    index: u64,
    /// When this node first saw it as the oldest one.
    since: Instant,
}

/// The job that folds batches which have waited for long enough.
#[derive(Default)]
pub struct FoldTimer(Option<OldestBatch>);

impl FoldTimer {
    /// Runs one round. Call it every [`FOLD_PERIOD`]. Blocks the calling thread.
    pub fn fold_if_due(&mut self, tree: &Tree, queue: &CommitQueue) -> Result<()> {
        let cluster = tree.databases.cluster();
        let batches = cluster.prune_and_list_batches(tree.position().txid);
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        // The timer starts again whenever another batch becomes the oldest.
        let since = match self.0 {
            Some(oldest) if oldest.index == first.index => oldest.since,
            _ => Instant::now(),
        };
        self.0 = Some(OldestBatch { index: first.index, since });
        let is_due = if first.node == cluster.own_id() {
            since.elapsed() >= FOLD_PERIOD / 2
        } else {
            tree.leads() && since.elapsed() >= LEADER_DELAY
        };
        if !is_due || tree.check_writable().is_err() {
            return Ok(());
        }
        block_on(queue.fold())?;
        // Let the state drop the batches that the stored tree really has, according to its marks. Dropping any other
        // batch would lose its records.
        let last_folded_index = match tree.stored_marks()?.first_unfolded(batches.iter()) {
            Some(first_unfolded_index) => first_unfolded_index - 1,
            None => last.index,
        };
        let proposals = tree.databases.own_proposals();
        Ok(block_on(proposals.commit_folded(last_folded_index, VERDICT_TIMEOUT))?)
    }
}
