//! Folds the batches of the log into the tree if no other transaction does, and then has the cluster's state drop them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;

use crate::error::Result;
use crate::queue::CommitQueue;
use crate::tables::Marks;
use crate::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_logic::cluster::LoggedBatch;

pub const FOLD_PERIOD: Duration = Duration::from_millis(500);

/// The node that has made a batch does this work, because it has the overlay already. The leader steps in after this time.
const LEADER_DELAY: Duration = Duration::from_secs(2);

/// The position of the first batch that a tree with these marks lacks.
pub fn first_unfolded<'a>(
    mut batches: impl Iterator<Item = &'a Arc<LoggedBatch>>,
    marks: &Marks,
) -> Option<&'a LoggedBatch> {
    let is_folded = |it: &LoggedBatch| {
        it.batch.last_number <= marks.of(it.node.0.cast_signed(), &it.batch.directory)
    };
    batches.find(|it| !is_folded(it)).map(Arc::as_ref)
}

/// The oldest batch of the state, and since when this node knows it as that.
#[derive(Default)]
pub struct FoldTimer(Option<(u64, Instant)>);

impl FoldTimer {
    /// Call it every [`FOLD_PERIOD`]. Blocks.
    pub fn fold_if_due(&mut self, tree: &Tree, queue: &CommitQueue) -> Result<()> {
        let shared = tree.databases.shared();
        shared.batches.drop_folded(tree.position().txid.0);
        let batches = shared.batches.in_state();
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let since = self
            .0
            .filter(|(index, _)| *index == first.index)
            .map_or_else(Instant::now, |(_, since)| since);
        self.0 = Some((first.index, since));
        let is_due = if first.node == shared.group.me() {
            since.elapsed() >= FOLD_PERIOD / 2
        } else {
            tree.leads() && since.elapsed() >= LEADER_DELAY
        };
        if !is_due || tree.check_writable().is_err() {
            return Ok(());
        }
        block_on(queue.fold())?;
        // Rule 135: only the stored tree can say what the state may drop.
        let unfolded = first_unfolded(batches.iter(), &tree.stored_marks()?);
        let index = unfolded.map_or(last.index, |unfolded| unfolded.index - 1);
        Ok(block_on(tree.databases.commit_folded(index, VERDICT_TIMEOUT))?)
    }
}
