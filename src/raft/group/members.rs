//! Founds a Raft group and changes its members, with openraft's errors converted into ours.
//!
//! There are two lists of members. The *registry* in the replicated state says who should be one, and Raft's own
//! membership says who is.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, InitializeError, RaftError as OpenraftError};

use crate::state_machine::Raft;
use crate::types::{Member, Members, Proposal};
use crate::{ProposeError, RaftError};
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::{Change, ChangeRefusal};

/// What becomes of the members that lose their vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormerVoters {
    Learners,
    Removed,
}

/// Proposes a change of the registry or of other metadata. Returns when this node has applied it, and the inner result
/// says whether it was refused.
pub async fn change_registry(
    raft: &Raft,
    change: Change,
) -> Result<Result<(), ChangeRefusal>, ProposeError> {
    match raft.client_write(Proposal::Change(change)).await {
        Ok(response) => Ok(response.data.0.map_or(Ok(()), Err)),
        Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(ProposeError::NotLeader { leader: forward.leader_id.map(NodeId) })
        }
        Err(OpenraftError::APIError(_)) => Err(ProposeError::Unknown),
        Err(OpenraftError::Fatal(error)) => Err(ProposeError::Stopped(error.to_string())),
    }
}

/// Changes Raft's membership.
pub fn change_membership(
    raft: &Raft,
    change: ChangeMembers<u64, Member>,
    former: FormerVoters,
) -> BoxFuture<'_, Result<(), RaftError>> {
    Box::pin(async move {
        match raft.change_membership(change, former == FormerVoters::Learners).await {
            Ok(_) => Ok(()),
            Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(RaftError::NotLeader)
            }
            Err(OpenraftError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
            Err(OpenraftError::Fatal(error)) => Err(RaftError::Stopped(error.to_string())),
        }
    })
}

/// Founds a group with these first members. This does nothing if this node already has a log or has voted.
pub async fn bootstrap(raft: &Raft, members: Members) -> Result<(), RaftError> {
    let members: BTreeMap<u64, Member> = members.into_iter().map(|(id, m)| (id.0, m)).collect();
    match raft.initialize(members).await {
        Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(OpenraftError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
        Err(OpenraftError::Fatal(error)) => Err(RaftError::Stopped(error.to_string())),
    }
}
