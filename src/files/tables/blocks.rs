//! The rows of the blocks. They say which blocks the nodes and the backup have to keep.

use std::collections::BTreeSet;
use std::ops::Range;

use rusqlite::{Params, params};

use super::entries::FileId;
use super::layout::{block_of, from_bytes, to_bytes};
use super::schema::Tables;
use crate::error::{FileError, Result};
use litefs_py_base::NodeId;
use litefs_py_blocks::{Block, BlockId};

#[derive(Debug, Clone, Copy, Default)]
pub struct BlockTotals {
    /// The size of the published blocks, including those that wait for their expiry.
    pub bytes: u64,
    /// How many blocks have expired since the tree was made.
    pub removed: i64,
}

/// Rule 66: the nodes that vote, or are about to.
#[derive(Debug, Clone, Default)]
pub struct NextVoters {
    /// It is empty until the voters change for the first time.
    pub nodes: BTreeSet<NodeId>,
    /// It rises with each change.
    pub number: i64,
}

impl Tables<'_> {
    /// Each with the number of its publication, or 0.
    fn blocks_where(&self, condition: &str, values: impl Params) -> Result<Vec<(i64, Block)>> {
        if !self.has_blocks() {
            return Ok(Vec::new());
        }
        let query = format!(
            "SELECT coalesce(published, 0), id, sha256, bytes FROM blocks WHERE {condition}"
        );
        self.rows(&query, values, |row| {
            let bytes = row.get::<_, i64>(3)?.cast_unsigned();
            Ok((row.get(0)?, Block { id: row.get(1)?, sha256: row.get(2)?, bytes }))
        })
    }

    /// `None`: it has expired.
    pub fn block(&self, id: BlockId) -> Result<Option<Block>> {
        Ok(self.blocks_where("id = ?", [id])?.pop().map(|(_, block)| block))
    }

    /// The first `count` blocks with these ids, published or not, each with the number of its publication or 0.
    pub fn blocks_in(&self, ids: Range<BlockId>, count: i64) -> Result<Vec<(i64, Block)>> {
        self.blocks_where("id >= ? AND id < ? ORDER BY id LIMIT ?", [ids.start, ids.end, count])
    }

    /// The next `count` blocks that were published after this number, each with its own number.
    pub fn published_after(&self, number: i64, count: i64) -> Result<Vec<(i64, Block)>> {
        self.blocks_where("published > ? ORDER BY published LIMIT ?", [number, count])
    }

    /// The size of all blocks that were published after this number.
    pub fn bytes_published_after(&self, number: i64) -> Result<u64> {
        let query = "SELECT coalesce(sum(bytes), 0) FROM blocks WHERE published > ?";
        Ok(self.value(query, [number])?.map_or(0, i64::cast_unsigned))
    }

    /// The blocks that files use, in the order of their publication.
    pub fn used_blocks(&self) -> Result<Vec<(i64, Block)>> {
        self.blocks_where("uses > 0 ORDER BY published", [])
    }

    /// The number of the last publication of a block that is still there, or 0.
    pub fn last_published(&self) -> Result<i64> {
        let last = self.blocks_where("published > 0 ORDER BY published DESC LIMIT 1", [])?.pop();
        Ok(last.map_or(0, |(number, _)| number))
    }

    pub fn block_totals(&self) -> Result<BlockTotals> {
        if !self.has_blocks() {
            return Ok(BlockTotals::default());
        }
        let mut totals = self.rows("SELECT bytes, removed FROM block_totals", [], |row| {
            Ok(BlockTotals { bytes: row.get::<_, i64>(0)?.cast_unsigned(), removed: row.get(1)? })
        })?;
        Ok(totals.pop().unwrap_or_default())
    }

    /// Rule 64: a block gets its row before any node stores it. Also returns whether the row is new.
    pub fn register_block(&self, sha256: [u8; 32], bytes: u64) -> Result<(Block, bool)> {
        let known = self.blocks_where("sha256 = ?", [sha256])?.pop().map(|(_, block)| block);
        let id = known.map_or_else(|| self.next_number(), |block| Ok(block.id))?;
        self.run(
            "INSERT OR IGNORE INTO blocks VALUES (?, ?, ?, 0, 0, NULL)",
            params![id, sha256, bytes.cast_signed()],
        )?;
        self.renew_block(id)?;
        Ok((Block { id, sha256, bytes }, known.is_none()))
    }

    /// Postpones the expiry of a block that no file uses.
    pub fn renew_block(&self, id: BlockId) -> Result<()> {
        let renew = "UPDATE blocks SET expires_ns = ? WHERE id = ? AND uses = 0";
        self.run(renew, [self.now_ns + self.expiry_ns, id]).map(drop)
    }

    /// `None`: it has expired.
    pub(super) fn uses_of_block(&self, id: BlockId) -> Result<Option<i64>> {
        self.value("SELECT uses FROM blocks WHERE id = ?", [id])
    }

    pub fn is_block_used(&self, id: BlockId) -> Result<bool> {
        Ok(self.uses_of_block(id)?.is_some_and(|uses| uses > 0))
    }

    /// Looks at the next `count` files after the id `after`. Returns the paths of those that use one of `blocks`, and
    /// the last id that it has looked at.
    pub fn paths_with_blocks(
        &self,
        blocks: &BTreeSet<BlockId>,
        after: FileId,
        count: i64,
    ) -> Result<(Vec<Vec<u8>>, Option<FileId>)> {
        let query =
            "SELECT id FROM entries WHERE id > ? AND mode & 61440 = 32768 ORDER BY id LIMIT ?";
        let files: Vec<FileId> = self.rows(query, [after, count], |row| row.get(0))?;
        let mut paths = Vec::new();
        for file in &files {
            let bases = self.pieces(*file)?.into_iter().map(|id| Ok(self.unpatched(id)?.0));
            let mut used = bases.collect::<Result<Vec<_>>>()?.into_iter().filter_map(block_of);
            if used.any(|(block, _)| blocks.contains(&block)) {
                // A file that was removed a moment ago has no path.
                paths.extend(self.path(*file).ok());
            }
        }
        Ok((paths, files.last().copied()))
    }

    /// Rule 64: fails if the block has expired.
    pub(super) fn add_uses_of_block(&self, id: BlockId, change: i64) -> Result<()> {
        let (published, block) =
            self.blocks_where("id = ?", [id])?.pop().ok_or(FileError::PieceGone)?;
        if published == 0 {
            self.run("UPDATE blocks SET published = ? WHERE id = ?", [self.next_number()?, id])?;
            self.run("UPDATE block_totals SET bytes = bytes + ?", [block.bytes.cast_signed()])?;
        }
        let add = "UPDATE blocks SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        self.run(add, [change, self.now_ns + self.expiry_ns, id]).map(drop)
    }

    pub(super) fn delete_block(&self, id: BlockId) -> Result<()> {
        let Some((published, block)) = self.blocks_where("id = ?", [id])?.pop() else {
            return Ok(());
        };
        let bytes = if published > 0 { block.bytes.cast_signed() } else { 0 };
        self.run("UPDATE block_totals SET bytes = bytes - ?, removed = removed + 1", [bytes])?;
        self.run("DELETE FROM blocks WHERE id = ?", [block.id]).map(drop)
    }

    pub fn next_voters(&self) -> Result<NextVoters> {
        let mut found = self.rows("SELECT voters, voters_number FROM block_totals", [], |row| {
            let ids = from_bytes(&row.get::<_, Vec<u8>>(0)?).into_iter();
            let nodes = ids.map(|id| NodeId(id.cast_unsigned())).collect();
            Ok(NextVoters { nodes, number: row.get(1)? })
        })?;
        Ok(found.pop().unwrap_or_default())
    }

    /// Rule 66: fails if the voters have changed since a block was sent to a quorum of those with this number.
    pub fn check_voters(&self, number: i64) -> Result<()> {
        if number == self.next_voters()?.number { Ok(()) } else { Err(FileError::VotersChanged) }
    }

    pub fn raise_voters_number(&self) -> Result<()> {
        self.run("UPDATE block_totals SET voters_number = voters_number + 1", []).map(drop)
    }

    pub fn set_next_voters(&self, nodes: &BTreeSet<NodeId>) -> Result<()> {
        let ids: Vec<_> = nodes.iter().map(|node| node.0.cast_signed()).collect();
        let set = "UPDATE block_totals SET voters = ?1, voters_number = voters_number + 1 WHERE voters <> ?1";
        self.run(set, [to_bytes(&ids)]).map(drop)
    }
}
