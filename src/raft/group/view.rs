//! The vote and the voters, as openraft's core has them at this moment. Its metrics lag behind that.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::type_config::alias::InstantOf;
use openraft::{Instant, ServerState};
use tokio::sync::oneshot;

use crate::RaftError;
use crate::state::machine::Raft;
use crate::types::{Types, witness_of};
use crate::wire::WireVote;
use litefs_py_base::{NodeId, QuorumSet};

pub struct View {
    pub vote: WireVote,
    /// When this node last voted, or heard from its leader.
    pub heard: Option<InstantOf<Types>>,
    pub is_leader: bool,
    pub witness: Option<NodeId>,
    voters: Vec<BTreeSet<u64>>,
}

impl View {
    /// `Raft::with_raft_state` would log an error for each caller that is cancelled.
    pub async fn of(raft: &Raft) -> Result<Self, RaftError> {
        let (sender, view) = oneshot::channel();
        let asked = raft.external_request(|state| {
            let membership = state.membership_state.effective().membership();
            let _cancelled = sender.send(Self {
                vote: WireVote::of(state.vote_ref()),
                heard: state.vote_last_modified(),
                is_leader: state.server_state == ServerState::Leader,
                witness: witness_of(membership),
                voters: membership.get_joint_config().clone(),
            });
        });
        asked.await.map_err(|error| RaftError::Stopped(error.to_string()))?;
        view.await.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    /// The nodes that this node needs for a decision. `borrowed` is the witness whose vote it casts, with which it is a
    /// quorum of that witness's set.
    pub fn quorum(&self, borrowed: Option<NodeId>) -> QuorumSet {
        let sets = self.voters.iter().filter(|set| borrowed.is_none_or(|id| !set.contains(&id.0)));
        let is_node = |id: &NodeId| Some(*id) != self.witness;
        QuorumSet::joint(sets.map(|set| set.iter().copied().map(NodeId).filter(is_node)))
    }

    /// Whether this node has accepted that node as the leader of the newest term that it knows.
    pub fn follows(&self, node: NodeId) -> bool {
        self.vote.committed && self.vote.node == node.0
    }

    pub fn silence(&self) -> Duration {
        self.heard.map_or(Duration::MAX, |at| at.elapsed())
    }
}
