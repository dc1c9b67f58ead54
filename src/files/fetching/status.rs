//! Reports for `litefs-py status` how much large content this node lacks, and which files cannot be read.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. The *tree*, the replicated SQLite database of all
//! ordinary files, numbers the blocks in the order in which files first used them (their *publication*). The
//! [`Fetcher`] copies them to this node in that order. Its `progress` has the `cursor`, the number up to which it has
//! got, and the blocks whose fetch has `failed` on the way.
//!
//! A block that is not on this node's disk, or is damaged there, is *missing*. It is also *absent* (`progress.absent`)
//! if the fetcher has asked for it, and no node and no backup has provided it.
//!
//! [`Fetcher::count_blocks`] sums up the missing blocks. With the cursor at 100 and 5000 blocks, it looks on the disk
//! for the failed and damaged ones up to 100, and for 101 to 2148. It counts the rest as missing without looking.
//!
//! [`Fetcher::find_unreadable_files`] finds the files that use an absent block, and stores their paths in
//! `progress.unreadable_files` for the next count.

use std::collections::BTreeSet;
use std::time::Instant;

use super::{FetchProgress, Fetcher, ROWS_AT_ONCE};
use crate::error::Result;
use crate::tables::{ROOT, Tables};
use litefs_py_base::Position;
use litefs_py_base::engine::BlockStatus;
use litefs_py_blocks::{Absence, Block, BlockId};

/// [`Fetcher::count_blocks`] looks for this many blocks after the cursor on the disk. Later ones count as missing.
const LOOKUPS_MAX: i64 = 2048;

/// The last search for the files that use absent blocks, with those blocks and the tree's position (its transaction
/// number and checksum) at that time. The search is repeated only if one of the two has changed.
pub(super) struct FileSearch {
    blocks: BTreeSet<BlockId>,
    position: Position,
    /// The earliest time of the next search, chosen so that searches take at most a tenth of the time.
    next: Instant,
}

/// Adds a missing block to `missing_bytes`. `absence` says why it is absent, if it is. An absent block that a file uses
/// also counts as lost if nobody has it, or as unreachable if a silent node or an unreadable backup may have it.
fn add_missing_block(
    status: &mut BlockStatus,
    tables: &Tables<'_>,
    block: &Block,
    absence: Option<&Absence>,
) -> Result<()> {
    if let Some(absence) = absence {
        let is_used = tables.blocks().is_used(block.id)?;
        match absence {
            Absence::Lost if is_used => status.lost_bytes += block.bytes,
            // Nobody has the block and no file needs it, so it is not counted. A restored cluster lists such blocks
            // until they expire.
            Absence::Lost => return Ok(()),
            Absence::Unreachable | Absence::BackupFails if is_used => {
                status.unreachable_bytes += block.bytes;
            }
            Absence::Unreachable | Absence::BackupFails => {}
        }
    }
    status.missing_bytes += block.bytes;
    Ok(())
}

impl Fetcher {
    /// Returns the result of the last [`Self::count_blocks`], from memory.
    pub fn block_status(&self) -> BlockStatus {
        self.status.lock().clone()
    }

    /// Counts the bytes of the blocks that this node lacks, and stores the result for [`Self::block_status`]. Blocks
    /// the calling thread, but does not wait for a round of fetching, which a slow link can hold up.
    ///
    /// A published block counts as missing unless it was seen on the disk, so that a node that was just wiped does not
    /// look complete.
    pub fn count_blocks(&self) -> Result<BlockStatus> {
        if !self.tree.exists() {
            return Ok(BlockStatus::default());
        }
        // The fetcher has found nothing missing, and nothing has changed since. So the last count still holds.
        if self.has_all_blocks() {
            return Ok(self.block_status());
        }
        // This lock is held to the end, which also keeps an earlier count from replacing a later one.
        let progress = self.progress.lock();
        let format = self.tree.stored_format()?;
        let count = |tables: &Tables<'_>| {
            let mut status = BlockStatus {
                format,
                bytes: tables.blocks().totals()?.bytes,
                ..BlockStatus::default()
            };
            let next_blocks = tables.blocks().published_after(progress.cursor, LOOKUPS_MAX)?;
            if let Some((last, _)) = next_blocks.last() {
                status.missing_bytes = tables.blocks().bytes_published_after(*last)?;
            }
            let skipped_blocks = self.skipped_blocks(tables, &progress)?;
            let candidates = next_blocks.iter().map(|(_, block)| block).chain(&skipped_blocks);
            for block in candidates.filter(|block| !self.tree.blocks.store.has(block)) {
                add_missing_block(&mut status, tables, block, progress.absent.get(&block.id))?;
            }
            if status.lost_bytes + status.unreachable_bytes > 0 {
                let first = progress.unreadable_files.iter().take(BlockStatus::FILES_MAX);
                status.unreadable_files = first.cloned().collect();
            }
            Ok(status)
        };
        let status = self.tree.read(count)?;
        self.status.lock().clone_from(&status);
        Ok(status)
    }

    /// Returns the blocks that the cursor has passed, but whose fetch has failed or that were found damaged since.
    fn skipped_blocks(&self, tables: &Tables<'_>, progress: &FetchProgress) -> Result<Vec<Block>> {
        let mut skipped = Vec::new();
        for id in &progress.failed | &self.tree.blocks.store.damaged().into_iter().collect() {
            // Publications begin at 1.
            if let Some((publication, block)) = tables.blocks().get_with_publication(id)?
                && (1..=progress.cursor).contains(&publication)
            {
                skipped.push(block);
            }
        }
        Ok(skipped)
    }

    /// Updates the list of the files that use absent blocks, and logs new ones. No index leads from a block to its
    /// files, so this reads the rows of all files, and is rate-limited.
    pub(super) fn find_unreadable_files(&self, last: &mut Option<FileSearch>) -> Result<()> {
        let blocks: BTreeSet<_> = self.progress.lock().absent.keys().copied().collect();
        let position = self.tree.position();
        let began = Instant::now();
        let is_search_due = last.as_ref().is_none_or(|last| {
            began >= last.next && (last.blocks != blocks || last.position != position)
        });
        // Without absent blocks there is nothing to read, so the list is cleared at once.
        if !is_search_due && !blocks.is_empty() {
            return Ok(());
        }
        let unreadable = self.paths_of_files_with(&blocks)?;
        *last = Some(FileSearch { blocks, position, next: began + began.elapsed() * 10 });
        let known =
            std::mem::replace(&mut self.progress.lock().unreadable_files, unreadable.clone());
        for path in unreadable.difference(&known) {
            tracing::error!(?path, "a part of a file cannot be read");
        }
        Ok(())
    }

    /// Returns the paths of the files that use one of these blocks.
    fn paths_of_files_with(&self, blocks: &BTreeSet<BlockId>) -> Result<BTreeSet<String>> {
        let mut all = BTreeSet::new();
        if blocks.is_empty() {
            return Ok(all);
        }
        // Read the files in batches, in the order of their ids, of which the root's is the lowest.
        let mut after = ROOT;
        loop {
            let (paths, last_examined) = self
                .tree
                .read(|tables| tables.contents().paths_with_blocks(blocks, after, ROWS_AT_ONCE))?;
            all.extend(paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
            let Some(last_examined) = last_examined else { return Ok(all) };
            after = last_examined;
        }
    }
}
