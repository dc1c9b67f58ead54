//! Reads the vote and the voters as openraft's core has them at this moment. Its metrics lag behind that.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::type_config::alias::InstantOf;
use openraft::{Instant, ServerState};
use tokio::sync::oneshot;

use crate::RaftError;
use crate::state_machine::Raft;
use crate::types::{Types, witness_of};
use crate::wire::WireVote;
use litefs_py_base::{NodeId, QuorumSet};

/// A copy of the state of openraft's core that elections and reads depend on.
pub struct CoreState {
    pub vote: WireVote,
    /// When this node last voted, or heard from its leader.
    pub last_contact: Option<InstantOf<Types>>,
    pub is_leader: bool,
    /// The id of the witness, which is the third voter of a two-node cluster and has no data.
    pub witness: Option<NodeId>,
    /// One set of voters, or two while they change.
    voters: Vec<BTreeSet<u64>>,
}

impl CoreState {
    /// Asks openraft's core. This does not use `Raft::with_raft_state`, which logs an error for each caller that is
    /// cancelled.
    pub async fn read(raft: &Raft) -> Result<Self, RaftError> {
        let (sender, view) = oneshot::channel();
        let asked = raft.external_request(|state| {
            let membership = state.membership_state.effective().membership();
            let _cancelled = sender.send(Self {
                vote: WireVote::from_openraft(state.vote_ref()),
                last_contact: state.vote_last_modified(),
                is_leader: state.server_state == ServerState::Leader,
                witness: witness_of(membership),
                voters: membership.get_joint_config().clone(),
            });
        });
        asked.await.map_err(|error| RaftError::Stopped(error.to_string()))?;
        view.await.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    /// The nodes whose agreement this node needs for a decision, which never include the witness. `borrowed` is the
    /// witness's id if this node has borrowed its vote. The two are then a majority of any set of voters that has the
    /// witness, so such a set is left out.
    pub fn quorum(&self, borrowed: Option<NodeId>) -> QuorumSet {
        let sets = self.voters.iter().filter(|set| borrowed.is_none_or(|id| !set.contains(&id.0)));
        let is_node = |id: &NodeId| Some(*id) != self.witness;
        QuorumSet::joint(sets.map(|set| set.iter().copied().map(NodeId).filter(is_node)))
    }

    /// The voters of all sets, without the witness.
    pub fn voting_nodes(&self) -> BTreeSet<NodeId> {
        self.quorum(None).voters()
    }

    /// Whether this node has accepted that node as the leader of the newest term that it knows.
    pub fn follows(&self, node: NodeId) -> bool {
        self.vote.committed && self.vote.node == node.0
    }

    /// The time since this node last voted or heard from its leader, or the maximum if it never has.
    pub fn silence(&self) -> Duration {
        self.last_contact.map_or(Duration::MAX, |at| at.elapsed())
    }
}
