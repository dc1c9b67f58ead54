//! The calls by which the rest of the node keeps blocks from being lost: during a backup, during a change of the Raft
//! voters, and when a node's old data is deleted.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file, which a quorum of the nodes has on disk. It has a
//! row in the *tree*, the replicated SQLite database of all ordinary files. When a file first uses it, the block is
//! *published*, and gets the next publication number. A while after the last file has given it up, it *expires*, and is
//! deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Hold;
use crate::context::Context;
use crate::error::Result;
use crate::queue::ChangeKind;
use crate::tables::Tables;
use litefs_py_base::NodeId;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::{Block, BlockId};

/// The rows of blocks that the tree has at one position, as the backup reads them.
pub struct BlockRows {
    /// Each block with its publication number, which is 0 if no file has used it yet.
    pub blocks: Vec<(i64, Block)>,
    /// Every later block has a higher id.
    pub last_number: i64,
}

impl BlockRows {
    /// Reads the blocks with a publication number above `published_after`. With `None` it reads all, also the
    /// unpublished.
    fn read(tables: &Tables<'_>, published_after: Option<i64>) -> Result<Self> {
        let unlimited = i64::MAX;
        let blocks = match published_after {
            Some(number) => tables.blocks().published_after(number, unlimited)?,
            None => tables.blocks().with_ids(0..BlockId::MAX, unlimited)?,
        };
        let last_number = tables.transaction().last_number()?;
        Ok(Self { blocks, last_number })
    }
}

/// Keeps content from being lost while open files still read it, while it is backed up, and while the voters change.
pub struct Retention {
    pub(super) context: Arc<Context>,
}

impl Retention {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Returns all blocks, or those that were published after a number, for the backup. `None` means that the tree does
    /// not exist yet.
    pub fn block_rows(&self, published_after: Option<i64>) -> Result<Option<BlockRows>> {
        let read = || self.context.tree.read(|tables| BlockRows::read(tables, published_after));
        self.context.tree.exists().then(read).transpose()
    }

    /// Whether the block has not expired yet.
    pub fn has_block(&self, id: BlockId) -> Result<bool> {
        Ok(self.context.tree.read(|tables| tables.blocks().get(id))?.is_some())
    }

    /// Returns a guard that keeps the content of the tree's present and later states, for no longer than
    /// [`Self::expiry`] after it is replaced.
    pub fn hold(&self) -> Hold {
        self.context.tree.holds.take()
    }

    /// Takes a hold that lasts for the expiry time, so that an export of the tree can be unpacked with its blocks.
    pub fn hold_for_export(&self) {
        let (hold, expiry) = (self.hold(), self.context.tree.expiry);
        self.context.tree.databases.cluster().runtime().spawn(async move {
            tokio::time::sleep(expiry).await;
            drop(hold);
        });
    }

    /// How long a block that is held stays after its last use.
    pub fn expiry(&self) -> Duration {
        self.context.tree.expiry
    }

    /// Returns the number of the last publication of a block, or 0. `None` means that the tree does not exist yet.
    pub fn last_published(&self) -> Result<Option<i64>> {
        self.context
            .tree
            .exists()
            .then(|| self.context.tree.read(|tables| tables.blocks().last_published()))
            .transpose()
    }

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
    pub async fn outdate_sent_blocks(&self) -> Result<()> {
        if !self.context.tree.exists() {
            return Ok(());
        }
        // A sent block is valid only for the serial number that the set of voters had at that time.
        self.context
            .queue
            .submit(ChangeKind::Small, |tables| tables.voters().start_new_voter_set())
            .await
    }

    /// Rescues blocks from old data that is about to be deleted. When this node's history diverged from the cluster's,
    /// its data was moved aside under this `id`. The present tree may use some of the same blocks, and those are taken
    /// over.
    ///
    /// If that data has blocks, this needs a quorum, because a node that has just joined does not know yet which ones
    /// are in use. It has to run on the node's runtime.
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let old_stores =
            self.context.slow_pool.try_run(move || Ok(tree.blocks.store.asides()?)).await?;
        let Some((_, old_store)) = old_stores.into_iter().find(|(old_id, _)| *old_id == id) else {
            return Ok(());
        };
        // Catch up with the cluster, so that the tree lists all blocks that are in use.
        let databases = &self.context.tree.databases;
        let timeout = databases.cluster().settings().stall_timeout();
        databases
            .visibility()
            .barrier(timeout)
            .await
            .map_err(|error| TransferError::Unavailable(error.to_string()))?;
        let tree = Arc::clone(&self.context.tree);
        self.context
            .slow_pool
            .try_run(move || {
                let mut bytes = 0;
                for (_, block) in
                    tree.read(|tables| tables.blocks().with_ids(0..BlockId::MAX, i64::MAX))?
                {
                    if tree.blocks.store.adopt(&old_store, &block)? {
                        bytes += block.bytes;
                    }
                }
                if bytes > 0 {
                    tracing::info!(
                        id,
                        bytes,
                        "blocks that were set aside are in use, and are kept"
                    );
                }
                Ok(())
            })
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, on, tree};
    use crate::tables::{ROOT, in_block};

    #[test]
    fn the_backup_gets_all_blocks_or_only_those_that_were_published() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [used, unused] = [1, 2].map(|byte| tables.blocks().register([byte; 32], 9).unwrap().0);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        tables.contents().set(&mut file, &[in_block(used.id, 0)], 9).unwrap();
        let blocks = |after| -> Vec<_> {
            let rows = BlockRows::read(&tables, after).unwrap();
            rows.blocks.into_iter().map(|(_, block)| block).collect()
        };
        assert_eq!(
            [None, Some(0), Some(file.version)].map(blocks),
            [vec![used, unused], vec![used], vec![]]
        );
    }
}
