//! The only state of a witness: which of two nodes has borrowed its Raft vote, and may therefore commit alone.
//!
//! A node reads the record, derives the next one with the methods here, and asks the witness to *swap* it in, which is
//! a compare-and-swap on the generation. The time for which a node is the holder is a *loan*. The *floor* is a committed
//! entry of the Raft log, by which the witness recognises a node whose log is out of date.
//!
//! # Rules
//! - **A loan and its end raise the floor** to the last committed entry, and no swap lowers the floor of a vote. The log
//!   of a borrower has to reach the floor. Without this rule, node B could be restored from an image that lacks what
//!   node A has committed during an earlier loan, borrow the vote, and lose those commits.
//! - **A record lends only its own vote.** Each time that a leader makes the witness a Raft voter, it picks a new voter
//!   id and creates the record with it. A borrower has to name that id. Without this rule, node B could borrow from a
//!   witness that was emptied during A's loan, and a node that was replaced long ago could be switched on and borrow.

use serde::{Deserialize, Serialize};

use litefs_py_base::{EntryId, NodeId};

/// The state that a witness stores. The default is that of a witness which no cluster uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessRecord {
    /// The version of the record, which rises by one with each swap.
    pub generation: u64,
    /// The cluster that uses the witness, if any.
    pub owner: Option<Owner>,
    /// The witness's id as a Raft voter, or `None` while it has no vote. It gets a new id each time that it gets a vote.
    pub voter: Option<NodeId>,
    /// The node that has borrowed the vote.
    pub holder: Option<NodeId>,
    /// A committed entry, which the log of a borrower must reach.
    pub floor: Option<EntryId>,
}

/// The cluster that has added the witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The random id under which the cluster has registered the witness in its log.
    pub id: u64,
    /// The cluster's name, for messages.
    pub cluster: String,
}

/// Why a node may not borrow the vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoanRefusal {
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

impl WitnessRecord {
    /// Replaces this record by `next` if that was derived from this generation, and returns whether it did. The floor may
    /// have risen since `next` was derived, and is never lowered.
    pub fn swap(&mut self, mut next: Self) -> bool {
        let follows = self.generation.checked_add(1) == Some(next.generation);
        if follows {
            next.raise_floor(self.voter, self.floor);
            *self = next;
        }
        follows
    }

    /// Merges a record that this witness has sent to a node earlier, so that a witness restored from a backup does not
    /// lend its vote twice. Returns whether `seen` is of a later generation, and has replaced this record.
    pub(crate) fn catch_up(&mut self, seen: &Self) -> bool {
        // Keep the later of the two records. The other one may still have the higher floor.
        let mut other = seen.clone();
        let is_later = seen.generation > self.generation;
        if is_later {
            std::mem::swap(self, &mut other);
        }
        self.raise_floor(other.voter, other.floor);
        is_later
    }

    /// Raises the floor to `committed`, which is the floor of another record with the voter id `voter`. A floor counts
    /// only for its own vote, so this does nothing if the ids differ. The generation stays, so no swap fails because of
    /// this.
    fn raise_floor(&mut self, voter: Option<NodeId>, committed: Option<EntryId>) {
        if voter.is_some() && voter == self.voter {
            self.floor = self.floor.max(committed);
        }
    }

    /// Checks whether the node `borrower`, whose log ends with `last`, may borrow the witness's vote with the id `voter`.
    pub fn may_lend(
        &self,
        voter: NodeId,
        borrower: NodeId,
        last: Option<EntryId>,
    ) -> Result<(), LoanRefusal> {
        // An empty witness lends nothing, because it may have forgotten a loan.
        if self.voter != Some(voter) {
            cov_mark::hit!(empty_witness_refuses);
            return Err(LoanRefusal::NoRecord);
        }
        // A loan never expires, because the other node may lack what the holder has committed.
        if let Some(other) = self.holder.filter(|holder| *holder != borrower) {
            cov_mark::hit!(lent_vote_is_not_lent_again);
            return Err(LoanRefusal::Held(other));
        }
        // A node that is restored from an older image lacks commits, and must not lead. An empty log (`None`) is
        // behind every floor.
        if last < self.floor { Err(LoanRefusal::Behind) } else { Ok(()) }
    }

    /// Returns the next record, which begins a loan to `holder`, or ends the loan if that is `None`.
    #[must_use]
    pub fn with_holder(&self, holder: Option<NodeId>, committed: Option<EntryId>) -> Self {
        Self { holder, floor: self.floor.max(committed), ..self.successor() }
    }

    /// Returns this record with the generation that lets it replace `present`.
    #[must_use]
    pub fn following(&self, present: &Self) -> Self {
        Self { generation: present.next_generation(), ..self.clone() }
    }

    /// Returns the next record with all content removed. The witness then lends nothing, and any cluster may add it.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self::default().following(self)
    }

    /// The generation that a record needs in order to replace this one.
    pub fn next_generation(&self) -> u64 {
        self.generation.saturating_add(1)
    }

    fn successor(&self) -> Self {
        Self { generation: self.next_generation(), ..self.clone() }
    }
}
