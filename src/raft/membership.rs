//! The members of the group, as one entry of the log has them.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{Member, StoredMembership, nodes_of, witness_of};
use litefs_py_base::NodeId;

/// The members of the group, and which of them vote. The witness, which is the third voter of a two-node cluster and
/// has no data, is in neither `members` nor `voters`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub members: BTreeMap<NodeId, Member>,
    /// The voting nodes. While the voters change, these are the nodes of both sets.
    pub voters: BTreeSet<NodeId>,
    /// Whether the voters are being changed, so that two sets vote (Raft paper §6).
    pub joint: bool,
    /// The voters of the new set while they change, and otherwise the present ones. Unlike `voters`, it includes the
    /// witness.
    pub next_voters: BTreeSet<NodeId>,
    /// The index of the log entry with this membership, or `None` if there is none yet.
    pub index: Option<u64>,
    /// The id that the witness has in Raft, if it is a member.
    pub witness: Option<NodeId>,
    /// The two nodes beside which the witness votes. It is empty if the witness has no vote.
    pub pair: BTreeSet<NodeId>,
}

impl Membership {
    /// Whether the witness is a voter, and not absent or a mere learner.
    pub fn witness_votes(&self) -> bool {
        !self.pair.is_empty()
    }

    pub(crate) fn from_stored(stored: &StoredMembership) -> Self {
        let membership = stored.membership();
        let newest = membership.get_joint_config().last();
        let witness = witness_of(membership);
        let is_node = |id: &NodeId| Some(*id) != witness;
        let sets = membership.get_joint_config().iter();
        let with_witness = sets.filter(|set| witness.is_some_and(|id| set.contains(&id.0)));
        Self {
            members: nodes_of(membership),
            voters: membership.voter_ids().map(NodeId).filter(is_node).collect(),
            witness,
            pair: with_witness.flatten().copied().map(NodeId).filter(is_node).collect(),
            joint: membership.get_joint_config().len() > 1,
            next_voters: newest.into_iter().flatten().copied().map(NodeId).collect(),
            index: stored.log_id().as_ref().map(|id| id.index),
        }
    }
}
