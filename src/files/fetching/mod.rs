//! Copies to this node's disk the blocks that it lacks.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. Its writer waits only for a quorum, so a node that
//! was down or slow misses some. The *tree*, the replicated SQLite database of all ordinary files, has a row for each
//! block, and numbers the blocks in the order in which files first used them (their *publication*).
//!
//! Once a second, [`Fetcher::run_round`] does this:
//!
//! 1. [`Fetcher::retry_failed`] fetches the failed and the damaged blocks again.
//! 2. [`Fetcher::fetch_after_cursor`] fetches the blocks after the *cursor*, the last publication number that it has
//!    dealt with. The cursor also passes a block whose fetch fails, which is then left to step 1.
//! 3. The functions in [`status`] count the blocks and find the unreadable files, for `litefs-py status`.
//!
//! | A block is | If | Listed in |
//! |---|---|---|
//! | *damaged* | the copy on this disk was found to be bad | the store of blocks |
//! | *failed* | its fetch or repair has not succeeded yet | `failed` of [`FetchProgress`] |
//! | *absent* | it is failed, and no node or backup has provided it | also `absent`, with the reason |
//!
//! [`Fetcher::advertise`] tells the other nodes how far this one is complete: up to the cursor, or up to 0 while it has
//! a failed block that another node may have. They ask for that before they change the Raft voters, so that the new
//! voters have all blocks.

mod progress;
mod status;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::join_all;
use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::tree::Tree;
use litefs_py_base::engine::BlockStatus;
use litefs_py_blocks::{Block, BlockError, BlockId, Content};
use progress::FetchProgress;
use status::FileSearch;

/// How many rows are read in one transaction.
const ROWS_AT_ONCE: i64 = 512;
/// How many blocks are fetched at the same time.
const FETCHES_AT_ONCE: usize = 4;

/// The state that the fetching job keeps from one round to the next.
#[derive(Default)]
pub(crate) struct FetchJobState {
    /// When failed blocks were last retried.
    retried_at: Option<Instant>,
    last_file_search: Option<FileSearch>,
}

/// Brings the published blocks to this node's disk, and knows which are missing.
pub struct Fetcher {
    /// Its field `blocks` has this node's store of blocks, and fetches a block from elsewhere.
    tree: Arc<Tree>,
    progress: Mutex<FetchProgress>,
    /// The numbers for `litefs-py status`, as `count_blocks` has last found them.
    status: Mutex<BlockStatus>,
}

impl Fetcher {
    pub(crate) fn new(tree: &Arc<Tree>) -> Self {
        Self { tree: Arc::clone(tree), progress: Mutex::default(), status: Mutex::default() }
    }

    /// Runs one round of fetching. Blocks the calling thread.
    pub(crate) fn run_round(&self, job: &mut FetchJobState) -> Result<()> {
        // The position (transaction id and checksum) changes with each commit to the tree. A round that leaves nothing
        // missing stores it in `complete_at`, and further rounds are skipped until it changes or a block is damaged.
        let position = self.tree.position();
        if !self.tree.exists() || self.has_all_blocks() {
            return Ok(());
        }
        self.progress.lock().complete_at = None;
        // The status is updated even if fetching has failed, so that error is returned only afterwards.
        let fetch_result = self.retry_failed(job).and_then(|()| self.fetch_after_cursor());
        self.find_unreadable_files(&mut job.last_file_search)?;
        self.count_blocks()?;
        fetch_result?;
        let mut progress = self.progress.lock();
        progress.complete_at = progress.failed.is_empty().then_some(position);
        Ok(())
    }

    /// Whether the fetcher has found nothing missing, and neither the tree nor a block has changed since.
    fn has_all_blocks(&self) -> bool {
        let position = self.tree.position();
        self.progress.lock().complete_at == Some(position)
            && self.tree.blocks.store.damaged().is_empty()
    }

    /// The pause between retries, 10 s by default. It is a fraction of the time for which an unused block is kept, like
    /// the periods of the other slow jobs.
    fn retry_interval(&self) -> Duration {
        self.tree.expiry / 12
    }

    /// Fetches the newly damaged blocks at once, and the failed ones if a retry is due.
    fn retry_failed(&self, job: &mut FetchJobState) -> Result<()> {
        let store = &self.tree.blocks.store;
        let is_retry_due = job.retried_at.is_none_or(|at| at.elapsed() >= self.retry_interval());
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
                // It has failed before, and its retry is not due yet.
                Some(_) => {}
            }
        }
        self.advertise(&self.progress.lock());
        for blocks in again.chunks(FETCHES_AT_ONCE) {
            job.retried_at = Some(Instant::now());
            self.fetch_batch(blocks)?;
            self.advertise(&self.progress.lock());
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
        self.advertise(&progress);
    }

    fn advertise(&self, progress: &FetchProgress) {
        self.tree.blocks.complete_up_to.store(progress.advertised_cursor(), Ordering::Release);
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
            return Err(FileError::unavailable());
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
}
