//! Keeps blocks from being lost while the Raft voters change.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file, which its writer sends to a quorum of the voters,
//! outside the Raft log. The *tree*, the replicated SQLite database of all ordinary files, has its own copy of the set
//! of voters, with a version. A file may begin to use a block only under the version under which that was sent.

use std::collections::BTreeSet;

use super::Retention;
use crate::error::Result;
use crate::queue::ChangeKind;
use crate::tables::Tables;
use litefs_py_base::NodeId;

impl Retention {
    /// Prepares a change of the Raft voters, so that a quorum of the new `voters` will have each block.
    ///
    /// It stores them in the tree, and from then on writers on all nodes also send each block to a quorum of them.
    /// Returns the [`Self::last_published`] of that moment. The new voters have to fetch the blocks up to that number
    /// themselves.
    pub async fn announce_voters(&self, voters: &BTreeSet<NodeId>) -> Result<Option<i64>> {
        if !self.context.tree.exists() {
            return Ok(None);
        }
        let next = voters.clone();
        let announce = move |tables: &Tables<'_>| {
            tables.voters().set(&next).and(tables.blocks().last_published())
        };
        self.context.queue.submit(ChangeKind::Small, announce).await.map(Some)
    }

    /// Undoes [`Self::announce_voters`] for a change that has not happened. Call it with the present `voters` while no
    /// change is under way.
    pub async fn withdraw_announced_voters(&self, voters: &BTreeSet<NodeId>) -> Result<()> {
        if !self.context.tree.exists() {
            return Ok(());
        }
        let announced = self.context.tree.read(|tables| tables.voters().get())?.nodes;
        if announced.is_empty() || announced == *voters {
            return Ok(());
        }
        let voters = voters.clone();
        self.context
            .queue
            .submit(ChangeKind::Small, move |tables| tables.voters().set(&voters))
            .await
    }

    /// Forces all blocks that were sent, and that no file uses yet, to be sent again before a file may use them.
    ///
    /// One of two nodes can work alone by borrowing the vote of a witness, which stores no data. Call this before the
    /// node returns that vote, because a block from that time may have reached this node only.
    pub async fn require_resend_of_unused_blocks(&self) -> Result<()> {
        if !self.context.tree.exists() {
            return Ok(());
        }
        self.context
            .queue
            .submit(ChangeKind::Small, |tables| tables.voters().invalidate_unpublished_uploads())
            .await
    }
}
