//! The rows of the blocks. They say which blocks the nodes and the backup have to keep.

use std::ops::Range;

use rusqlite::{Params, params};

use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_blocks::{Block, BlockId};

#[derive(Debug, Clone, Copy, Default)]
pub struct BlockTotals {
    /// The size of the published blocks, including those that wait for their expiry.
    pub bytes: u64,
    /// How many blocks have expired since the tree was made.
    pub removed: i64,
}

/// The table `blocks`, and its sums in `block_totals`.
pub struct BlockTable<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> BlockTable<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    /// Each with the number of its publication, or 0.
    fn select(&self, condition: &str, values: impl Params) -> Result<Vec<(i64, Block)>> {
        let query = format!(
            "SELECT coalesce(published, 0), id, sha256, bytes FROM blocks WHERE {condition}"
        );
        self.transaction.rows(&query, values, |row| {
            let bytes = row.get::<_, i64>(3)?.cast_unsigned();
            Ok((row.get(0)?, Block { id: row.get(1)?, sha256: row.get(2)?, bytes }))
        })
    }

    /// `None`: it has expired.
    pub fn get(&self, id: BlockId) -> Result<Option<Block>> {
        Ok(self.select("id = ?", [id])?.pop().map(|(_, block)| block))
    }

    /// The first `count` blocks with these ids, published or not, each with the number of its publication or 0.
    pub fn with_ids(&self, ids: Range<BlockId>, count: i64) -> Result<Vec<(i64, Block)>> {
        self.select("id >= ? AND id < ? ORDER BY id LIMIT ?", [ids.start, ids.end, count])
    }

    /// The next `count` blocks that were published after this number, each with its own number.
    pub fn published_after(&self, number: i64, count: i64) -> Result<Vec<(i64, Block)>> {
        self.select("published > ? ORDER BY published LIMIT ?", [number, count])
    }

    /// The size of all blocks that were published after this number.
    pub fn bytes_published_after(&self, number: i64) -> Result<u64> {
        let query = "SELECT coalesce(sum(bytes), 0) FROM blocks WHERE published > ?";
        Ok(self.transaction.value(query, [number])?.map_or(0, i64::cast_unsigned))
    }

    /// The blocks that files use, in the order of their publication.
    pub fn used(&self) -> Result<Vec<(i64, Block)>> {
        self.select("uses > 0 ORDER BY published", [])
    }

    /// The number of the last publication of a block that is still there, or 0.
    pub fn last_published(&self) -> Result<i64> {
        let last = self.select("published > 0 ORDER BY published DESC LIMIT 1", [])?.pop();
        Ok(last.map_or(0, |(number, _)| number))
    }

    pub fn totals(&self) -> Result<BlockTotals> {
        let mut totals =
            self.transaction.rows("SELECT bytes, removed FROM block_totals", [], |row| {
                Ok(BlockTotals {
                    bytes: row.get::<_, i64>(0)?.cast_unsigned(),
                    removed: row.get(1)?,
                })
            })?;
        Ok(totals.pop().unwrap_or_default())
    }

    /// Rule 64: a block gets its row before any node stores it, so that no sweep takes it for expired. Also returns
    /// whether the row is new.
    pub fn register(&self, sha256: [u8; 32], bytes: u64) -> Result<(Block, bool)> {
        let known = self.select("sha256 = ?", [sha256])?.pop().map(|(_, block)| block);
        let id = known.map_or_else(|| self.transaction.next_number(), |block| Ok(block.id))?;
        self.transaction.run(
            "INSERT OR IGNORE INTO blocks VALUES (?, ?, ?, 0, 0, NULL)",
            params![id, sha256, bytes.cast_signed()],
        )?;
        self.renew(id)?;
        Ok((Block { id, sha256, bytes }, known.is_none()))
    }

    /// Postpones the expiry of a block that no file uses.
    pub fn renew(&self, id: BlockId) -> Result<()> {
        let renew = "UPDATE blocks SET expires_ns = ? WHERE id = ? AND uses = 0";
        self.transaction.run(renew, [self.transaction.replaced_stamp() & !1, id]).map(drop)
    }

    /// `None`: it has expired.
    pub(super) fn uses(&self, id: BlockId) -> Result<Option<i64>> {
        self.transaction.value("SELECT uses FROM blocks WHERE id = ?", [id])
    }

    pub fn is_used(&self, id: BlockId) -> Result<bool> {
        Ok(self.uses(id)?.is_some_and(|uses| uses > 0))
    }

    /// Rule 64: fails if the block has expired, because the nodes may have removed it.
    pub(super) fn add_uses(&self, id: BlockId, change: i64) -> Result<()> {
        let (published, block) = self.select("id = ?", [id])?.pop().ok_or(FileError::PieceGone)?;
        if published == 0 {
            self.transaction.run(
                "UPDATE blocks SET published = ? WHERE id = ?",
                [self.transaction.next_number()?, id],
            )?;
            self.transaction
                .run("UPDATE block_totals SET bytes = bytes + ?", [block.bytes.cast_signed()])?;
        }
        let add = "UPDATE blocks SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        self.transaction.run(add, [change, self.transaction.replaced_stamp(), id]).map(drop)
    }

    pub(super) fn delete(&self, id: BlockId) -> Result<()> {
        let Some((published, block)) = self.select("id = ?", [id])?.pop() else {
            return Ok(());
        };
        let bytes = if published > 0 { block.bytes.cast_signed() } else { 0 };
        self.transaction
            .run("UPDATE block_totals SET bytes = bytes - ?, removed = removed + 1", [bytes])?;
        self.transaction.run("DELETE FROM blocks WHERE id = ?", [block.id]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Expected;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{PIECE_BYTES, ROOT, in_block};

    /// Rule 64: a writer that was paused must not publish a block that the nodes have removed.
    #[test]
    fn a_block_expires_after_its_last_file_and_its_id_does_not_return() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [mut a, mut b] =
            [b"a", b"b"].map(|name| tables.entries().insert(ROOT, name, FILE, b"").unwrap());
        let (block, is_new) = tables.blocks().register([7; 32], 2 * PIECE_BYTES).unwrap();
        assert!(
            is_new && tables.blocks().register([7; 32], 2 * PIECE_BYTES).unwrap() == (block, false)
        );
        assert_eq!(tables.blocks().published_after(0, 9).unwrap(), []);
        let pieces = [0, 1].map(|index| in_block(block.id, index));
        tables.contents().set(&mut a, &pieces, block.bytes).unwrap();
        assert_eq!(
            tables.blocks().published_after(0, 9).unwrap(),
            [(tables.blocks().last_published().unwrap(), block)]
        );
        let mut tidy = leader(&sql);
        let mut is_there_at = |seconds| {
            tidy(seconds);
            tables.blocks().get(block.id).unwrap().is_some()
        };
        assert!(is_there_at(0) && is_there_at(5000));
        assert_eq!(tables.blocks().totals().unwrap().bytes, block.bytes);
        tables.entries().remove(&a, Expected::File).unwrap();
        assert!(is_there_at(9990) && is_there_at(10_000));
        assert!(is_there_at(10_119) && !is_there_at(10_120));
        assert_eq!(tables.blocks().totals().unwrap().bytes, 0);
        assert!(matches!(tables.contents().set(&mut b, &pieces, 7), Err(FileError::PieceGone)));
        assert!(tables.blocks().register([7; 32], block.bytes).unwrap().0.id > block.id);
    }
}
