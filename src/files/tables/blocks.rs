//! The table `blocks`, which says which blocks the nodes and the backup have to keep.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. It is stored outside the *tree*, the replicated
//! SQLite database of all ordinary files, and travels outside the Raft log. Its row goes through three states:
//!
//! 1. A writer *registers* the block, and then sends it to a quorum of the Raft voters ([`super::voters`]).
//! 2. The block is *published* when a file first uses it. It then gets a rising [`Publication`] number, in whose order
//!    the other nodes fetch blocks. Each *piece* (64 KiB) of a file that lies in the block counts as one *use*.
//! 3. Without a use, the row *expires*: the leader deletes it after a while, and the nodes then delete their files.
//!
//! The leader times an unused row by its own clock ([`super::expiry`]). The column `expires_ns` only holds a *stamp*,
//! and a new stamp restarts that timer. After a *wanted* stamp, the row stays for the whole time. After a *releasable*
//! one, it is deleted as soon as no node needs it.
//!
//! # Rules
//!
//! - **The row comes before the block.** A block has its row in the tree before any node stores it, and publishing
//!   fails if that row has expired. Without it, a paused writer wakes up, and publishes a block that all nodes have
//!   removed since they acknowledged it.

use std::ops::Range;

use rusqlite::{Params, params};

use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_blocks::{Block, BlockId};

/// The place of a block in the order in which files first used the blocks.
pub type Publication = i64;

/// The [`Publication`] of a block that no file has used yet.
const UNPUBLISHED: Publication = 0;

/// The sums over all blocks.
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

    /// Returns the blocks that meet an SQL condition.
    fn select(&self, condition: &str, values: impl Params) -> Result<Vec<(Publication, Block)>> {
        let query = format!(
            "SELECT coalesce(published, 0), id, sha256, bytes FROM blocks WHERE {condition}"
        );
        self.transaction.rows(&query, values, |row| {
            let bytes = row.get::<_, i64>(3)?.cast_unsigned();
            Ok((row.get(0)?, Block { id: row.get(1)?, sha256: row.get(2)?, bytes }))
        })
    }

    /// Returns the block with this id, or `None` if it has expired.
    pub fn get(&self, id: BlockId) -> Result<Option<Block>> {
        Ok(self.get_with_publication(id)?.map(|(_, block)| block))
    }

    pub fn get_with_publication(&self, id: BlockId) -> Result<Option<(Publication, Block)>> {
        Ok(self.select("id = ?", [id])?.pop())
    }

    /// The first `count` blocks with these ids, published or not.
    pub fn with_ids(&self, ids: Range<BlockId>, count: i64) -> Result<Vec<(Publication, Block)>> {
        self.select("id >= ? AND id < ? ORDER BY id LIMIT ?", [ids.start, ids.end, count])
    }

    /// The next `count` blocks that were published after this one.
    pub fn published_after(
        &self,
        after: Publication,
        count: i64,
    ) -> Result<Vec<(Publication, Block)>> {
        self.select("published > ? ORDER BY published LIMIT ?", [after, count])
    }

    /// The size of all blocks that were published after this one.
    pub fn bytes_published_after(&self, after: Publication) -> Result<u64> {
        let query = "SELECT coalesce(sum(bytes), 0) FROM blocks WHERE published > ?";
        Ok(self.transaction.value(query, [after])?.map_or(0, i64::cast_unsigned))
    }

    /// The blocks that files use, in the order of their publication.
    pub fn used(&self) -> Result<Vec<(Publication, Block)>> {
        self.select("uses > 0 ORDER BY published", [])
    }

    /// The last publication of a block that is still there, or [`UNPUBLISHED`].
    pub fn last_published(&self) -> Result<Publication> {
        let last = self.select("published > 0 ORDER BY published DESC LIMIT 1", [])?.pop();
        Ok(last.map_or(UNPUBLISHED, |(publication, _)| publication))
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

    /// Returns the block with this content, and whether its row is new. An existing unused row is renewed. Call it
    /// before any node stores the block, because nodes delete the files that have no row.
    pub fn register(&self, sha256: [u8; 32], bytes: u64) -> Result<(Block, bool)> {
        let existing = self.select("sha256 = ?", [sha256])?.pop().map(|(_, block)| block);
        let id = match existing {
            Some(block) => block.id,
            // Ids and publications come from one counter, which never repeats a number.
            None => self.transaction.next_number()?,
        };
        // The columns are `id`, `sha256`, `bytes`, `uses`, `expires_ns` and `published`.
        self.transaction.run(
            "INSERT OR IGNORE INTO blocks VALUES (?, ?, ?, 0, 0, NULL)",
            params![id, sha256, bytes.cast_signed()],
        )?;
        self.renew(id)?;
        Ok((Block { id, sha256, bytes }, existing.is_none()))
    }

    /// Restarts the timer of a block that no file uses, because a writer or a reader wants it.
    pub fn renew(&self, id: BlockId) -> Result<()> {
        let renew = "UPDATE blocks SET expires_ns = ? WHERE id = ? AND uses = 0";
        self.transaction.run(renew, [self.transaction.wanted_stamp(), id]).map(drop)
    }

    /// Returns how many pieces of files lie in this block, or `None` if it has expired.
    pub(super) fn uses(&self, id: BlockId) -> Result<Option<i64>> {
        self.transaction.value("SELECT uses FROM blocks WHERE id = ?", [id])
    }

    pub fn is_used(&self, id: BlockId) -> Result<bool> {
        Ok(self.uses(id)?.is_some_and(|uses| uses > 0))
    }

    /// Changes the count of uses, and publishes the block at its first use. It fails if the block has expired, because
    /// the nodes may have removed it.
    pub(super) fn add_uses(&self, id: BlockId, change: i64) -> Result<()> {
        let (publication, block) = self.get_with_publication(id)?.ok_or(FileError::PieceGone)?;
        if publication == UNPUBLISHED {
            self.transaction.run(
                "UPDATE blocks SET published = ? WHERE id = ?",
                [self.transaction.next_number()?, id],
            )?;
            self.transaction
                .run("UPDATE block_totals SET bytes = bytes + ?", [block.bytes.cast_signed()])?;
        }
        // The stamp matters only if the count drops to zero.
        let add = "UPDATE blocks SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        self.transaction.run(add, [change, self.transaction.releasable_stamp(), id]).map(drop)
    }

    /// Deletes the row of an expired block, and updates the totals.
    pub(super) fn delete(&self, id: BlockId) -> Result<()> {
        let Some((publication, block)) = self.get_with_publication(id)? else { return Ok(()) };
        let bytes = if publication > UNPUBLISHED { block.bytes.cast_signed() } else { 0 };
        self.transaction
            .run("UPDATE block_totals SET bytes = bytes - ?, removed = removed + 1", [bytes])?;
        self.transaction.run("DELETE FROM blocks WHERE id = ?", [block.id]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{ExpectedKind, PIECE_BYTES, ROOT, in_block};

    /// A writer that was paused must not publish a block that the nodes have removed.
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
        tables.contents().set_new_version(&mut a, &pieces, block.bytes).unwrap();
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
        tables.entries().remove(&a, ExpectedKind::File).unwrap();
        assert!(is_there_at(9990) && is_there_at(10_000));
        assert!(is_there_at(10_119) && !is_there_at(10_120));
        assert_eq!(tables.blocks().totals().unwrap().bytes, 0);
        assert!(matches!(
            tables.contents().set_new_version(&mut b, &pieces, 7),
            Err(FileError::PieceGone)
        ));
        assert!(tables.blocks().register([7; 32], block.bytes).unwrap().0.id > block.id);
    }
}
