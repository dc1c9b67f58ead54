//! The record, and the changes that nodes make to it.

use serde::{Deserialize, Serialize};

use litefs_py_base::{EntryId, NodeId};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// It rises by one with each swap.
    pub generation: u64,
    pub owner: Option<Owner>,
    /// The witness's number in Raft. It gets a new one each time that it gets a vote.
    pub voter: Option<NodeId>,
    /// The node that has borrowed the vote.
    pub holder: Option<NodeId>,
    /// A committed entry, which the log of a borrower must reach.
    pub floor: Option<EntryId>,
}

/// The cluster that has added the witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The id of the cluster's registration.
    pub id: u64,
    pub cluster: String,
}

/// Why a node may not borrow the vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoLoan {
    #[error("the witness has no record of its vote")]
    NoRecord,
    #[error("node {0} holds the witness's vote")]
    Held(NodeId),
    #[error("this node's log is older than the witness's record, so its disk may be an old copy")]
    Behind,
}

impl Record {
    /// Becomes `next` if that was made from this generation.
    pub fn swap(&mut self, next: Self) -> bool {
        let follows = self.generation.checked_add(1) == Some(next.generation);
        if follows {
            *self = next;
        }
        follows
    }

    /// Whether the node may borrow the vote of `voter`. `last` is the last entry of its log.
    pub fn may_lend(&self, voter: NodeId, to: NodeId, last: Option<EntryId>) -> Result<(), NoLoan> {
        // Rule 95: an empty witness lends nothing.
        if self.voter != Some(voter) {
            return Err(NoLoan::NoRecord);
        }
        // Rule 88: a loan never expires.
        if let Some(other) = self.holder.filter(|holder| *holder != to) {
            return Err(NoLoan::Held(other));
        }
        // Rule 94.
        if last < self.floor { Err(NoLoan::Behind) } else { Ok(()) }
    }

    /// The next record of a loan that begins or ends.
    #[must_use]
    pub fn with_holder(&self, holder: Option<NodeId>, committed: Option<EntryId>) -> Self {
        Self { holder, floor: self.floor.max(committed), ..self.successor() }
    }

    /// The next record of a witness that lends nothing, and that any cluster may add.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self { generation: self.successor().generation, ..Self::default() }
    }

    fn successor(&self) -> Self {
        Self { generation: self.generation.saturating_add(1), ..self.clone() }
    }
}
