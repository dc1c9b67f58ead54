//! Which content this node, the voters and the backup have to keep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use super::error::Result;
use super::holds::Hold;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::queue::{CommitQueue, Kind};
use super::salvage::follow_packing;
use super::sending::Sender;
use super::tables::{HOLE, Tables, block_of};
use super::tree::Tree;
use litefs_py_base::NodeId;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::{Block, BlockId};

/// What the tree says of its blocks at one position.
pub struct BlockRows {
    /// Each with the number of its publication, or 0.
    pub blocks: Vec<(i64, Block)>,
    /// Every later block has a higher id.
    pub last_number: i64,
}

impl BlockRows {
    fn read(tables: &Tables<'_>, published_after: Option<i64>) -> Result<Self> {
        let blocks = match published_after {
            Some(number) => tables.blocks().published_after(number, i64::MAX)?,
            None => tables.blocks().with_ids(0..BlockId::MAX, i64::MAX)?,
        };
        let last_number = tables.transaction().last_number()?;
        Ok(Self { blocks, last_number })
    }
}

/// Keeps content from being lost while it expires, is backed up, or gets other voters.
pub struct Retention {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    open_files: Arc<OpenFiles>,
    sender: Arc<Sender>,
    slow_pool: Pool,
}

impl Retention {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        open_files: &Arc<OpenFiles>,
        sender: &Arc<Sender>,
        slow_pool: &Pool,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            sender: Arc::clone(sender),
            slow_pool: slow_pool.clone(),
        }
    }

    /// For the backup: all blocks, or those that were published after a number. `None`: there is no tree.
    pub fn block_rows(&self, published_after: Option<i64>) -> Result<Option<BlockRows>> {
        let read = || self.tree.read(|tables| BlockRows::read(tables, published_after));
        self.tree.exists().then(read).transpose()
    }

    /// Whether the block has not expired yet.
    pub fn has_block(&self, id: BlockId) -> Result<bool> {
        Ok(self.tree.read(|tables| tables.blocks().get(id))?.is_some())
    }

    /// Keeps the content of the tree's present and later states, but no longer than [`Self::expiry`] after it is replaced.
    pub fn hold(&self) -> Hold {
        self.tree.holds.take()
    }

    /// Keeps the blocks that a copy of the tree is about to name, so that there is time to unpack it.
    pub fn hold_for_export(&self) {
        let (hold, expiry) = (self.hold(), self.tree.expiry);
        self.tree.databases.cluster().runtime().spawn(async move {
            tokio::time::sleep(expiry).await;
            drop(hold);
        });
    }

    /// How long a block that is held stays after its last use.
    pub fn expiry(&self) -> Duration {
        self.tree.expiry
    }

    /// The number of the last publication of a block, or 0. `None`: there is no tree.
    pub fn last_published(&self) -> Result<Option<i64>> {
        self.tree
            .exists()
            .then(|| self.tree.read(|tables| tables.blocks().last_published()))
            .transpose()
    }

    /// Rule 66: makes the writers of all nodes count these voters, too, so that they lack no block when they take over.
    /// Returns the [`Self::last_published`] of that moment.
    pub async fn announce_voters(&self, voters: &BTreeSet<NodeId>) -> Result<Option<i64>> {
        if !self.tree.exists() {
            return Ok(None);
        }
        let next = voters.clone();
        let announce = move |tables: &Tables<'_>| {
            tables.voters().set(&next).and(tables.blocks().last_published())
        };
        self.queue.submit(Kind::Small, announce).await.map(Some)
    }

    /// No change of the voters is under way. Takes back one that was prepared and has not happened.
    pub async fn settle_voters(&self, voters: &BTreeSet<NodeId>) -> Result<()> {
        if !self.tree.exists() {
            return Ok(());
        }
        let named = self.tree.read(|tables| tables.voters().get())?.nodes;
        if named.is_empty() || named == *voters {
            return Ok(());
        }
        let voters = voters.clone();
        self.queue.submit(Kind::Small, move |tables| tables.voters().set(&voters)).await
    }

    /// Rule 97: blocks that were sent so far have to be sent again before they are published, because one that was sent
    /// during a loan may be on one node only.
    pub async fn outdate_sent_blocks(&self) -> Result<()> {
        if !self.tree.exists() {
            return Ok(());
        }
        self.queue.submit(Kind::Small, |tables| tables.voters().raise_number()).await
    }

    /// Saves the blocks that the tree needs from data that was set aside, before that is deleted.
    ///
    /// `id` names what was set aside. If that has blocks, this needs a quorum, because a node that has just joined does
    /// not know yet which ones are in use. It has to run on the node's runtime.
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        let tree = Arc::clone(&self.tree);
        let asides = self.slow_pool.try_run(move || Ok(tree.blocks.store.asides()?)).await?;
        let Some((_, aside)) = asides.into_iter().find(|(one, _)| *one == id) else {
            return Ok(());
        };
        let databases = &self.tree.databases;
        let timeout = databases.cluster().settings().stall_timeout();
        databases
            .visibility()
            .barrier(timeout)
            .await
            .map_err(|error| TransferError::Unavailable(error.to_string()))?;
        let tree = Arc::clone(&self.tree);
        self.slow_pool
            .try_run(move || {
                let mut bytes = 0;
                for (_, block) in
                    tree.read(|tables| tables.blocks().with_ids(0..BlockId::MAX, i64::MAX))?
                {
                    if tree.blocks.store.adopt(&aside, &block)? {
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

    /// Keeps the content that only programs on this node still read. It copies pieces before they expire, and postpones
    /// the expiry of blocks.
    pub(super) fn keep_open_versions(&self) -> Result<()> {
        let keep = |open: &OpenFile| {
            let sent = {
                let draft = open.draft.lock();
                let is_slow = draft.changed_at.is_none_or(|at| at.elapsed() > self.tree.expiry / 4);
                if is_slow && !draft.state.stage.is_overdue() {
                    draft.sent.blocks()
                } else {
                    BTreeSet::new()
                }
            };
            if !sent.is_empty() {
                block_on(self.sender.renew_blocks(sent))?;
            }
            let Ok(writer) = open.writer.try_lock() else { return Ok(()) };
            if follow_packing(&self.tree, &writer, open)?
                && self.tree.named(open.instance.file)?.is_some()
            {
                return Ok(());
            }
            let pieces = open.draft.lock().pieces.clone();
            let mut blocks: BTreeMap<_, _> =
                pieces.iter().filter_map(|id| Some((block_of(*id)?.0, *id))).collect();
            blocks.retain(|_, id| {
                self.tree.read(|tables| tables.pieces().uses(*id)).is_ok_and(|uses| uses == Some(0))
            });
            // A learner cannot change the tree, so it copies blocks, too.
            let renews = self.tree.check_writable().is_ok();
            for (index, id) in pieces.into_iter().enumerate().filter(|(_, id)| *id > HOLE) {
                let expires = match block_of(id) {
                    Some((block, _)) => !renews && blocks.contains_key(&block),
                    None => self.tree.read(|tables| tables.pieces().uses(id))? == Some(0),
                };
                if expires {
                    let bytes = self.tree.fetch_piece(id)?;
                    open.draft.lock().keep_piece(&self.tree, index, bytes)?;
                }
            }
            drop(writer);
            if renews && !blocks.is_empty() {
                block_on(self.sender.renew_blocks(blocks.into_keys().collect()))?;
            }
            Ok(())
        };
        let kept: Vec<Result<()>> = self.open_files.all().iter().map(|open| keep(open)).collect();
        kept.into_iter().collect()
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
