//! Fetches the blocks that this node lacks, in the order of their publication, and reads all blocks for damage.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::join_all;

use super::error::{FileError, Result};
use super::state::Files;
use super::tables::{Format, ROOT};
use litefs_py_base::Position;
use litefs_py_blocks::{Block, BlockError, BlockId, Content};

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
    search: Option<Search>,
}

/// The last search for the files of absent blocks.
struct Search {
    blocks: BTreeSet<BlockId>,
    position: Position,
    /// The searches take at most a tenth of the time.
    next: Instant,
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
        let position = self.position();
        if !self.exists() || self.has_all_blocks() {
            return Ok(());
        }
        self.fetched.lock().settled = None;
        let round = self.fetch_published(fetcher);
        self.find_unreadable_files(&mut fetcher.search)?;
        self.count_blocks()?;
        round?;
        let mut fetched = self.fetched.lock();
        fetched.settled = fetched.failed.is_empty().then_some(position);
        Ok(())
    }

    fn fetch_published(&self, fetcher: &mut Fetcher) -> Result<()> {
        let store = &self.tree.blocks.store;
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
            self.fetch_some(blocks)?;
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
                self.fetch_some(&missing)?;
                self.report_progress(next.last().map_or(*number, |(last, _)| *last));
            }
            Ok(())
        })
    }

    /// Gets one block out of turn. If nobody provides it, [`Self::block_status`] says so before this returns. Blocks.
    pub fn fetch_block(&self, block: &Block) -> std::result::Result<Content, BlockError> {
        let content = block_on(self.tree.blocks.fetch(*block, self.quorums()));
        if let Some(absence) = content.as_ref().err().and_then(BlockError::absence) {
            let is_news = self.fetched.lock().absent.is_empty();
            self.fetched.lock().note_failure(block.id, Some(absence));
            if is_news && let Err(error) = self.count_blocks() {
                tracing::debug!(%error, "the fetcher's next round counts the blocks");
            }
        }
        content
    }

    /// Moves the cursor. Other nodes may rely on it only if no node has the blocks that could not be fetched.
    fn report_progress(&self, cursor: i64) {
        let mut fetched = self.fetched.lock();
        fetched.cursor = cursor;
        let is_complete = !fetched.lacks_blocks_of_others();
        self.tree.blocks.progress.store(if is_complete { cursor } else { 0 }, Ordering::Release);
    }

    /// It fails only if no other block could be fetched now either.
    fn fetch_some(&self, blocks: &[Block]) -> Result<()> {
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
            let absence = fetched.err().and_then(|error| error.absence());
            self.fetched.lock().note_failure(block.id, absence);
        }
        Ok(())
    }

    /// No index leads from a block to its files, so this reads the rows of all files.
    fn find_unreadable_files(&self, last: &mut Option<Search>) -> Result<()> {
        let blocks: BTreeSet<_> = self.fetched.lock().absent.keys().copied().collect();
        let (position, began) = (self.position(), Instant::now());
        let is_due = |last: &Search| {
            began >= last.next && (last.blocks != blocks || last.position != position)
        };
        if !blocks.is_empty() && !last.as_ref().is_none_or(is_due) {
            return Ok(());
        }
        let mut found = BTreeSet::new();
        let mut cursor = Some(ROOT).filter(|_| !blocks.is_empty());
        while let Some(after) = cursor {
            let paths;
            (paths, cursor) =
                self.tree.read(|tables| tables.paths_with_blocks(&blocks, after, ROWS_AT_ONCE))?;
            found.extend(paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
        }
        *last = Some(Search { blocks, position, next: began + began.elapsed() * 10 });
        let before = std::mem::replace(&mut self.fetched.lock().unreadable_files, found.clone());
        for path in found.difference(&before) {
            tracing::error!(?path, "a part of a file cannot be read");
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
