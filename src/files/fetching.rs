//! Copies to this node's disk the blocks that it lacks, and reports which are missing.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. Its writer waits only for a quorum, so a node that
//! was down or slow misses some. The *tree*, the replicated SQLite database of all ordinary files, has a row for each
//! block, and numbers the blocks in the order in which files first used them (their *publication*).
//!
//! Once a second, [`Fetcher::run_round`] retries the earlier failures, fetches the blocks after its *cursor* (the
//! publication number up to which it has got), and counts what is still missing for `litefs-py status`. Other nodes ask
//! for the cursor before they change the Raft voters, so that the new voters have all blocks.
//!
//! Each of these sets of blocks is a part of the one above it:
//!
//! | A block is | If |
//! |---|---|
//! | *Missing* | It is not on this node's disk, or is damaged there |
//! | *Failed* | The fetcher has got to it, and has not been able to fetch it yet |
//! | *Absent* | No node and no backup has provided it: it is *lost*, or one that may have it is *unreachable* |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::executor::block_on;
use futures::future::join_all;
use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::tables::{ROOT, Tables};
use super::tree::Tree;
use litefs_py_base::Position;
use litefs_py_base::engine::BlockStatus;
use litefs_py_blocks::{Absence, Block, BlockError, BlockId, Content};

/// How many rows are read in one transaction.
const ROWS_AT_ONCE: i64 = 512;
/// How many blocks are fetched at the same time.
const FETCHES_AT_ONCE: usize = 4;

/// [`Fetcher::count_blocks`] looks for this many blocks after the cursor on the disk. Later ones count as missing.
const LOOKUPS_MAX: i64 = 2048;

/// How far this node has got with fetching blocks.
#[derive(Default)]
pub struct FetchProgress {
    /// This node has all blocks up to this publication number, except for those in `failed`.
    pub cursor: i64,
    /// The blocks that could not be fetched or repaired.
    pub failed: BTreeSet<BlockId>,
    /// The failed blocks that no node and no backup has provided, each with the reason.
    pub absent: BTreeMap<BlockId, Absence>,
    /// The paths of the files that use the absent blocks.
    pub unreadable_files: BTreeSet<String>,
    /// The position of the tree at the last round, if that round left nothing to do. Rounds are skipped until it
    /// changes.
    pub complete_at: Option<Position>,
}

impl FetchProgress {
    /// Takes a block off the lists of failures, because it has arrived or is not needed any more.
    pub fn forget(&mut self, block: BlockId) {
        self.failed.remove(&block);
        self.absent.remove(&block);
    }

    /// Notes a failed fetch. `absence` is `None` if it had a local cause, such as this node's disk.
    pub fn note_failure(&mut self, block: BlockId, absence: Option<Absence>) {
        self.forget(block);
        self.failed.insert(block);
        self.absent.extend(absence.map(|absence| (block, absence)));
        self.complete_at = None;
    }

    /// Whether another node may have a block that this one has failed to get.
    pub fn lacks_blocks_of_others(&self) -> bool {
        let is_elsewhere = |id| self.absent.get(id).is_none_or(|why| *why == Absence::Unreachable);
        self.failed.iter().any(is_elsewhere)
    }
}

/// The state that the fetching job keeps from one round to the next.
#[derive(Default)]
pub(crate) struct FetchRounds {
    /// When failed blocks were last retried.
    retried: Option<Instant>,
    search: Option<Search>,
}

/// The last search for the files that use absent blocks, with the blocks and the tree's position at that time.
struct Search {
    blocks: BTreeSet<BlockId>,
    position: Position,
    /// The earliest time of the next search, chosen so that searches take at most a tenth of the time.
    next: Instant,
}

/// How a block that is not on the disk counts in the status.
enum Shortfall {
    /// Nobody has it, and no file uses it. A restored cluster has the rows of such blocks until they expire.
    Ignored,
    OnlyMissing,
    Lost,
    Unreachable,
}

impl Shortfall {
    fn classify(tables: &Tables<'_>, block: BlockId, absence: Option<&Absence>) -> Result<Self> {
        let Some(absence) = absence else { return Ok(Self::OnlyMissing) };
        let is_used = tables.blocks().is_used(block)?;
        Ok(match absence {
            Absence::Lost if is_used => Self::Lost,
            Absence::Lost => Self::Ignored,
            Absence::Unreachable | Absence::BackupFails if is_used => Self::Unreachable,
            Absence::Unreachable | Absence::BackupFails => Self::OnlyMissing,
        })
    }
}

/// Brings the published blocks to this node's disk, and knows which are missing.
pub struct Fetcher {
    tree: Arc<Tree>,
    progress: Mutex<FetchProgress>,
    /// The result of the last count.
    status: Mutex<BlockStatus>,
}

impl Fetcher {
    pub(crate) fn new(tree: &Arc<Tree>) -> Self {
        Self { tree: Arc::clone(tree), progress: Mutex::default(), status: Mutex::default() }
    }

    /// Runs one round of fetching. Blocks the calling thread.
    pub(crate) fn run_round(&self, rounds: &mut FetchRounds) -> Result<()> {
        // The position (transaction id and checksum) changes with each commit to the tree.
        let position = self.tree.position();
        if !self.tree.exists() || self.has_all_blocks() {
            return Ok(());
        }
        self.progress.lock().complete_at = None;
        // The status is updated even if fetching has failed, so that error is returned only afterwards.
        let round = self.retry_failed(rounds).and_then(|()| self.fetch_after_cursor());
        self.find_unreadable_files(&mut rounds.search)?;
        self.count_blocks()?;
        round?;
        let mut progress = self.progress.lock();
        progress.complete_at = progress.failed.is_empty().then_some(position);
        Ok(())
    }

    /// Fetches the damaged blocks, and the failed ones if a retry is due.
    fn retry_failed(&self, rounds: &mut FetchRounds) -> Result<()> {
        let store = &self.tree.blocks.store;
        // Choose the blocks to fetch again. A newly damaged one is fetched at once. Failed ones are retried twelve
        // times within the time for which an unused block is kept, which is every 10 s by default.
        let is_retry_due = rounds.retried.is_none_or(|at| at.elapsed() >= self.tree.expiry / 12);
        let mut again = Vec::new();
        let failed = self.progress.lock().failed.clone();
        let damaged: BTreeSet<BlockId> = store.damaged().into_iter().collect();
        for id in &failed | &damaged {
            let row = self.tree.read(|tables| tables.blocks().get(id))?;
            match row.filter(|block| !store.has(block)) {
                // The block has been deleted from the tree, or has arrived meanwhile.
                None => {
                    self.progress.lock().forget(id);
                    store.forget_damage(id);
                }
                // It counts as failed until it is here, so that this node does not look complete to the others.
                Some(block) if is_retry_due || !failed.contains(&id) => {
                    self.progress.lock().failed.insert(id);
                    again.push(block);
                }
                Some(_) => {}
            }
        }
        self.share_progress(&self.progress.lock());
        for blocks in again.chunks(FETCHES_AT_ONCE) {
            rounds.retried = Some(Instant::now());
            self.fetch_batch(blocks)?;
            self.share_progress(&self.progress.lock());
        }
        Ok(())
    }

    fn fetch_after_cursor(&self) -> Result<()> {
        let store = &self.tree.blocks.store;
        let cursor = self.progress.lock().cursor;
        self.for_published(cursor, |rows| {
            // Step over the blocks that are here one by one, so that the cursor passes them even if the next fetch
            // returns an error. From the first one that is missing, fetch a few at a time.
            let mut rest = rows;
            while let Some((number, block)) = rest.first() {
                if store.has(block) {
                    self.advance_cursor(*number);
                    rest = &rest[1..];
                    continue;
                }
                let batch;
                (batch, rest) = rest.split_at(rest.len().min(FETCHES_AT_ONCE));
                let blocks = batch.iter().map(|(_, block)| *block);
                let missing: Vec<_> = blocks.filter(|block| !store.has(block)).collect();
                self.fetch_batch(&missing)?;
                self.advance_cursor(batch.last().map_or(*number, |(last, _)| *last));
            }
            Ok(())
        })
    }

    /// Calls `visit` with batches of the blocks that were published after `cursor`, each with its publication number.
    fn for_published(
        &self,
        mut cursor: i64,
        mut visit: impl FnMut(&[(i64, Block)]) -> Result<()>,
    ) -> Result<()> {
        loop {
            let rows =
                self.tree.read(|tables| tables.blocks().published_after(cursor, ROWS_AT_ONCE))?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            if self.tree.is_stopped() {
                return Ok(());
            }
            cursor = *last;
            visit(&rows)?;
        }
    }

    /// Fetches one block now, outside of the rounds. If nobody provides it, [`Self::block_status`] shows a problem
    /// before this returns. Blocks the calling thread.
    pub fn fetch_now(&self, block: &Block) -> std::result::Result<Content, BlockError> {
        let content = block_on(self.tree.blocks.fetch(*block, self.tree.quorums()));
        if let Some(absence) = content.as_ref().err().and_then(BlockError::absence) {
            let is_first_absence = self.progress.lock().absent.is_empty();
            self.progress.lock().note_failure(block.id, Some(absence));
            // If other blocks were absent already, the status shows that, and the next round corrects its numbers.
            if is_first_absence && let Err(error) = self.count_blocks() {
                tracing::debug!(%error, "the fetcher's next round counts the blocks");
            }
        }
        content
    }

    fn advance_cursor(&self, cursor: i64) {
        let mut progress = self.progress.lock();
        progress.cursor = cursor;
        self.share_progress(&progress);
    }

    /// Sets the cursor that other nodes are told. It is 0 while this node has failed to fetch a block that another node
    /// may have.
    fn share_progress(&self, progress: &FetchProgress) {
        let cursor = if progress.lacks_blocks_of_others() { 0 } else { progress.cursor };
        self.tree.blocks.complete_up_to.store(cursor, Ordering::Release);
    }

    /// Fetches these blocks at the same time, and notes each failure. It returns an error only for a cause that would
    /// stop any other fetch too, such as a full disk or no quorum.
    fn fetch_batch(&self, blocks: &[Block]) -> Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        let shared_blocks = &self.tree.blocks;
        shared_blocks.store.check_room()?;
        if !self.tree.databases.cluster().has_recent_quorum() {
            // This is the general error for a cluster that is unavailable for now.
            return Err(FileError::stopping());
        }
        let fetches = blocks.iter().map(|block| shared_blocks.fetch(*block, self.tree.quorums()));
        for (block, result) in blocks.iter().zip(block_on(join_all(fetches))) {
            if result.is_ok() && shared_blocks.store.has(block) {
                self.progress.lock().forget(block.id);
                continue;
            }
            // The cluster may have deleted the block, in an entry that this node has not applied yet. That is no
            // failure.
            block_on(self.tree.catch_up());
            if self.tree.read(|tables| tables.blocks().get(block.id))?.is_none() {
                self.progress.lock().forget(block.id);
                continue;
            }
            let absence = result.err().and_then(|error| error.absence());
            self.progress.lock().note_failure(block.id, absence);
        }
        Ok(())
    }

    /// Updates the list of the files that use absent blocks, and logs new ones. No index leads from a block to its
    /// files, so this reads the rows of all files, and is rate-limited.
    fn find_unreadable_files(&self, last: &mut Option<Search>) -> Result<()> {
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
        // Read the files in batches, in the order of their ids, of which the root's is the lowest. `None` is the end.
        let mut unreadable = BTreeSet::new();
        let mut last_examined = (!blocks.is_empty()).then_some(ROOT);
        while let Some(after) = last_examined {
            let paths;
            (paths, last_examined) = self
                .tree
                .read(|tables| tables.contents().paths_with_blocks(&blocks, after, ROWS_AT_ONCE))?;
            unreadable.extend(paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
        }
        *last = Some(Search { blocks, position, next: began + began.elapsed() * 10 });
        let known =
            std::mem::replace(&mut self.progress.lock().unreadable_files, unreadable.clone());
        for path in unreadable.difference(&known) {
            tracing::error!(?path, "a part of a file cannot be read");
        }
        Ok(())
    }

    /// Returns the result of the last [`Self::count_blocks`], from memory.
    pub fn block_status(&self) -> BlockStatus {
        self.status.lock().clone()
    }

    /// Whether the fetcher has found nothing missing, and neither the tree nor a block has changed since.
    fn has_all_blocks(&self) -> bool {
        let position = self.tree.position();
        self.progress.lock().complete_at == Some(position)
            && self.tree.blocks.store.damaged().is_empty()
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
        if self.has_all_blocks() {
            return Ok(self.block_status());
        }
        let store = &self.tree.blocks.store;
        // This lock is held to the end, which also keeps an earlier count from replacing a later one.
        let progress = self.progress.lock();
        let format = self.tree.stored_format()?;
        let count = |tables: &Tables<'_>| {
            let mut status = BlockStatus {
                format,
                bytes: tables.blocks().totals()?.bytes,
                ..BlockStatus::default()
            };
            // The candidates are the next blocks after the cursor. All that follow those count as missing without a
            // look.
            let mut rows = tables.blocks().published_after(progress.cursor, LOOKUPS_MAX)?;
            if let Some((last, _)) = rows.last() {
                status.missing_bytes = tables.blocks().bytes_published_after(*last)?;
            }
            // Further candidates are the failed and the damaged blocks that the cursor has passed. The publication
            // number 0 means that no file has used a block yet.
            for id in &progress.failed | &store.damaged().into_iter().collect() {
                let row_with_number = tables.blocks().with_ids(id..id + 1, 1)?.pop();
                rows.extend(
                    row_with_number.filter(|(number, _)| (1..=progress.cursor).contains(number)),
                );
            }
            for (_, block) in rows.iter().filter(|(_, block)| !store.has(block)) {
                match Shortfall::classify(tables, block.id, progress.absent.get(&block.id))? {
                    Shortfall::Ignored => continue,
                    Shortfall::OnlyMissing => {}
                    Shortfall::Lost => status.lost_bytes += block.bytes,
                    Shortfall::Unreachable => status.unreachable_bytes += block.bytes,
                }
                status.missing_bytes += block.bytes;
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_that_no_node_has_leaves_this_node_complete() {
        let mut progress = FetchProgress::default();
        let lacks_after = |absence| {
            progress.note_failure(7, absence);
            progress.lacks_blocks_of_others()
        };
        let absences = [Some(Absence::Unreachable), Some(Absence::Lost), None];
        assert_eq!(absences.map(lacks_after), [true, false, true]);
        progress.forget(7);
        assert!(!progress.lacks_blocks_of_others());
    }
}
