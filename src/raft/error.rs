//! The errors that other crates get from Raft.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::{LogError, StateFileError, WireError};
use litefs_py_base::{NodeId, UpgradeUnfinished};

/// An error in starting the node, in querying the group or in changing it.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error("the Raft settings are invalid: {0}")]
    Config(String),
    #[error("cannot use the directory {path} of the Raft group: {source}")]
    Directory { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    State(#[from] StateFileError),
    #[error("the members in the state file cannot form a group: {0}")]
    Members(#[from] WireError),
    #[error(
        "the Raft log is purged up to entry {purged}, but the state file ends at {state:?}; take this \
         node's data from another node"
    )]
    Gap { purged: u64, state: Option<u64> },
    #[error("the Raft node has stopped: {0}")]
    Stopped(String),
    /// The message says why, and how to continue.
    #[error("{0}")]
    Halted(String),
    #[error("the Raft group has no leader now")]
    NoLeader,
    #[error("this node is not the leader")]
    NotLeader,
    #[error("no quorum has confirmed the leader")]
    NoQuorum,
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("node {node} is behind by {entries} entries, and did not catch up within {waited:?}")]
    Behind { node: NodeId, entries: u64, waited: Duration },
    #[error("node {node}: {why}")]
    Peer { node: NodeId, why: String },
    #[error("cannot change the members: {0}")]
    Membership(String),
    #[error("node {0} does not vote in this group")]
    NoVoter(NodeId),
    #[error("{0}")]
    Witness(String),
    #[error("cannot make the replicated state durable: {0}")]
    Compaction(String),
}

/// A proposal that failed. After [`ProposeError::Unknown`] and [`ProposeError::Stopped`] the entry may still be in the
/// log, or get there, so the writer must not be told that it failed. After the others it never will.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node does not lead in that term; the leader is {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    #[error("the command has {len} bytes, and an entry at most {max}; its payload must be staged")]
    TooLong { len: usize, max: usize },
    #[error("the staged file that the command names is not on this node")]
    NotStaged,
    #[error(transparent)]
    UpgradeUnfinished(#[from] UpgradeUnfinished),
    #[error("another leader took over; the log will tell whether the entry was committed")]
    Unknown,
    #[error("the Raft node has stopped: {0}")]
    Stopped(String),
}
