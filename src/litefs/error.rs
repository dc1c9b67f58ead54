//! The errors that several modules of this crate share.

use std::io;
use std::time::Duration;

use super::client::ClientError;
use litefs_py_base::NameError;
use litefs_py_logic::cluster::ChangeRefusal;
use litefs_py_mesh::CallError;
use litefs_py_raft::{ProposeError, RaftError};

/// Why the leader did not decide on a change or a renewal of the lease.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    #[error("no leader is known")]
    NoLeader,
    #[error("this node is not the leader")]
    NotLeader,
    #[error("this leader has not applied its log yet")]
    LogNotApplied,
    #[error("the change of the lease timed out after {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Raft(#[from] RaftError),
}

/// Why this node did not hand the lease over. The texts in the variants are names of nodes.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    #[error("this node is not primary")]
    NotPrimary,
    #[error("{0} does not vote, so it cannot be primary")]
    NotVoter(String),
    #[error("{0} has litefs.candidate: false, so it cannot be primary")]
    Declines(String),
    #[error("{0} stays primary until its commands of litefs.before_exec have ended")]
    Preparing(String),
    #[error("{0} is primary already")]
    AlreadyPrimary(String),
    #[error("{0} is not reachable")]
    Unreachable(String),
    #[error("{0}'s LiteFS is not attached to this one")]
    NotAttached(String),
    #[error("no other candidate's LiteFS is attached to this one")]
    NoneAttached,
    #[error("{0} is no longer attached to this primary")]
    Detached(String),
    #[error("{0} did not take over")]
    NotAcquired(String),
    #[error("the switchover timed out after {0:?}")]
    Timeout(Duration),
    #[error("no quorum of the voters is reachable")]
    NoQuorum,
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Why a database was not set aside.
#[derive(Debug, thiserror::Error)]
pub enum SetAsideError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("cannot set {name} aside: {source}")]
    Io { name: String, source: io::Error },
}
