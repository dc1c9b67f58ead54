//! [`Group`], the write path's interface to the Raft cluster: who leads, how to propose a command, and how to call
//! other nodes.
//!
//! The crate `members` implements it on top of Raft and the TLS connections between the nodes. Tests and the simulation
//! have their own implementations, for which the default methods are meant. A *staged* file is a transaction that is
//! too large for a log entry, and is sent separately under its hash.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::watch;

use litefs_py_base::{DatabaseName, Incarnation, NodeId, QuorumSet};
use litefs_py_logic::cluster::Command;
use litefs_py_mesh::{CodecError, Transport};
use litefs_py_raft::{IncomingDatabase, ProposeError, RaftError};

/// Why a proposal, a call or a transfer failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum GroupError {
    #[error("the node is starting")]
    Starting,
    #[error("the leader has changed")]
    LeaderChanged,
    /// The call failed on the network, or the other node answered with an error. Either comes as text.
    #[error("{0}")]
    Call(String),
    #[error(transparent)]
    Encoding(Arc<CodecError>),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Raft(Arc<RaftError>),
}

impl GroupError {
    /// For `map_err`: a call failed with this error.
    pub fn call(error: impl std::fmt::Display) -> Self {
        Self::Call(error.to_string())
    }
}

impl From<RaftError> for GroupError {
    fn from(error: RaftError) -> Self {
        Self::Raft(Arc::new(error))
    }
}

/// Who leads, as far as this node knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<NodeId>,
    /// This node leads and has applied the first entry of its own term. Before that, it may lack committed
    /// transactions, and so must not grant a write lock.
    pub ready: bool,
}

/// This node's access to the Raft cluster.
pub trait Group: Send + Sync + 'static {
    /// This node's id.
    fn own_id(&self) -> NodeId;

    /// The other members.
    fn others(&self) -> Vec<NodeId>;

    /// The members that vote, as far as this node knows. By default, all do.
    fn quorum_set(&self) -> QuorumSet {
        QuorumSet::from_voters(self.others().into_iter().chain([self.own_id()]))
    }

    /// Whether this node is one of two, and has borrowed the vote of their witness (a tie-breaker without data), so
    /// that it needs no other node.
    fn works_alone(&self) -> bool {
        false
    }

    /// The nodes of which a quorum has to store what this node writes now.
    fn write_quorum_set(&self) -> QuorumSet {
        if self.works_alone() { QuorumSet::from_voters([self.own_id()]) } else { self.quorum_set() }
    }

    /// Whether this node can call `node`, as far as it knows. That says nothing about the other direction.
    fn can_reach(&self, node: NodeId) -> bool;

    /// Whether this node had contact within the last few seconds: with a quorum if it leads, and otherwise with the
    /// leader. Without contact, a commit on this node would not be decided soon.
    fn has_quorum_contact(&self) -> bool;

    /// For how long this node has had no such contact. The default only distinguishes "not at all" from "for ever".
    fn time_without_quorum_contact(&self) -> Duration {
        if self.has_quorum_contact() { Duration::ZERO } else { Duration::MAX }
    }

    /// How long a sync of the log takes at present.
    fn sync_latency(&self) -> Duration {
        Duration::ZERO
    }

    /// Subscribes to the changes of the leader and the term.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Proposes a command to this node's log, if it leads `term`. Returns when the command is queued. The applied log
    /// shows its outcome.
    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>>;

    /// Tells the leader that a program on `node` waits for the log, so that no message to it is delayed for batching.
    fn skip_batching_for(&self, _node: NodeId) {}

    /// Calls another node's [`crate::Service`].
    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>>;

    /// Keeps a staged file, which may still be arriving, from being removed before a log entry refers to it.
    fn keep_staged(&self, sha256: [u8; 32], len: u64);

    /// Fetches a staged file from `from`, unless this node already has it.
    fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>>;

    /// Fetches a database from another node, as of the entry `at_least` or later, to replace a damaged copy.
    /// `incarnation` tells the database from an earlier, deleted one of the same name.
    fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, GroupError>>;

    /// An index that this node must have applied to see all that was committed before the call.
    fn read_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, GroupError>>;

    /// How far this node is behind the leader, in milliseconds; 0 on the leader.
    fn lag_ms(&self) -> i64;

    /// Syncs the log's commit index to disk, and blocks the thread meanwhile. Call it before committed pages are written
    /// into a database file, so that after a power loss the file has nothing that the log does not replay.
    fn sync_committed_mark(&self) -> std::io::Result<()>;
}

/// A reference-counted [`Group`].
pub type SharedGroup = Arc<dyn Group>;

/// This lets the typed calls of [`super::rpc`] be sent through a group.
impl Transport for dyn Group + '_ {
    type Error = GroupError;

    fn send(
        &self,
        to: NodeId,
        _method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        self.call(to, request, timeout)
    }

    fn codec_error(_: NodeId, error: CodecError) -> GroupError {
        GroupError::Encoding(Arc::new(error))
    }
}

/// Waits for a call to the leader, and cancels it if the leadership changes.
pub(crate) async fn unless_changed<T>(
    leadership: &mut watch::Receiver<Leadership>,
    call: impl Future<Output = Result<T, GroupError>>,
) -> Result<T, GroupError> {
    tokio::select! {
        answer = call => answer,
        Ok(()) = leadership.changed() => {
            // `changed` has marked the change as seen. That is undone, so that the caller's own wait wakes up too.
            leadership.mark_changed();
            Err(GroupError::LeaderChanged)
        }
    }
}
