//! Fetches the blocks that this node lacks, in the order of their publication, and reads all blocks for damage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::join_all;

use super::error::{FileError, Result};
use super::state::Files;
use super::tables::Format;
use crate::blocks::{Block, BlockError, BlockId};
use crate::core::Position;
use crate::core::engine::BlockStatus;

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
    /// This node has had all blocks that were published up to this number, except for those below.
    cursor: i64,
    /// The blocks that could not be fetched or repaired, and whether each one is lost.
    failed: BTreeMap<BlockId, (Block, bool)>,
    retried: Option<Instant>,
    /// The position of the tree at the last round that left nothing to do.
    settled: Option<Position>,
}

/// How many bytes the scrub may read now, and when that was computed.
#[derive(Default)]
pub(super) struct ScrubBudget(f64, Option<Instant>);

impl Files {
    /// What this node knows of its own blocks. It answers from memory.
    pub fn block_status(&self) -> BlockStatus {
        self.block_status.lock().clone()
    }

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
        let damaged = store.damaged();
        if !self.exists() || (fetcher.settled == Some(position) && damaged.is_empty()) {
            return Ok(());
        }
        let (format, totals) =
            self.tree.read(|tables| Ok((tables.format(), tables.block_totals()?)))?;
        let is_retry_due = fetcher.retried.is_none_or(|at| at.elapsed() >= self.tree.expiry / 12);
        let mut again = Vec::new();
        for id in fetcher.failed.keys().copied().chain(damaged).collect::<BTreeSet<_>>() {
            match self.tree.read(|tables| tables.block(id))?.filter(|block| !store.has(block)) {
                None => {
                    fetcher.failed.remove(&id);
                    store.forget_damage(id);
                }
                Some(block) if is_retry_due || !fetcher.failed.contains_key(&id) => {
                    fetcher.failed.entry(id).or_insert((block, false));
                    again.push(block);
                }
                Some(_) => {}
            }
        }
        let mut waiting_bytes = 0;
        self.for_published(fetcher.cursor, |rows| {
            for (number, block) in rows {
                if !store.has(block) {
                    waiting_bytes += block.bytes;
                } else if waiting_bytes == 0 {
                    // The scan that fetches begins at the first missing block. Usually there is none.
                    fetcher.cursor = *number;
                }
            }
            Ok(())
        })?;
        let report = |fetcher: &Fetcher, waiting_bytes: u64| {
            let failed = || fetcher.failed.values();
            if failed().all(|(_, is_lost)| *is_lost) {
                self.tree.blocks.progress.store(fetcher.cursor, Ordering::Release);
            } else {
                self.tree.blocks.progress.store(0, Ordering::Release);
            }
            *self.block_status.lock() = BlockStatus {
                format: format as u32,
                bytes: totals.bytes,
                missing_bytes: waiting_bytes + failed().map(|(block, _)| block.bytes).sum::<u64>(),
                lost_bytes: failed()
                    .filter(|(_, is_lost)| *is_lost)
                    .map(|(block, _)| block.bytes)
                    .sum(),
                ..BlockStatus::default()
            };
        };
        report(fetcher, waiting_bytes);
        for blocks in again.chunks(FETCHES_AT_ONCE) {
            fetcher.retried = Some(Instant::now());
            self.fetch_some(fetcher, blocks)?;
        }
        self.for_published(fetcher.cursor, |rows| {
            for rows in rows.chunks(FETCHES_AT_ONCE) {
                let blocks = rows.iter().map(|(_, block)| *block);
                let missing: Vec<_> = blocks.filter(|block| !store.has(block)).collect();
                self.fetch_some(fetcher, &missing)?;
                fetcher.cursor = rows.last().map_or(fetcher.cursor, |(number, _)| *number);
                waiting_bytes =
                    waiting_bytes.saturating_sub(missing.iter().map(|one| one.bytes).sum());
                report(fetcher, waiting_bytes);
            }
            Ok(())
        })?;
        report(fetcher, 0);
        fetcher.settled = fetcher.failed.is_empty().then_some(position);
        Ok(())
    }

    /// It fails only if no other block could be fetched now either.
    fn fetch_some(&self, fetcher: &mut Fetcher, blocks: &[Block]) -> Result<()> {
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
                fetcher.failed.remove(&block.id);
                continue;
            }
            // The other nodes may have removed it, and this node has not applied that yet.
            block_on(self.catch_up());
            if self.tree.read(|tables| tables.block(block.id))?.is_none() {
                fetcher.failed.remove(&block.id);
                continue;
            }
            let is_lost = matches!(fetched, Err(BlockError::Lost(_)));
            let was_lost =
                fetcher.failed.insert(block.id, (*block, is_lost)).is_some_and(|old| old.1);
            if let Some(error) = fetched.err().filter(|_| is_lost && !was_lost) {
                tracing::error!(%error, "a part of a file cannot be read");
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
