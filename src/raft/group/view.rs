//! The vote and the voters, as openraft's core has them at this moment. Its metrics lag behind that.

use std::time::Duration;

use openraft::type_config::alias::InstantOf;
use openraft::{Instant, ServerState};
use tokio::sync::oneshot;

use crate::RaftError;
use crate::state::machine::Raft;
use crate::types::Types;
use crate::wire::WireVote;
use litefs_py_base::{NodeId, QuorumSet};

pub struct View {
    pub vote: WireVote,
    /// When this node last voted, or heard from its leader.
    pub heard: Option<InstantOf<Types>>,
    pub is_leader: bool,
    pub quorum: QuorumSet,
}

impl View {
    /// `Raft::with_raft_state` would log an error for each caller that is cancelled.
    pub async fn of(raft: &Raft) -> Result<Self, RaftError> {
        let (sender, view) = oneshot::channel();
        let asked = raft.external_request(|state| {
            let sets = state.membership_state.effective().membership().get_joint_config().iter();
            let _cancelled = sender.send(Self {
                vote: WireVote::of(state.vote_ref()),
                heard: state.vote_last_modified(),
                is_leader: state.server_state == ServerState::Leader,
                quorum: QuorumSet::joint(sets.map(|set| set.iter().copied().map(NodeId))),
            });
        });
        asked.await.map_err(|error| RaftError::Stopped(error.to_string()))?;
        view.await.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    pub fn silence(&self) -> Duration {
        self.heard.map_or(Duration::MAX, |at| at.elapsed())
    }
}
