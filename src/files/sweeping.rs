//! Removes the blocks that have expired in the tree from this node's disk.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::error::Result;
use super::open_files::OpenFiles;
use super::salvage::blocks_of_drafts;
use super::tree::Tree;
use litefs_py_blocks::{Block, GROUP_IDS};

/// A block that arrives after its row has expired is found by a sweep after this time at the latest.
const FULL_SWEEP_PERIOD: Duration = Duration::from_hours(1);

#[derive(Default)]
pub struct Sweeper {
    /// How many blocks the tree had removed at the last complete sweep, and when that was.
    last: Option<(i64, Instant)>,
}

impl Sweeper {
    fn is_due(&self, removed: i64) -> bool {
        self.last.is_none_or(|(then, at)| then != removed || at.elapsed() >= FULL_SWEEP_PERIOD)
    }

    /// Removes the blocks that have expired in the tree. Blocks.
    pub fn sweep(&mut self, tree: &Tree, open_files: &OpenFiles) -> Result<()> {
        if !tree.exists() {
            return Ok(());
        }
        let blocks = &tree.blocks;
        let removed = tree.read(|tables| tables.blocks().totals())?.removed;
        if !self.is_due(removed) {
            return Ok(());
        }
        let mut is_complete = true;
        let of_drafts = blocks_of_drafts(open_files);
        for group in blocks.store.groups()? {
            let mut names = blocks.store.list(group)?;
            let ids = group * GROUP_IDS..(group + 1) * GROUP_IDS;
            let (rows, last_number) = tree.read(|tables| {
                Ok((
                    tables.blocks().with_ids(ids.clone(), GROUP_IDS)?,
                    tables.transaction().last_number()?,
                ))
            })?;
            retain_expired(&mut names, &rows, last_number);
            if !names.is_empty() {
                tree.databases.cluster().sync_committed_mark()?;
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
        self.last = is_complete.then(|| (removed, Instant::now()));
        Ok(())
    }
}

/// Keeps the names of those files whose blocks are not among the `rows` of a tree with this `last_number`.
fn retain_expired(names: &mut Vec<String>, rows: &[(i64, Block)], last_number: i64) {
    let needed: BTreeSet<_> = rows.iter().map(|(_, block)| block.file_name()).collect();
    // Rule 65: a block with a higher id may have a row that this node has not applied yet.
    names.retain(|name| !needed.contains(name) && Block::id_in(name) <= Some(last_number));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 65: a node that lags must not remove a block that it has acknowledged.
    #[test]
    fn a_block_stays_if_it_has_a_row_or_is_newer_than_the_tree() {
        let [used, expired, newer] = [4, 5, 6].map(|id| Block { id, sha256: [7; 32], bytes: 9 });
        let mut names = [used, expired, newer].iter().map(Block::file_name).collect();
        retain_expired(&mut names, &[(1, used)], 5);
        assert_eq!(names, [expired.file_name()]);
    }

    #[test]
    fn a_complete_sweep_is_repeated_when_a_further_block_has_expired() {
        assert!(Sweeper::default().is_due(0));
        let sweeper = Sweeper { last: Some((3, Instant::now())) };
        assert_eq!([3, 4].map(|removed| sweeper.is_due(removed)), [false, true]);
    }
}
