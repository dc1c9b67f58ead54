//! The vote and the voters, as openraft's core has them at this moment. Its metrics lag behind that.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::type_config::alias::InstantOf;
use openraft::{Instant, ServerState};
use tokio::sync::oneshot;

use crate::RaftError;
use crate::state::machine::Raft;
use crate::types::Types;
use crate::wire::WireVote;

pub struct View {
    pub vote: WireVote,
    /// When this node last voted, or heard from its leader.
    pub heard: Option<InstantOf<Types>>,
    pub is_leader: bool,
    pub voters: Voters,
}

/// There are two sets while the voters change.
pub struct Voters(pub Vec<BTreeSet<u64>>);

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
                voters: Voters(membership.get_joint_config().clone()),
            });
        });
        asked.await.map_err(|error| RaftError::Stopped(error.to_string()))?;
        view.await.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    pub fn silence(&self) -> Duration {
        self.heard.map_or(Duration::MAX, |at| at.elapsed())
    }
}

impl Voters {
    pub fn all(&self) -> BTreeSet<u64> {
        self.0.iter().flatten().copied().collect()
    }

    pub fn is_quorum(&self, nodes: &BTreeSet<u64>) -> bool {
        self.0.iter().all(|set| set.intersection(nodes).count() > set.len() / 2)
    }
}
