//! Folds the batches of the log into the tree if no other transaction does, and then has the cluster's state drop them.

use std::time::{Duration, Instant};

use futures::executor::block_on;

use crate::error::Result;
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};

pub const FOLD_PERIOD: Duration = Duration::from_millis(500);

/// The node that has made a batch does this work, because it has the overlay already. The leader steps in after this time.
const LEADER_DELAY: Duration = Duration::from_secs(1);

/// The oldest batch of the state, and since when this node knows it as that.
#[derive(Default)]
pub struct FoldTimer(Option<(u64, Instant)>);

impl FoldTimer {
    /// Call it every [`FOLD_PERIOD`]. Blocks.
    pub fn fold_if_due(&mut self, tree: &Tree, queue: &CommitQueue) -> Result<()> {
        let cluster = tree.databases.cluster();
        let shown = tree.position();
        let batches = cluster.unfolded_batches(shown.txid);
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let since = self
            .0
            .filter(|(index, _)| *index == first.index)
            .map_or_else(Instant::now, |(_, since)| since);
        self.0 = Some((first.index, since));
        let is_due = if first.node == cluster.me() {
            since.elapsed() >= FOLD_PERIOD / 2
        } else {
            tree.leads() && since.elapsed() >= LEADER_DELAY
        };
        if !is_due || tree.check_writable().is_err() {
            return Ok(());
        }
        block_on(queue.fold())?;
        // Rule 135: only the stored tree can say what the state may drop. Otherwise a record could be in neither.
        let unfolded = tree.stored_marks()?.first_unfolded(batches.iter());
        let index = unfolded.map_or(last.index, |index| index - 1);
        Ok(block_on(tree.databases.own_proposals().commit_folded(index, VERDICT_TIMEOUT))?)
    }
}
