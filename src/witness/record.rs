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
    #[error(
        "the witness has no record of its vote; two nodes that reach each other renew it, unless litefs-py recover has \
         removed this one"
    )]
    NoRecord,
    #[error("node {0} holds the witness's vote")]
    Held(NodeId),
    #[error(
        "this node's log is older than the witness's record, so its disk may be an old copy; start the other node, or if \
         that is lost, accept the loss with litefs-py recover"
    )]
    Behind,
    #[error("the witness has just started, and waits a few seconds for all nodes to report")]
    Starting,
    #[error("the witness has heard from another process of this node in the last few seconds")]
    Contested,
    #[error(
        "the witness has heard from two machines that run as this node; switch the clone off, and if this is the real \
         one, restart its node"
    )]
    Clone,
}

impl Record {
    /// Becomes `next` if that was made from this generation. The floor may have risen since, and stays.
    pub fn swap(&mut self, mut next: Self) -> bool {
        let follows = self.generation.checked_add(1) == Some(next.generation);
        if follows {
            next.raise_floor(self.voter, self.floor);
            *self = next;
        }
        follows
    }

    /// Rule 109: learns from a record that this witness has sent earlier, so that it does not lend its vote twice after
    /// a restore. Returns whether that one is of a later generation.
    pub(crate) fn catch_up(&mut self, seen: &Self) -> bool {
        let mut older = seen.clone();
        let is_later = seen.generation > self.generation;
        if is_later {
            std::mem::swap(self, &mut older);
        }
        self.raise_floor(older.voter, older.floor);
        is_later
    }

    /// Notes an entry that was committed while `voter` had the vote. The generation stays, so no swap fails because of this.
    fn raise_floor(&mut self, voter: Option<NodeId>, committed: Option<EntryId>) {
        if voter.is_some() && voter == self.voter {
            self.floor = self.floor.max(committed);
        }
    }

    /// Whether the node may borrow the vote of `voter`. `last` is the last entry of its log.
    pub fn may_lend(&self, voter: NodeId, to: NodeId, last: Option<EntryId>) -> Result<(), NoLoan> {
        // Rule 95: an empty witness lends nothing, because it may have forgotten a loan.
        if self.voter != Some(voter) {
            cov_mark::hit!(empty_witness_refuses);
            return Err(NoLoan::NoRecord);
        }
        // Rule 88: a loan never expires, because the other node may lack what the holder has committed.
        if let Some(other) = self.holder.filter(|holder| *holder != to) {
            cov_mark::hit!(lent_vote_is_not_lent_again);
            return Err(NoLoan::Held(other));
        }
        // Rule 94: a node that is restored from an older image lacks commits, and must not lead.
        if last < self.floor { Err(NoLoan::Behind) } else { Ok(()) }
    }

    /// The next record of a loan that begins or ends.
    #[must_use]
    pub fn with_holder(&self, holder: Option<NodeId>, committed: Option<EntryId>) -> Self {
        Self { holder, floor: self.floor.max(committed), ..self.successor() }
    }

    /// The record that follows `present`, and has the content of this one.
    #[must_use]
    pub fn following(&self, present: &Self) -> Self {
        Self { generation: present.successor().generation, ..self.clone() }
    }

    /// The next record of a witness that lends nothing, and that any cluster may add.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self::default().following(self)
    }

    fn successor(&self) -> Self {
        Self { generation: self.generation.saturating_add(1), ..self.clone() }
    }
}
