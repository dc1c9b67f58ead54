//! The methods of [`RaftNode`] that change Raft's membership.

use super::RaftNode;
use crate::RaftError;
use crate::group::members::{self, FormerVoters};
use crate::types::Member;
use futures::future::BoxFuture;
use litefs_py_base::NodeId;
use openraft::ChangeMembers;
use std::collections::{BTreeMap, BTreeSet};

impl RaftNode {
    /// On the leader: adds a node that replicates and does not vote.
    ///
    /// # Errors
    /// This node does not lead, or another change of the members is not finished.
    pub fn add_learner(
        &self,
        node: NodeId,
        member: Member,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        let change = ChangeMembers::AddNodes(BTreeMap::from([(node.0, member)]));
        members::change_membership(&self.inner.raft, change, FormerVoters::Learners)
    }

    /// On the leader: makes exactly these members the voters. `former` says what becomes of the other voters. A witness
    /// that is not among the new ones loses its vote, until [`Self::adjust_witness`] gives it another.
    ///
    /// # Errors
    /// This node does not lead, one of them is not a member, or another change is not finished.
    pub fn set_voters(
        &self,
        voters: impl IntoIterator<Item = NodeId>,
        former: FormerVoters,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        let voters = voters.into_iter().map(|node| node.0).collect();
        members::change_membership(
            &self.inner.raft,
            ChangeMembers::ReplaceAllVoters(voters),
            former,
        )
    }

    /// On the leader: changes the name or address of a member.
    ///
    /// # Errors
    /// This node does not lead, or another change of the members is not finished.
    pub fn set_member(&self, node: NodeId, member: Member) -> BoxFuture<'_, Result<(), RaftError>> {
        let change = ChangeMembers::SetNodes(BTreeMap::from([(node.0, member)]));
        members::change_membership(&self.inner.raft, change, FormerVoters::Learners)
    }

    /// On the leader: removes a learner.
    ///
    /// # Errors
    /// This node does not lead, the other one votes, or another change is not finished.
    pub fn remove_learner(&self, node: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        members::change_membership(&self.inner.raft, change, FormerVoters::Learners)
    }
}
