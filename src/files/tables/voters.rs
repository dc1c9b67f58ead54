//! The tree's own copy of the set of Raft voters, which keeps blocks safe while the voters change.
//!
//! A *block* is a file with up to 4 MiB of content, which travels outside the Raft log, so Raft does not protect it. A
//! writer sends it to a quorum of the voters, and later *publishes* it, by committing a file that uses it. The writer
//! notes the version of the set before it sends, and checks it when it publishes.
//!
//! # Rules
//!
//! - **New voters get the blocks first.** The voters change only when a quorum of the new voters has every published
//!   block. The leader first stores them with [`VoterTable::set`], from when on writers send to them too, and then
//!   waits until they have fetched the older blocks. Without it, a single node with a terabyte gets two new voters and
//!   dies, and the cluster lives on without its files.
//! - **No upload spans the return of a witness's vote.** If one of two nodes fails, their witness lends its vote to the
//!   other, which then stores new blocks only on its own disk. [`VoterTable::invalidate_unpublished_uploads`] runs
//!   before that vote is returned, so such a block is either published by then, or sent again. Otherwise an upload
//!   could begin while the vote is lent, be acknowledged afterwards, and die with the one node that has it.

use std::collections::BTreeSet;

use super::layout::{from_bytes, to_bytes};
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_base::NodeId;

/// The nodes that vote, or are about to. If they differ from Raft's present voters, a writer sends each block to a
/// quorum of both sets.
#[derive(Debug, Clone, Default)]
pub struct NextVoters {
    /// It is empty until the voters change for the first time.
    pub nodes: BTreeSet<NodeId>,
    /// The version of this set, which rises with each change. A block remembers the one under which it was sent.
    pub version: i64,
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
                Ok(NextVoters { nodes, version: row.get(1)? })
            })?;
        Ok(rows.pop().unwrap_or_default())
    }

    /// Fails if the voters have changed since a block was sent under this `version`, because a quorum of the new ones
    /// may lack it.
    pub fn check(&self, version: i64) -> Result<()> {
        if version == self.get()?.version { Ok(()) } else { Err(FileError::VotersChanged) }
    }

    /// Raises the version without changing the voters, so that all unpublished blocks have to be sent again.
    pub fn invalidate_unpublished_uploads(&self) -> Result<()> {
        self.transaction
            .run("UPDATE block_totals SET voters_number = voters_number + 1", [])
            .map(drop)
    }

    /// Stores the voters, and raises the version if they differ from the stored ones.
    pub fn set(&self, nodes: &BTreeSet<NodeId>) -> Result<()> {
        let ids: Vec<_> = nodes.iter().map(|node| node.0.cast_signed()).collect();
        let set = "UPDATE block_totals SET voters = ?1, voters_number = voters_number + 1 WHERE voters <> ?1";
        self.transaction.run(set, [to_bytes(&ids)]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Tables;
    use crate::tables::fixtures::{on, tree};

    #[test]
    fn a_block_that_was_sent_during_a_loan_is_not_published_after_it() {
        let sql = tree();
        let tables = Tables::new(&sql, 1, 0);
        let sent_with = tables.voters().get().unwrap().version;
        assert!(tables.voters().check(sent_with).is_ok());
        tables.voters().invalidate_unpublished_uploads().unwrap();
        assert!(tables.voters().check(sent_with).is_err());
    }

    #[test]
    fn only_other_voters_outdate_the_blocks_that_were_sent() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let set = |node| {
            tables.voters().set(&[NodeId(node)].into()).unwrap();
            tables.voters().get().unwrap().version
        };
        assert_eq!([1, 1, 2].map(set), [1, 1, 2]);
        assert_eq!(tables.voters().get().unwrap().nodes, [NodeId(2)].into());
    }
}
