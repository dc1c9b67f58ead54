//! Fetches the blocks that this node lacks, in the order of their publication, and reads all blocks for damage.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::join_all;

use super::error::{FileError, Result};
use super::state::Files;
use super::tables::{Format, ROOT};
use litefs_py_blocks::{Block, BlockError, BlockId};

/// How many rows are read in one transaction, and how many blocks are fetched at the same time.
const ROWS_AT_ONCE: i64 = 512;
const FETCHES_AT_ONCE: usize = 4;

/// The scrub reads no faster than this, unless it would need longer than the longest time for all blocks.
const SCRUB_BYTES_A_SECOND: f64 = 4e6;
const SCRUB_TIME_MAX: Duration = Duration::from_hours(30 * 24);

/// The file in the directory of the drafts that has the id of the next block to be scrubbed.
const SCRUB_CURSOR: &str = "scrub-cursor";

#[derive(Default)]
pub(super) struct Fetcher {
    retried: Option<Instant>,
    /// The lost blocks whose files the log has not named yet.
    newly_lost: BTreeSet<BlockId>,
}

/// How many bytes the scrub may read now, and when that was computed.
#[derive(Default)]
pub(super) struct ScrubBudget(f64, Option<Instant>);

impl Files {
    /// Calls `visit` with the blocks that were published after `cursor`, some at a time.
    fn for_published(
        &self,
        mut cursor: i64,
        mut visit: impl FnMut(&[(i64, Block)]) -> Result<()>,
    ) -> Result<()> {
        loop {
            let rows = self.tree.read(|tables| tables.published_after(cursor, ROWS_AT_ONCE))?;
            let Some((last, _)) = rows.last().filter(|_| !self.is_stopped()) else { return Ok(()) };
            cursor = *last;
            visit(&rows)?;
        }
    }

    /// Runs one round of fetching. Blocks.
    pub(super) fn fetch_blocks(&self, fetcher: &mut Fetcher) -> Result<()> {
        let (store, position) = (&self.tree.blocks.store, self.position());
        if !self.exists() || self.has_all_blocks() {
            return Ok(());
        }
        self.fetched.lock().settled = None;
        let is_retry_due = fetcher.retried.is_none_or(|at| at.elapsed() >= self.tree.expiry / 12);
        let (mut again, failed) = (Vec::new(), self.fetched.lock().failed.clone());
        for id in &failed | &store.damaged().into_iter().collect() {
            match self.tree.read(|tables| tables.block(id))?.filter(|block| !store.has(block)) {
                None => {
                    self.fetched.lock().forget(id);
                    store.forget_damage(id);
                }
                Some(block) if is_retry_due || !failed.contains(&id) => {
                    self.fetched.lock().failed.insert(id);
                    again.push(block);
                }
                Some(_) => {}
            }
        }
        let cursor = self.fetched.lock().cursor;
        self.report_progress(cursor);
        for blocks in again.chunks(FETCHES_AT_ONCE) {
            fetcher.retried = Some(Instant::now());
            self.fetch_some(blocks, fetcher)?;
            self.report_progress(cursor);
        }
        self.for_published(cursor, |rows| {
            // The cursor passes the blocks that are here, even if the next one cannot be fetched.
            let mut rest = rows;
            while let Some((number, block)) = rest.first() {
                if store.has(block) {
                    self.report_progress(*number);
                    rest = &rest[1..];
                    continue;
                }
                let next;
                (next, rest) = rest.split_at(rest.len().min(FETCHES_AT_ONCE));
                let blocks = next.iter().map(|(_, block)| *block);
                let missing: Vec<_> = blocks.filter(|block| !store.has(block)).collect();
                self.fetch_some(&missing, fetcher)?;
                self.report_progress(next.last().map_or(*number, |(last, _)| *last));
            }
            Ok(())
        })?;
        self.log_files_with(&fetcher.newly_lost)?;
        fetcher.newly_lost.clear();
        self.count_blocks()?;
        let mut fetched = self.fetched.lock();
        fetched.settled = fetched.failed.is_empty().then_some(position);
        Ok(())
    }

    /// Moves the cursor. Other nodes may rely on it only if all blocks that could not be fetched are lost.
    fn report_progress(&self, cursor: i64) {
        let mut fetched = self.fetched.lock();
        fetched.cursor = cursor;
        let is_complete = fetched.failed.len() == fetched.lost.len();
        self.tree.blocks.progress.store(if is_complete { cursor } else { 0 }, Ordering::Release);
    }

    /// It fails only if no other block could be fetched now either.
    fn fetch_some(&self, blocks: &[Block], fetcher: &mut Fetcher) -> Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        let all = &self.tree.blocks;
        all.store.check_room()?;
        if !self.tree.databases.hears_majority() {
            return Err(FileError::stopping());
        }
        let fetches = blocks.iter().map(|block| all.fetch(*block, self.quorums()));
        for (block, fetched) in blocks.iter().zip(block_on(join_all(fetches))) {
            if fetched.is_ok() && all.store.has(block) {
                self.fetched.lock().forget(block.id);
                continue;
            }
            // The other nodes may have removed it, and this node has not applied that yet.
            block_on(self.catch_up());
            if self.tree.read(|tables| tables.block(block.id))?.is_none() {
                self.fetched.lock().forget(block.id);
                continue;
            }
            let mut known = self.fetched.lock();
            known.failed.insert(block.id);
            if !matches!(fetched, Err(BlockError::Lost(_))) {
                known.lost.remove(&block.id);
            } else if known.lost.insert(block.id) {
                fetcher.newly_lost.insert(block.id);
            }
        }
        Ok(())
    }

    /// No index leads from a block to its files, so this reads the rows of all files.
    fn log_files_with(&self, lost: &BTreeSet<BlockId>) -> Result<()> {
        let mut cursor = Some(ROOT).filter(|_| !lost.is_empty());
        while let Some(after) = cursor {
            let paths;
            (paths, cursor) =
                self.tree.read(|tables| tables.paths_with_blocks(lost, after, ROWS_AT_ONCE))?;
            for path in paths {
                let path = String::from_utf8_lossy(&path);
                tracing::error!(?path, "a part of a file cannot be read");
            }
        }
        Ok(())
    }

    /// Reads the next blocks, so that all are read once in `interval`, or in up to 30 days if they are many. The
    /// fetcher repairs what this finds. Blocks.
    #[expect(clippy::cast_precision_loss, reason = "it is only a rate")]
    pub(super) fn scrub_blocks(&self, interval: Duration, budget: &mut ScrubBudget) -> Result<()> {
        let ScrubBudget(allowed_bytes, since) = budget;
        let elapsed = since.replace(Instant::now()).map_or(Duration::ZERO, |since| since.elapsed());
        let bytes = self.block_status().bytes as f64;
        if self.tree.format() < Format::Two || bytes == 0.0 {
            return Ok(());
        }
        let rate = (bytes / interval.as_secs_f64()).min(SCRUB_BYTES_A_SECOND);
        *allowed_bytes += elapsed.as_secs_f64() * rate.max(bytes / SCRUB_TIME_MAX.as_secs_f64());
        let path = self.tree.folder.join(SCRUB_CURSOR);
        while *allowed_bytes > 0.0 && !self.is_stopped() {
            let cursor = std::fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
            let ids = cursor.unwrap_or(0)..BlockId::MAX;
            let Some((published, block)) =
                self.tree.read(|tables| tables.blocks_in(ids.clone(), 1))?.pop()
            else {
                return Ok(std::fs::write(&path, "0")?);
            };
            *allowed_bytes -= block.bytes as f64;
            std::fs::write(&path, (block.id + 1).to_string())?;
            let progress = self.tree.blocks.progress.load(Ordering::Acquire);
            if (1..=progress).contains(&published) {
                self.tree.blocks.store.scrub(&block)?;
            }
        }
        Ok(())
    }
}
