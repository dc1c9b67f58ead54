//! The write path's interface to the cluster: who leads, how to propose, and how to call other nodes.
//!
//! [`litefs_py_members::NodeGroup`] implements it with `raft` and `mesh`. Tests and the simulation have their own
//! implementations.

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
    /// This node leads and has applied the first entry of its own term. Before that, it could grant a lock on a stale
    /// base (Rule 14).
    pub ready: bool,
}

pub trait Group: Send + Sync + 'static {
    fn me(&self) -> NodeId;

    /// The other members.
    fn others(&self) -> Vec<NodeId>;

    /// The members that vote, as far as this node knows.
    fn quorum_set(&self) -> QuorumSet {
        QuorumSet::of(self.others().into_iter().chain([self.me()]))
    }

    /// Whether this node casts a witness's vote, and so needs no other node.
    fn works_alone(&self) -> bool {
        false
    }

    /// The nodes of which a quorum has to store what this node writes now.
    fn write_quorum_set(&self) -> QuorumSet {
        if self.works_alone() { QuorumSet::of([self.me()]) } else { self.quorum_set() }
    }

    /// Whether this node can call `node`, as far as it knows. That says nothing about the other direction.
    fn reaches(&self, node: NodeId) -> bool;

    /// Whether this node had contact within the last few seconds: with a quorum if it leads, and otherwise with the
    /// leader. Without contact, a commit on this node would not get its verdict soon.
    fn in_touch(&self) -> bool;

    /// For how long this node has not been in touch, if it can tell that more exactly than [`Self::in_touch`].
    fn silence(&self) -> Duration {
        if self.in_touch() { Duration::ZERO } else { Duration::MAX }
    }

    /// How long a sync of the log takes at present.
    fn sync_latency(&self) -> Duration {
        Duration::ZERO
    }

    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Proposes a command to this node's log, if it leads `term`. Returns when the command is queued. The applied log
    /// shows its outcome.
    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>>;

    /// Tells the leader that a program on `node` waits for the log, so that nothing is held back for a batch.
    fn hurry(&self, _node: NodeId) {}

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

    /// Fetches this incarnation of a database from another node, as of the entry `at_least` or later, to replace a
    /// damaged copy (Rule 13).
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

    /// Makes the committed mark of the log durable, so that no file gets ahead of what the log replays (Rule 10). Blocks.
    fn sync_committed_mark(&self) -> std::io::Result<()>;
}

pub type SharedGroup = Arc<dyn Group>;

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
    ask: impl Future<Output = Result<T, GroupError>>,
) -> Result<T, GroupError> {
    tokio::select! {
        answer = ask => answer,
        Ok(()) = leadership.changed() => {
            // The caller has to see the change too.
            leadership.mark_changed();
            Err(GroupError::LeaderChanged)
        }
    }
}
