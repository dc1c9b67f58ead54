//! Which blocks this node, the voters and the backup have to keep, and the removal of the others from this node's disk.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::error::Result;
use super::queue::Kind;
use super::salvage::blocks_of_drafts;
use super::state::Files;
use super::tables::{Format, Tables};
use litefs_py_base::NodeId;
use litefs_py_blocks::{Block, BlockId, GROUP_IDS};

/// A block that arrives after its row has expired is found by a sweep after this time at the latest.
const FULL_SWEEP_PERIOD: Duration = Duration::from_hours(1);

/// How many blocks the tree had removed at the last complete sweep, and when that was.
pub(super) type LastSweep = Option<(i64, Instant)>;

/// What the tree says of its blocks at one position.
pub struct BlockRows {
    /// Each with the number of its publication, or 0.
    pub blocks: Vec<(i64, Block)>,
    /// Every later block has a higher id.
    pub last_number: i64,
}

impl Files {
    /// Removes the blocks that have expired in the tree. Blocks.
    pub(super) fn sweep_blocks(&self, last: &mut LastSweep) -> Result<()> {
        if !self.tree.exists() {
            return Ok(());
        }
        let blocks = &self.tree.blocks;
        let removed = self.tree.read(|tables| tables.blocks().totals())?.removed;
        if last.is_some_and(|(then, at)| then == removed && at.elapsed() < FULL_SWEEP_PERIOD) {
            return Ok(());
        }
        let mut is_complete = true;
        let of_drafts = blocks_of_drafts(&self.open_files);
        for group in blocks.store.groups()? {
            let mut names = blocks.store.list(group)?;
            let ids = group * GROUP_IDS..(group + 1) * GROUP_IDS;
            let (rows, last_number) = self.tree.read(|tables| {
                Ok((
                    tables.blocks().with_ids(ids.clone(), GROUP_IDS)?,
                    tables.transaction().last_number()?,
                ))
            })?;
            let needed: BTreeSet<_> = rows.iter().map(|(_, block)| block.file_name()).collect();
            // Rule 65: a block with a higher id may have a row that this node has not applied yet.
            names.retain(|name| !needed.contains(name) && Block::id_in(name) <= Some(last_number));
            if !names.is_empty() {
                self.tree.databases.shared().group.sync_committed_mark()?;
            }
            for name in names {
                if Block::id_in(&name)
                    .is_some_and(|id| blocks.is_pinned(id) || of_drafts.contains(&id))
                {
                    is_complete = false;
                } else {
                    blocks.store.remove(group, &name)?;
                }
            }
        }
        *last = is_complete.then(|| (removed, Instant::now()));
        Ok(())
    }

    /// For the backup: all blocks, or those that were published after a number. `None`: the tree has format 1.
    pub fn block_rows(&self, published_after: Option<i64>) -> Result<Option<BlockRows>> {
        self.tree.read(|tables| {
            let blocks = match published_after {
                Some(number) => tables.blocks().published_after(number, i64::MAX)?,
                None => tables.blocks().with_ids(0..BlockId::MAX, i64::MAX)?,
            };
            let last_number = tables.transaction().last_number()?;
            Ok(tables.transaction().has_blocks().then_some(BlockRows { blocks, last_number }))
        })
    }

    /// Whether the block has not expired yet.
    pub fn has_block(&self, id: BlockId) -> Result<bool> {
        Ok(self.tree.read(|tables| tables.blocks().get(id))?.is_some())
    }

    /// How long a block stays after its last use.
    pub fn expiry(&self) -> Duration {
        self.tree.expiry
    }

    /// The number of the last publication of a block, or 0. `None`: the tree cannot have blocks.
    pub fn last_published(&self) -> Result<Option<i64>> {
        self.has_format_two()?
            .then(|| self.tree.read(|tables| tables.blocks().last_published()))
            .transpose()
    }

    /// Rule 66: makes the writers of all nodes count these voters, too. Returns the [`Self::last_published`] of that moment.
    pub async fn announce_voters(&self, voters: &BTreeSet<NodeId>) -> Result<Option<i64>> {
        if !self.has_format_two()? {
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
        if !self.has_format_two()? {
            return Ok(());
        }
        let named = self.tree.read(|tables| tables.voters().get())?.nodes;
        if named.is_empty() || named == *voters {
            return Ok(());
        }
        let voters = voters.clone();
        self.queue.submit(Kind::Small, move |tables| tables.voters().set(&voters)).await
    }

    /// Rule 97: blocks that were sent so far have to be sent again before they are published.
    pub async fn outdate_sent_blocks(&self) -> Result<()> {
        if !self.has_format_two()? {
            return Ok(());
        }
        self.queue.submit(Kind::Small, |tables| tables.voters().raise_number()).await
    }

    fn has_format_two(&self) -> Result<bool> {
        let read = || self.tree.read(|tables| Ok(tables.format() >= Format::Two));
        Ok(self.tree.exists() && (self.tree.format() >= Format::Two || read()?))
    }
}
