//! Removes the files of expired blocks from this node's disk.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. It has a row in the *tree*, the replicated SQLite
//! database of all ordinary files, until it *expires* because no file uses it.
//!
//! # Rules
//!
//! - **A node sweeps only blocks that it knows to be expired.** A block's file can arrive before its row. So a node
//!   removes a file without a row only if its own tree has allocated that id already. It also first syncs its note of
//!   how far the Raft log is committed. Otherwise a node that lags would remove a block that it has just acknowledged,
//!   or restart into an older tree that still uses the block.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::open_files::OpenFiles;
use crate::salvage::blocks_of_drafts;
use crate::tree::Tree;
use litefs_py_blocks::{Block, GROUP_IDS};

/// A block whose file arrives after its row has expired is found by a sweep after this time at the latest.
const FULL_SWEEP_PERIOD: Duration = Duration::from_hours(1);

/// A sweep that left no expired block on the disk.
#[derive(Clone, Copy)]
struct CompleteSweep {
    /// The tree's count of expired blocks at that time.
    expired_count: i64,
    at: Instant,
}

/// The job that deletes the files of expired blocks from this node's disk.
#[derive(Default)]
pub struct Sweeper {
    last: Option<CompleteSweep>,
}

impl Sweeper {
    /// Whether a sweep may find anything. `expired_count` is the tree's present count of expired blocks.
    fn is_due(&self, expired_count: i64) -> bool {
        self.last.is_none_or(|last| {
            last.expired_count != expired_count || last.at.elapsed() >= FULL_SWEEP_PERIOD
        })
    }

    /// Deletes the block files that have no row in the tree, except those that the backup has pinned or that
    /// uncommitted writes on this node need. Blocks the calling thread.
    pub fn sweep(&mut self, tree: &Tree, open_files: &OpenFiles) -> Result<()> {
        if !tree.exists() {
            return Ok(());
        }
        let blocks = &tree.blocks;
        let expired_count = tree.read(|tables| tables.blocks().totals())?.removed;
        if !self.is_due(expired_count) {
            return Ok(());
        }
        let mut is_complete = true;
        let needed_by_writes = blocks_of_drafts(open_files);
        // The store has one directory for each group of `GROUP_IDS` consecutive ids.
        for group in blocks.store.groups()? {
            // This lists only the files of finished blocks, so each name has an id.
            let mut names = blocks.store.list_and_clean(group)?;
            let ids = group * GROUP_IDS..(group + 1) * GROUP_IDS;
            let (rows, last_id) = tree.read(|tables| {
                Ok((
                    tables.blocks().with_ids(ids.clone(), GROUP_IDS)?,
                    tables.transaction().last_number()?,
                ))
            })?;
            retain_expired(&mut names, &rows, last_id);
            // After a crash, this node must not come back with an older tree that still uses these blocks.
            if !names.is_empty() {
                tree.databases.cluster().sync_committed_mark()?;
            }
            for name in names {
                if Block::id_in(&name)
                    .is_some_and(|id| blocks.is_pinned(id) || needed_by_writes.contains(&id))
                {
                    is_complete = false;
                } else {
                    blocks.store.remove(group, &name)?;
                }
            }
        }
        self.last = is_complete.then(|| CompleteSweep { expired_count, at: Instant::now() });
        Ok(())
    }
}

/// Leaves in `names` only the files of expired blocks. `rows` are the blocks that the tree has, and `last_id` is
/// the highest id that it has allocated.
fn retain_expired(names: &mut Vec<String>, rows: &[(i64, Block)], last_id: i64) {
    let needed: BTreeSet<_> = rows.iter().map(|(_, block)| block.file_name()).collect();
    // A block with a higher id may have a row that this node has not applied yet.
    names.retain(|name| !needed.contains(name) && Block::id_in(name) <= Some(last_id));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that lags must not remove a block that it has acknowledged.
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
        let sweeper =
            Sweeper { last: Some(CompleteSweep { expired_count: 3, at: Instant::now() }) };
        assert_eq!([3, 4].map(|expired_count| sweeper.is_due(expired_count)), [false, true]);
    }
}
