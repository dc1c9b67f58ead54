//! The calls by which the backup and exports learn which blocks exist, and keep them from being deleted meanwhile.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file, which a quorum of the nodes has on disk. It has a
//! row in the *tree*, the replicated SQLite database of all ordinary files. When a file first uses it, the block is
//! *published*, and gets the next publication number. When the last file has given it up, it is deleted as soon as no
//! node needs it, which a [`Hold`] prevents. After a fixed time it *expires*, and is deleted in spite of any hold.

use std::sync::Arc;
use std::time::Duration;

use super::Hold;
use crate::context::Context;
use crate::error::Result;
use crate::tables::Tables;
use litefs_py_blocks::{Block, BlockId};

/// The rows of blocks that the tree has at one position, as the backup reads them.
pub struct BlockRows {
    /// Each block with its publication number, which is 0 if no file has used it yet.
    pub blocks: Vec<(i64, Block)>,
    /// The highest id that the tree has allocated. Every later block has a higher one.
    pub last_allocated_id: i64,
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
        Ok(Self { blocks, last_allocated_id: last_number })
    }
}

/// Keeps content from being lost. Its other methods serve [open files](super::open_versions), [changes of the
/// voters](super::voter_changes), and the [deletion of a node's old data](super::adoption).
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

    /// How long a block stays at most after its last use, unless somebody renews it.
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
        tables.contents().set_new_version(&mut file, &[in_block(used.id, 0)], 9).unwrap();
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
