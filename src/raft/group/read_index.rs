//! The read index (Raft dissertation §6.4): reads at this index see everything that was committed
//! before.
//!
//! It needs no lease and no clock: the leader asks a quorum whether it still leads.

use openraft::ReadPolicy;

use crate::core::{EntryId, NodeId};
use crate::raft::RaftError;
use crate::raft::state::machine::Raft;
use crate::raft::types::entry_id;

/// The read index of this node, if it leads.
pub async fn read_index_here(raft: &Raft) -> Result<EntryId, RaftError> {
    match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => Ok(entry_id(read.log_id())),
        Err(error) => match error.forward_to_leader() {
            Some(forward) => match forward.leader_id {
                Some(leader) => Err(RaftError::Peer {
                    node: NodeId(leader),
                    why: "that node is the leader, and this one is not".into(),
                }),
                None => Err(RaftError::NoLeader),
            },
            None => Err(RaftError::Stopped(error.to_string())),
        },
    }
}
