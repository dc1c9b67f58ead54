//! The rows that say which blocks the nodes and the backup have to keep, and which voters must have a new block.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. It is stored outside the *tree*, the replicated
//! SQLite database of all ordinary files, and travels outside the Raft log. Its row goes through three states:
//!
//! 1. A writer *registers* the block, and then sends it to a quorum of the Raft voters.
//! 2. The block is *published* when a file first uses it. It then gets a rising number, in whose order the other nodes
//!    fetch blocks.
//! 3. Without a use, the row *expires*: the leader deletes it after a while, unless it is renewed. The nodes then
//!    delete their files. The column `expires_ns` is no deadline: any new value restarts the leader's timer. An odd
//!    value says that files have stopped using the block, and an even one that a writer wants it ([`super::expiry`]).
//!
//! Raft does not protect blocks when the voters change, so the tree has its own list of the voters, with a number that
//! rises with each change ([`VoterTable`]). A writer notes that number in step 1, and checks it in step 2.
//!
//! # Rules
//!
//! - **The row comes before the block.** A block has its row in the tree before any node stores it, and publishing
//!   fails if that row has expired. Without it, a paused writer wakes up, and publishes a block that all nodes have
//!   removed since they acknowledged it.
//! - **New voters get the blocks first.** The voters change only when a quorum of the new voters has every published
//!   block. Writers count the new voters from the moment at which the change is prepared. Without it, a single node
//!   with a terabyte gets two new voters and dies, and the cluster lives on without its files.
//! - **No upload spans the return of a witness's vote.** If one of two nodes fails, their witness lends its vote to the
//!   other, which then works alone, and stores new blocks only on its own disk. [`VoterTable::start_new_voter_set`] runs
//!   before that vote is returned, so such a block is either published by then, or sent again. Otherwise an upload
//!   could begin while the vote is lent, be acknowledged afterwards, and die with the one node that has it.

use std::collections::BTreeSet;
use std::ops::Range;

use rusqlite::{Params, params};

use super::layout::{from_bytes, to_bytes};
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_base::NodeId;
use litefs_py_blocks::{Block, BlockId};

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

    /// Returns the blocks that meet an SQL condition, each with the number of its publication, or 0 if it has none.
    fn select(&self, condition: &str, values: impl Params) -> Result<Vec<(i64, Block)>> {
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

    /// Returns the block with this content, and whether its row is new. An existing unused row is renewed. Call it
    /// before any node stores the block, because nodes delete the files that have no row.
    pub fn register(&self, sha256: [u8; 32], bytes: u64) -> Result<(Block, bool)> {
        let existing = self.select("sha256 = ?", [sha256])?.pop().map(|(_, block)| block);
        let id = match existing {
            Some(block) => block.id,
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

    /// Postpones the expiry of a block that no file uses.
    pub fn renew(&self, id: BlockId) -> Result<()> {
        let even_expires_ns = self.transaction.replaced_stamp() & !1;
        let renew = "UPDATE blocks SET expires_ns = ? WHERE id = ? AND uses = 0";
        self.transaction.run(renew, [even_expires_ns, id]).map(drop)
    }

    /// Returns how many pieces of files (64 KiB each) lie in this block, or `None` if it has expired.
    pub(super) fn uses(&self, id: BlockId) -> Result<Option<i64>> {
        self.transaction.value("SELECT uses FROM blocks WHERE id = ?", [id])
    }

    pub fn is_used(&self, id: BlockId) -> Result<bool> {
        Ok(self.uses(id)?.is_some_and(|uses| uses > 0))
    }

    /// Changes the count of uses, and publishes the block at its first use. It fails if the block has expired, because
    /// the nodes may have removed it.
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
        // This `expires_ns` is odd. It matters only if the count drops to zero.
        let add = "UPDATE blocks SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        self.transaction.run(add, [change, self.transaction.replaced_stamp(), id]).map(drop)
    }

    /// Deletes the row of an expired block, and updates the totals.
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

/// The nodes that vote, or are about to. If they differ from Raft's present voters, a writer sends each block to a
/// quorum of both sets.
#[derive(Debug, Clone, Default)]
pub struct NextVoters {
    /// It is empty until the voters change for the first time.
    pub nodes: BTreeSet<NodeId>,
    /// The version of this set, which rises with each change. A block remembers the one under which it was sent.
    pub number: i64,
}

/// The columns of `block_totals` that have the [`NextVoters`].
pub struct VoterTable<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> VoterTable<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    pub fn get(&self) -> Result<NextVoters> {
        let mut rows =
            self.transaction.rows("SELECT voters, voters_number FROM block_totals", [], |row| {
                let ids = from_bytes(&row.get::<_, Vec<u8>>(0)?).into_iter();
                let nodes = ids.map(|id| NodeId(id.cast_unsigned())).collect();
                Ok(NextVoters { nodes, number: row.get(1)? })
            })?;
        Ok(rows.pop().unwrap_or_default())
    }

    /// Fails if the voters have changed since a block was sent under this `number`, because a quorum of the new ones
    /// may lack it.
    pub fn check(&self, number: i64) -> Result<()> {
        if number == self.get()?.number { Ok(()) } else { Err(FileError::VotersChanged) }
    }

    /// Raises the number without changing the voters, so that all unpublished blocks have to be sent again.
    pub fn start_new_voter_set(&self) -> Result<()> {
        self.transaction
            .run("UPDATE block_totals SET voters_number = voters_number + 1", [])
            .map(drop)
    }

    /// Stores the voters, and raises the number if they differ from the stored ones.
    pub fn set(&self, nodes: &BTreeSet<NodeId>) -> Result<()> {
        let ids: Vec<_> = nodes.iter().map(|node| node.0.cast_signed()).collect();
        let set = "UPDATE block_totals SET voters = ?1, voters_number = voters_number + 1 WHERE voters <> ?1";
        self.transaction.run(set, [to_bytes(&ids)]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{ExpectedKind, PIECE_BYTES, ROOT, Tables, in_block};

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
        tables.entries().remove(&a, ExpectedKind::File).unwrap();
        assert!(is_there_at(9990) && is_there_at(10_000));
        assert!(is_there_at(10_119) && !is_there_at(10_120));
        assert_eq!(tables.blocks().totals().unwrap().bytes, 0);
        assert!(matches!(tables.contents().set(&mut b, &pieces, 7), Err(FileError::PieceGone)));
        assert!(tables.blocks().register([7; 32], block.bytes).unwrap().0.id > block.id);
    }

    #[test]
    fn a_block_that_was_sent_during_a_loan_is_not_published_after_it() {
        let sql = tree();
        let tables = Tables::new(&sql, 1, 0);
        let sent_with = tables.voters().get().unwrap().number;
        assert!(tables.voters().check(sent_with).is_ok());
        tables.voters().start_new_voter_set().unwrap();
        assert!(tables.voters().check(sent_with).is_err());
    }

    #[test]
    fn only_other_voters_outdate_the_blocks_that_were_sent() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let set = |node| {
            tables.voters().set(&[NodeId(node)].into()).unwrap();
            tables.voters().get().unwrap().number
        };
        assert_eq!([1, 1, 2].map(set), [1, 1, 2]);
        assert_eq!(tables.voters().get().unwrap().nodes, [NodeId(2)].into());
    }
}
