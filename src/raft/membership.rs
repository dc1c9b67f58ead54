//! The members of the group, as one entry of the log has them.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{Member, StoredMembership, nodes_of, witness_of};
use litefs_py_base::NodeId;

/// The members of the group, and which of them vote. The witness counts as neither a member nor a voter here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub members: BTreeMap<NodeId, Member>,
    /// While the voters change, those of both sets.
    pub voters: BTreeSet<NodeId>,
    /// The voters are being changed, and two sets vote (Raft paper §6).
    pub joint: bool,
    /// While the voters change, those of the new set. Otherwise the same as `voters`. It includes the witness.
    pub next_voters: BTreeSet<NodeId>,
    /// The log entry with this membership; `None`: there is none yet.
    pub index: Option<u64>,
    /// The number that the witness has in Raft.
    pub witness: Option<NodeId>,
    /// The two nodes beside which the witness votes. It is empty if the witness has no vote.
    pub pair: BTreeSet<NodeId>,
}

impl Membership {
    pub(crate) fn of(stored: &StoredMembership) -> Self {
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
