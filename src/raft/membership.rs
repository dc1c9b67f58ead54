//! The members of the group, as one entry of the log has them.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{Member, StoredMembership};
use litefs_py_base::NodeId;

/// The members of the group, and which of them vote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub members: BTreeMap<NodeId, Member>,
    /// While the voters change, those of both sets.
    pub voters: BTreeSet<NodeId>,
    /// The voters are being changed, and two sets vote (Raft paper §6).
    pub joint: bool,
    /// While the voters change, those of the new set. Otherwise the same as `voters`.
    pub next_voters: BTreeSet<NodeId>,
    /// The log entry with this membership; `None`: there is none yet.
    pub index: Option<u64>,
}

impl Membership {
    pub(crate) fn of(stored: &StoredMembership) -> Self {
        let membership = stored.membership();
        let newest = membership.get_joint_config().last();
        Self {
            members: membership.nodes().map(|(id, member)| (NodeId(*id), member.clone())).collect(),
            voters: membership.voter_ids().map(NodeId).collect(),
            joint: membership.get_joint_config().len() > 1,
            next_voters: newest.into_iter().flatten().copied().map(NodeId).collect(),
            index: stored.log_id().as_ref().map(|id| id.index),
        }
    }
}
