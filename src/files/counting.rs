//! Counts the blocks that this node lacks. The count does not wait for the fetcher, which a slow link can hold up.

use super::error::Result;
use super::state::Files;
use super::tables::Tables;
use litefs_py_base::engine::BlockStatus;
use litefs_py_blocks::Absence;

/// So many blocks after the fetcher's cursor are looked up on the disk. Later ones count as missing.
const LOOKUPS_MAX: i64 = 2048;

impl Files {
    /// The result of the last count. It answers from memory.
    pub fn block_status(&self) -> BlockStatus {
        self.block_status.lock().clone()
    }

    /// Whether the fetcher has found nothing missing, and neither the tree nor a block has changed since.
    pub(super) fn has_all_blocks(&self) -> bool {
        let position = self.position();
        self.fetched.lock().settled == Some(position) && self.tree.blocks.store.damaged().is_empty()
    }

    /// Rule 76: a published block counts as missing unless it was seen on the disk, or it is lost and no file uses it.
    /// A restored cluster has the rows of such blocks until they expire. Blocks.
    pub fn count_blocks(&self) -> Result<BlockStatus> {
        if !self.exists() {
            return Ok(BlockStatus::default());
        }
        if self.has_all_blocks() {
            return Ok(self.block_status());
        }
        // The lock also keeps an earlier count from replacing a later one.
        let (store, fetched) = (&self.tree.blocks.store, self.fetched.lock());
        let count = |tables: &Tables<'_>| {
            let mut status = BlockStatus {
                format: tables.format() as u32,
                bytes: tables.block_totals()?.bytes,
                ..BlockStatus::default()
            };
            let mut rows = tables.published_after(fetched.cursor, LOOKUPS_MAX)?;
            if let Some((last, _)) = rows.last() {
                status.missing_bytes = tables.bytes_published_after(*last)?;
            }
            for id in &fetched.failed | &store.damaged().into_iter().collect() {
                let row = tables.blocks_in(id..id + 1, 1)?.pop();
                rows.extend(row.filter(|(number, _)| (1..=fetched.cursor).contains(number)));
            }
            for (_, block) in rows.iter().filter(|(_, block)| !store.has(block)) {
                let absence = fetched.absent.get(&block.id);
                let is_needed = absence.is_some() && tables.is_block_used(block.id)?;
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
        self.block_status.lock().clone_from(&status);
        Ok(status)
    }
}
