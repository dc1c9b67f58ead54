//! The cluster as the other parts of the node use it, through one handle, [`Peers`].
//!
//! It offers three things:
//! - The members, which of them are connected, and calls to them over the *mesh*, the set of TLS connections between
//!   the nodes.
//! - [`Peers::propose`], which puts a [`Change`] of the cluster's metadata into the Raft log, from any node.
//! - [`Peers::require`], which checks the *cluster version*. That is a number in the log which says what features may
//!   be used. Each *release* of the program knows the versions up to some newest one. During a rolling upgrade, the
//!   cluster version is raised only when all members run the new release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::endpoints::ProposeCall;
use super::group::NodeGroup;
use super::roster::{MemberList, Roster};
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::{ClusterVersion, NodeId, QuorumSet, UpgradeUnfinished};
use litefs_py_commit::peers::Group;
use litefs_py_logic::cluster::{Change, ChangeRefusal};
use litefs_py_mesh::{
    Call, CallError, CodecError, Connection, Mesh, MeshError, PeerEvent, Purpose, Transport,
};
use litefs_py_raft::{ProposeError, RaftNode};

/// A handle of the other members and of the Raft log. It is cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) mesh: Mesh,
    /// This node's list of the members.
    pub(super) roster: Arc<Roster>,
    pub(super) raft: Arc<RaftNode>,
    /// The cluster as the code that commits transactions sees it. Only [`Self::quorum`] needs it.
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
    pub fn own_id(&self) -> NodeId {
        self.mesh.local().id
    }

    /// All members, including this node.
    pub fn member_list(&self) -> Arc<MemberList> {
        self.roster.current()
    }

    pub fn name_of(&self, node: NodeId) -> String {
        self.member_list().name_of(node)
    }

    pub fn others(&self) -> Vec<NodeId> {
        self.roster.others(self.own_id())
    }

    pub fn voters_except(&self, node: NodeId) -> Vec<NodeId> {
        self.roster.other_voters(node)
    }

    /// Whether the cluster has a voting witness, the third voter of two nodes, which [`MemberList::voters`] does not
    /// list.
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

/// The delay before a retry while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why a change has not been made, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeFailure {
    #[error(transparent)]
    UpgradeUnfinished(#[from] UpgradeUnfinished),
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    #[error("no leader is known, so nothing was changed; try again when the cluster has a quorum")]
    NoLeader,
    #[error("no quorum has confirmed the change, which may still take effect: {0}")]
    Unconfirmed(String),
}

impl From<ChangeFailure> for ApplicationError {
    fn from(failure: ChangeFailure) -> Self {
        let why = failure.to_string();
        match failure {
            ChangeFailure::UpgradeUnfinished(_) | ChangeFailure::Refused(_) => Self::Refused(why),
            ChangeFailure::NoLeader | ChangeFailure::Unconfirmed(_) => Self::Unavailable(why),
        }
    }
}

/// On the leader: proposes a change. Returns the applied index afterwards, which is that of the change's entry or a
/// later one. So a node that has applied that index sees the change.
pub(super) async fn propose_here(raft: &RaftNode, change: Change) -> Result<u64, ChangeFailure> {
    // A new leader first has to apply the entries of earlier terms. One of them may have raised the cluster version,
    // and without it the change would be refused as too new. If Raft stops meanwhile, the proposal below fails.
    let mut leadership = raft.leadership();
    let _stopped =
        leadership.wait_for(|now| !now.is_leader || now.first_entry_applied).await.is_err();
    match raft.change_registry(change).await {
        Ok(Ok(())) => Ok(raft.state().applied().index),
        Ok(Err(refused)) => Err(refused.into()),
        Err(ProposeError::NotLeader { .. }) => Err(ChangeFailure::NoLeader),
        Err(ProposeError::UpgradeUnfinished(why)) => Err(why.into()),
        Err(error) => Err(ChangeFailure::Unconfirmed(error.to_string())),
    }
}

impl Peers {
    /// Asks the leader to put a change into the log, at most once. Returns when this node has applied it, with an index
    /// at which it is applied. `feature` names the change in the message about an unfinished upgrade.
    pub async fn propose(
        &self,
        change: Change,
        feature: &str,
        timeout: Duration,
    ) -> Result<u64, ChangeFailure> {
        self.require_version(change.needed_version(), feature).await?;
        let deadline = Instant::now() + timeout;
        let timed_out = |_| ChangeFailure::Unconfirmed(format!("no answer within {timeout:?}"));
        let index = loop {
            let attempt = timeout_at(deadline, self.propose_once(&change, timeout)).await;
            match attempt.map_err(timed_out)? {
                // Retry only while there is time for the delay and another attempt. Otherwise the caller would get
                // `Unconfirmed`, although nothing was changed.
                Err(ChangeFailure::NoLeader) if Instant::now() + 2 * RETRY_DELAY < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                outcome => break outcome?,
            }
        };
        timeout_at(deadline, self.raft.until_applied(index)).await.map_err(timed_out)?;
        Ok(index)
    }

    /// Makes one attempt with the present leader. Only after `NoLeader` is it safe to try again.
    async fn propose_once(&self, change: &Change, timeout: Duration) -> Result<u64, ChangeFailure> {
        let leader = self.raft.leadership().borrow().leader;
        let leader = leader.filter(|leader| self.is_up(*leader)).ok_or(ChangeFailure::NoLeader)?;
        if leader == self.own_id() {
            return propose_here(&self.raft, change.clone()).await;
        }
        match ProposeCall::call(self, leader, change, timeout).await {
            Ok(outcome) => outcome,
            Err(why) if why.never_arrived() => Err(ChangeFailure::NoLeader),
            Err(why) => Err(ChangeFailure::Unconfirmed(why.to_string())),
        }
    }
}

/// How long a feature waits for a version that is being raised, or whose entry this node has yet to apply.
const RAISE_TIMEOUT: Duration = Duration::from_secs(5);

impl Peers {
    /// The cluster's version, as far as this node has applied the log.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.raft.cluster_version()
    }

    /// Checks that the cluster has the version that a feature needs, such as "litefs-py app rollback". Unless some
    /// member is known to run an older release, this waits a few seconds for the version to be raised.
    pub async fn require_version(
        &self,
        needed: ClusterVersion,
        feature: &str,
    ) -> Result<(), UpgradeUnfinished> {
        if self.cluster_version() >= needed {
            return Ok(());
        }
        let mut changes = self.raft.metadata_changes();
        // `newest_version_of` gives the newest cluster version that a connected member knows.
        let is_older = |node| match self.mesh.newest_version_of(node) {
            Some(Ok(newest)) => newest < needed,
            // The member's release is so old that this node refuses to connect to it.
            Some(Err(_)) => true,
            // The member is not connected, so its release is unknown.
            None => false,
        };
        if !self.others().into_iter().any(is_older) {
            let raised = changes.wait_for(|()| self.cluster_version() >= needed);
            // A timeout needs no handling, because the version is checked again below.
            let _late = timeout(RAISE_TIMEOUT, raised).await.is_err();
        }
        self.cluster_version().require(needed, feature)
    }

    /// Returns a sentence for each member that keeps the cluster version from being raised, or whose release is too old
    /// to connect. Until the version is raised, a member that does not answer is in the way too, because it may have
    /// gone back to the previous release.
    pub fn upgrade_obstacles(&self) -> Vec<String> {
        let is_raised = self.cluster_version() >= ClusterVersion::NEWEST;
        let obstacle = |(node, name): (NodeId, String)| match self.mesh.newest_version_of(node) {
            Some(Ok(newest)) if newest >= ClusterVersion::NEWEST => None,
            Some(Ok(_)) => Some(format!("{name} runs the release before; upgrade it")),
            Some(Err(why)) => Some(format!("{name} {why}")),
            None if is_raised => None,
            None => Some(format!("{name} does not answer; start it, or remove it")),
        };
        // Check the members of both Raft's list and the roster. The roster may lack a member that was just added, and
        // on a new node Raft's list is still empty.
        let members = self.raft.membership().borrow().members.clone();
        let mut all: std::collections::BTreeMap<_, _> =
            members.into_iter().map(|(node, member)| (node, member.name)).collect();
        all.extend(self.others().into_iter().map(|node| (node, self.name_of(node))));
        all.remove(&self.own_id());
        all.into_iter().filter_map(obstacle).collect()
    }
}
