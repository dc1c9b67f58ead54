//! The errors that other crates get from the *mesh*, the mutual-TLS connections between the nodes.
//!
//! [`MeshError`] is about setting up and connecting, and [`CallError`] about one remote procedure call. [`Rejection`]
//! and [`Outdated`] are the reasons for which two nodes refuse each other in the handshake. The texts are shown to
//! operators, so most of them say what to do.

use std::time::Duration;

use super::{CaError, FrameError, IdentityNameError};
use litefs_py_base::NodeId;

/// Why a node refused a connection, according to its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(
        "it does not know this node as a member; add the member there, or check its name and id"
    )]
    UnknownMember,
    #[error("this node was removed from the cluster")]
    Removed,
    #[error("it is not the expected node; check the addresses and ids")]
    WrongNode,
    #[error("this node's release is too old for it; upgrade this machine")]
    ReleaseTooOld,
    #[error(
        "another process answers it at this node's address, so this machine may be a clone; switch the clone off"
    )]
    ClonedMachine,
}

/// Why this node refuses the *release* (the version of the program) that another one runs. The text follows that node's
/// name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Outdated {
    #[error(
        "runs a release before 0.5.0, which cannot share a cluster with this one; stop all nodes, upgrade them, and \
         start them again"
    )]
    TooOld,
    /// The operator has raised the cluster's version, so the Raft log may have entries that the release cannot read.
    #[error("runs an earlier release, but the cluster's version has been raised; upgrade it")]
    VersionRaised,
}

/// Why setting up the mesh, listening or connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("the mesh must be created within a tokio runtime")]
    NoRuntime,
    #[error(transparent)]
    Name(#[from] IdentityNameError),
    #[error("node {id} ({name:?}): two members have this id or name")]
    Duplicate { id: NodeId, name: String },
    #[error(
        "this node's certificate or key cannot be used: {reason}; put the files of mesh.tls back, or remove this node \
         with litefs-py member remove on a member, and run litefs-py join --replace here"
    )]
    Identity { reason: String },
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(
        "{address} is in use by another process; stop it, or choose another port in mesh.listen"
    )]
    PortInUse { address: String },
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: std::io::Error },
    #[error("node {0} is not a member")]
    UnknownPeer(NodeId),
    #[error("node {node}: cannot resolve {address}: {source}")]
    Resolve { node: NodeId, address: String, source: std::io::Error },
    /// The host refused the connection: the process is dead, or a firewall answers like that. No
    /// other error means this.
    #[error("node {node}: no process listens at {address}")]
    Refused { node: NodeId, address: String },
    #[error("node {node}: cannot connect to {address}: {source}")]
    Unreachable { node: NodeId, address: String, source: std::io::Error },
    #[error("node {node}: the handshake with {address} failed: {source}")]
    Handshake { node: NodeId, address: String, source: std::io::Error },
    #[error("node {node} at {address} refused this node: {reason}")]
    Rejected { node: NodeId, address: String, reason: Rejection },
    #[error("{name} {why}")]
    Outdated { name: String, why: Outdated },
    #[error("node {node}: {source}")]
    Frame { node: NodeId, source: FrameError },
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("node {0} is not a member")]
    UnknownPeer(NodeId),
    #[error("the call to node {node} has {len} bytes, and at most {max} are allowed")]
    TooLong { node: NodeId, len: usize, max: usize },
    #[error("node {node}: no process listens there")]
    Refused { node: NodeId },
    #[error(
        "node {node} cannot be reached; check that it is running, and that the cluster has a quorum"
    )]
    NotConnected { node: NodeId, waited: Duration },
    #[error("node {node} is still busy with other calls of this node; try again")]
    Busy { node: NodeId },
    /// The call may or may not have been carried out.
    #[error("node {node}: the connection broke before the answer came")]
    Broken { node: NodeId },
    /// The call may or may not have been carried out, or may still be.
    #[error("node {node}: no answer within {waited:?}")]
    Timeout { node: NodeId, waited: Duration },
    /// The node runs the previous release, or another replication engine, and has no handler for this call.
    #[error(
        "node {node} does not know method {method}: it runs an earlier version or another engine"
    )]
    UnknownMethod { node: NodeId, method: u8 },
    #[error("node {node} answered with an error: {message}")]
    Handler { node: NodeId, message: String },
    #[error("a message to or from node {node} is malformed: {why}")]
    Malformed { node: NodeId, why: String },
}

impl CallError {
    /// Whether the call certainly did not reach the handler of the other node.
    pub fn never_arrived(&self) -> bool {
        match self {
            CallError::UnknownPeer(_)
            | CallError::TooLong { .. }
            | CallError::Refused { .. }
            | CallError::NotConnected { .. }
            | CallError::Busy { .. } => true,
            CallError::Broken { .. }
            | CallError::Timeout { .. }
            | CallError::UnknownMethod { .. }
            | CallError::Handler { .. }
            | CallError::Malformed { .. } => false,
        }
    }
}
