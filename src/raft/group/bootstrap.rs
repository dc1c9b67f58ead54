//! Founding a group with its first members.

use std::collections::BTreeMap;

use openraft::errors::{InitializeError, RaftError as OpenraftError};

use crate::RaftError;
use crate::state::machine::Raft;
use crate::types::{Member, Members};

/// Founds a group with these first members. This does nothing if this node already has a log or has voted.
pub async fn bootstrap(raft: &Raft, members: Members) -> Result<(), RaftError> {
    let members: BTreeMap<u64, Member> = members.into_iter().map(|(id, m)| (id.0, m)).collect();
    match raft.initialize(members).await {
        Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(OpenraftError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
        Err(OpenraftError::Fatal(error)) => Err(RaftError::Stopped(error.to_string())),
    }
}
