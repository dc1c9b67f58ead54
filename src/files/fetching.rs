//! Fetches the blocks that this node lacks, in the order of their publication.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::executor::block_on;
use futures::future::join_all;
use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::fetched::Fetched;
use super::tables::{ROOT, Tables};
use super::tree::Tree;
use litefs_py_base::Position;
use litefs_py_base::engine::BlockStatus;
use litefs_py_blocks::{Absence, Block, BlockError, BlockId, Content};

/// How many rows are read in one transaction, and how many blocks are fetched at the same time.
const ROWS_AT_ONCE: i64 = 512;
const FETCHES_AT_ONCE: usize = 4;

/// So many blocks after the fetcher's cursor are looked up on the disk. Later ones count as missing.
const LOOKUPS_MAX: i64 = 2048;

/// What one round of fetching leaves to the next.
#[derive(Default)]
pub(crate) struct Rounds {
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

/// Brings the published blocks to this node's disk, and knows which are missing.
pub struct Fetcher {
    tree: Arc<Tree>,
    fetched: Mutex<Fetched>,
    /// The result of the last count.
    status: Mutex<BlockStatus>,
}

impl Fetcher {
    pub(crate) fn new(tree: &Arc<Tree>) -> Self {
        Self { tree: Arc::clone(tree), fetched: Mutex::default(), status: Mutex::default() }
    }

    /// Calls `visit` with the blocks that were published after `cursor`, some at a time.
    fn for_published(
        &self,
        mut cursor: i64,
        mut visit: impl FnMut(&[(i64, Block)]) -> Result<()>,
    ) -> Result<()> {
        loop {
            let rows =
                self.tree.read(|tables| tables.blocks().published_after(cursor, ROWS_AT_ONCE))?;
            let Some((last, _)) = rows.last().filter(|_| !self.tree.is_stopped()) else {
                return Ok(());
            };
            cursor = *last;
            visit(&rows)?;
        }
    }

    /// Runs one round of fetching. Blocks.
    pub(crate) fn fetch_blocks(&self, rounds: &mut Rounds) -> Result<()> {
        let position = self.tree.position();
        if !self.tree.exists() || self.has_all_blocks() {
            return Ok(());
        }
        self.fetched.lock().settled = None;
        let round = self.fetch_published(rounds);
        self.find_unreadable_files(&mut rounds.search)?;
        self.count_blocks()?;
        round?;
        let mut fetched = self.fetched.lock();
        fetched.settled = fetched.failed.is_empty().then_some(position);
        Ok(())
    }

    fn fetch_published(&self, rounds: &mut Rounds) -> Result<()> {
        let store = &self.tree.blocks.store;
        let is_retry_due = rounds.retried.is_none_or(|at| at.elapsed() >= self.tree.expiry / 12);
        let mut again = Vec::new();
        let failed = self.fetched.lock().failed.clone();
        for id in &failed | &store.damaged().into_iter().collect() {
            match self
                .tree
                .read(|tables| tables.blocks().get(id))?
                .filter(|block| !store.has(block))
            {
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
            rounds.retried = Some(Instant::now());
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
        let content = block_on(self.tree.blocks.fetch(*block, self.tree.quorums()));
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
        if !self.tree.databases.cluster().hears_majority() {
            return Err(FileError::stopping());
        }
        let fetches = blocks.iter().map(|block| all.fetch(*block, self.tree.quorums()));
        for (block, fetched) in blocks.iter().zip(block_on(join_all(fetches))) {
            if fetched.is_ok() && all.store.has(block) {
                self.fetched.lock().forget(block.id);
                continue;
            }
            // The other nodes may have removed it, and this node has not applied that yet.
            block_on(self.tree.catch_up());
            if self.tree.read(|tables| tables.blocks().get(block.id))?.is_none() {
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
        let position = self.tree.position();
        let began = Instant::now();
        let is_due = |last: &Search| {
            began >= last.next && (last.blocks != blocks || last.position != position)
        };
        if !blocks.is_empty() && !last.as_ref().is_none_or(is_due) {
            return Ok(());
        }
        let mut found = BTreeSet::new();
        let mut cursor = (!blocks.is_empty()).then_some(ROOT);
        while let Some(after) = cursor {
            let paths;
            (paths, cursor) = self
                .tree
                .read(|tables| tables.contents().paths_with_blocks(&blocks, after, ROWS_AT_ONCE))?;
            found.extend(paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
        }
        *last = Some(Search { blocks, position, next: began + began.elapsed() * 10 });
        let before = std::mem::replace(&mut self.fetched.lock().unreadable_files, found.clone());
        for path in found.difference(&before) {
            tracing::error!(?path, "a part of a file cannot be read");
        }
        Ok(())
    }

    /// The result of the last count. It answers from memory.
    pub fn block_status(&self) -> BlockStatus {
        self.status.lock().clone()
    }

    /// Whether the fetcher has found nothing missing, and neither the tree nor a block has changed since.
    fn has_all_blocks(&self) -> bool {
        let position = self.tree.position();
        self.fetched.lock().settled == Some(position) && self.tree.blocks.store.damaged().is_empty()
    }

    /// Rule 76: a published block counts as missing unless it was seen on the disk, or it is lost and no file uses it.
    /// A restored cluster has the rows of such blocks until they expire. The count does not wait for a round, which a slow
    /// link can hold up. Blocks.
    pub fn count_blocks(&self) -> Result<BlockStatus> {
        if !self.tree.exists() {
            return Ok(BlockStatus::default());
        }
        if self.has_all_blocks() {
            return Ok(self.block_status());
        }
        // The lock also keeps an earlier count from replacing a later one.
        let store = &self.tree.blocks.store;
        let fetched = self.fetched.lock();
        let format = self.tree.stored_format()?;
        let count = |tables: &Tables<'_>| {
            let mut status = BlockStatus {
                format,
                bytes: tables.blocks().totals()?.bytes,
                ..BlockStatus::default()
            };
            let mut rows = tables.blocks().published_after(fetched.cursor, LOOKUPS_MAX)?;
            if let Some((last, _)) = rows.last() {
                status.missing_bytes = tables.blocks().bytes_published_after(*last)?;
            }
            for id in &fetched.failed | &store.damaged().into_iter().collect() {
                let row = tables.blocks().with_ids(id..id + 1, 1)?.pop();
                rows.extend(row.filter(|(number, _)| (1..=fetched.cursor).contains(number)));
            }
            for (_, block) in rows.iter().filter(|(_, block)| !store.has(block)) {
                let absence = fetched.absent.get(&block.id);
                let is_needed = absence.is_some() && tables.blocks().is_used(block.id)?;
                match absence {
                    Some(Absence::Lost) if !is_needed => continue,
                    Some(Absence::Lost) => status.lost_bytes += block.bytes,
                    Some(_) if is_needed => status.unreachable_bytes += block.bytes,
                    Some(_) | None => {}
                }
                status.missing_bytes += block.bytes;
            }
            if status.lost_bytes + status.unreachable_bytes > 0 {
                let first = fetched.unreadable_files.iter().take(BlockStatus::FILES_MAX);
                status.unreadable_files = first.cloned().collect();
            }
            Ok(status)
        };
        let status = self.tree.read(count)?;
        self.status.lock().clone_from(&status);
        Ok(status)
    }
}
