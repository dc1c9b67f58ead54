//! The cluster as the other parts of the node use it, through one handle, [`Peers`].
//!
//! It says who the members are and which of them are connected, and makes calls to them over the *mesh*, the set of TLS
//! connections between the nodes. From any node, it puts a [`Change`] of the cluster's metadata into the Raft log. It also
//! checks the *cluster version*, which is raised once all members run a new release, and which new features have to wait for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::broadcast;

use super::group::NodeGroup;
use super::roster::{Known, Roster};
use litefs_py_base::{NodeId, QuorumSet};
use litefs_py_commit::peers::Group;
use litefs_py_mesh::{
    CallError, CodecError, Connection, Mesh, MeshError, PeerEvent, Purpose, Transport,
};
use litefs_py_raft::RaftNode;

/// A handle of the other members and of the Raft log. It is cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) mesh: Mesh,
    pub(super) roster: Arc<Roster>,
    pub(super) raft: Arc<RaftNode>,
    group: Arc<NodeGroup>,
}

impl Peers {
    pub fn new(
        mesh: Mesh,
        roster: Arc<Roster>,
        raft: Arc<RaftNode>,
        group: Arc<NodeGroup>,
    ) -> Self {
        Self { mesh, roster, raft, group }
    }

    /// The id of this node.
    // RENAME me -> own_id
    pub fn me(&self) -> NodeId {
        self.mesh.me().id
    }

    /// All members, including this node.
    pub fn known(&self) -> Arc<Known> {
        self.roster.now()
    }

    pub fn name_of(&self, node: NodeId) -> String {
        self.known().name_of(node)
    }

    pub fn others(&self) -> Vec<NodeId> {
        self.roster.others(self.me())
    }

    pub fn voters_except(&self, node: NodeId) -> Vec<NodeId> {
        self.roster.other_voters(node)
    }

    /// Whether the cluster has a voting witness, the third voter of two nodes, which [`MemberList::voters`] does not list.
    pub fn witness_votes(&self) -> bool {
        self.raft.membership().borrow().witness.is_some()
    }

    /// The nodes that must confirm data which is replicated outside the log, such as the blocks of large files.
    pub fn quorum(&self) -> QuorumSet {
        self.group.write_quorum_set()
    }

    /// Whether the node is this one, or is connected to it.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.mesh.is_up(node)
    }

    /// The changes of the connections from now on.
    pub fn events(&self) -> broadcast::Receiver<PeerEvent> {
        self.mesh.peer_events()
    }

    /// Opens a stream to another node. `purpose` selects the handler there.
    pub async fn connect(&self, node: NodeId, purpose: Purpose) -> Result<Connection, MeshError> {
        self.mesh.connect(node, purpose).await
    }
}

/// Lets the typed calls of the `mesh` crate go through [`Peers`].
impl Transport for Peers {
    type Error = CallError;

    fn send(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        self.mesh.send(to, method, request, timeout)
    }

    fn codec_error(node: NodeId, error: CodecError) -> CallError {
        Mesh::codec_error(node, error)
    }
}
