//! The voters of which a quorum must have a block before it is published.

use std::collections::BTreeSet;

use super::layout::{from_bytes, to_bytes};
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_base::NodeId;

/// Rule 66: the nodes that vote, or are about to. Writers count them, so that new voters do not lack a published block.
#[derive(Debug, Clone, Default)]
pub struct NextVoters {
    /// It is empty until the voters change for the first time.
    pub nodes: BTreeSet<NodeId>,
    /// It rises with each change.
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
        let mut found =
            self.transaction.rows("SELECT voters, voters_number FROM block_totals", [], |row| {
                let ids = from_bytes(&row.get::<_, Vec<u8>>(0)?).into_iter();
                let nodes = ids.map(|id| NodeId(id.cast_unsigned())).collect();
                Ok(NextVoters { nodes, number: row.get(1)? })
            })?;
        Ok(found.pop().unwrap_or_default())
    }

    /// Rule 66: fails if the voters have changed since a block was sent to a quorum of those with this number. A quorum
    /// of the new ones may lack it.
    pub fn check(&self, number: i64) -> Result<()> {
        if number == self.get()?.number { Ok(()) } else { Err(FileError::VotersChanged) }
    }

    pub fn raise_number(&self) -> Result<()> {
        self.transaction
            .run("UPDATE block_totals SET voters_number = voters_number + 1", [])
            .map(drop)
    }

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
    fn rule_97_a_block_that_was_sent_during_a_loan_is_not_published_after_it() {
        let sql = tree();
        let tables = Tables::new(&sql, 1, 0);
        let sent_with = tables.voters().get().unwrap().number;
        assert!(tables.voters().check(sent_with).is_ok());
        tables.voters().raise_number().unwrap();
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
