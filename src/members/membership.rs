//! What this node needs to manage the members, and the steps that all changes have in common.
//!
//! The leader makes every change. It first writes the intended members into the registry, with a log entry. Then it
//! adjusts Raft's membership, step by step ([`Membership::reconcile`]). After a failover, the next leader
//! continues the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::certificates::{Certificates, Shown};
use super::group::NodeGroup;
use super::leaders::Leaders;
use super::methods::IDENTITY;
use super::roster::{Known, Roster};
use super::tasks::Tasks;
use litefs_py_base::NodeId;
use litefs_py_base::config::Config;
use litefs_py_base::history::Cause;
use litefs_py_base::members::MemberRefusal;
use litefs_py_blocks::Blocks;
use litefs_py_commit::{AllDatabases, Arbiter};
use litefs_py_files::Files;
use litefs_py_logic::cluster::{Authority, Change, Refused, Root};
use litefs_py_mesh::{Ca, CallError, Mesh, PeerEventKind};
use litefs_py_raft::{ProposeError, RaftError, RaftNode};

/// How long another node, or this node's own log, may take to answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Membership {
    pub me: NodeId,
    /// The configuration that this node was started with.
    pub config: Config,
    pub mesh: Mesh,
    pub raft: Arc<RaftNode>,
    pub group: Arc<NodeGroup>,
    pub leaders: Arc<Leaders>,
    pub roster: Arc<Roster>,
    pub certificates: Arc<Certificates>,
    pub databases: Arc<AllDatabases>,
    pub arbiter: Arc<Arbiter>,
    pub blocks: Arc<Blocks>,
    /// With `mount.files`, once the node serves them.
    pub files: OnceLock<Arc<Files>>,
    /// Held while the members are changed on this leader: one change at a time.
    pub busy: Mutex<()>,
    /// For each member whose change waits, the reason that the leader found last.
    pub wait_reasons: parking_lot::Mutex<BTreeMap<NodeId, String>>,
    /// Set to the reason when this node is removed from the cluster.
    pub removed: watch::Sender<Option<String>>,
    pub tasks: Tasks,
}

#[allow(clippy::needless_pass_by_value)] // for `map_err`
pub fn unavailable(why: impl ToString) -> MemberRefusal {
    MemberRefusal::Unavailable(why.to_string())
}

pub fn ca_of(authority: &Authority) -> Result<Ca, MemberRefusal> {
    let root = &authority.signs;
    let place = "the cluster's CA";
    Ca::from_pem(root.certificate_pem.clone(), &root.key_pem, place, place).map_err(unavailable)
}

impl Membership {
    /// Whether this node leads, and has applied the first entry of its term.
    pub fn leads(&self) -> bool {
        let leadership = *self.raft.leadership().borrow();
        leadership.me_leading && leadership.first_entry_applied
    }

    pub fn leader(&self) -> Result<NodeId, MemberRefusal> {
        let leader = self.raft.leadership().borrow().leader;
        leader.ok_or_else(|| MemberRefusal::NoLeader("no leader is known; try again".to_owned()))
    }

    /// A node that was just elected leads only once it has applied the first entry of its term.
    pub async fn until_leading(&self) {
        let mut leadership = self.raft.leadership();
        let settled = leadership.wait_for(|now| !now.me_leading || now.first_entry_applied);
        // The caller checks again whether this node leads.
        let _ = timeout(ANSWER_TIMEOUT, settled).await;
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.me || self.mesh.peer_state(node) == Some(PeerEventKind::Up)
    }

    /// The members as the log lists them now. The roster follows the log a moment later, and an operator who makes
    /// two changes in a row must not meet the old list.
    pub async fn current_members(&self) -> Arc<Known> {
        let mut list = self.roster.changes();
        let index = self.raft.membership().borrow().index;
        let _ = timeout(ANSWER_TIMEOUT, list.wait_for(|known| known.index >= index)).await;
        self.roster.now()
    }

    /// The number for a new member. Numbers are never used again.
    pub fn next_number(&self, known: &Known) -> NodeId {
        let present: BTreeSet<NodeId> = known.members.keys().copied().collect();
        self.raft.state().registry().next_number(&present)
    }

    /// Writes a change into the registry, by an entry of the log.
    pub async fn change(&self, change: Change) -> Result<(), MemberRefusal> {
        // A node of an older version could not read its log once that has such an entry.
        for node in self.roster.others(self.me) {
            if self.is_up(node)
                && let Err(CallError::UnknownMethod { .. }) = self.ask_certificates(node).await
            {
                let name = self.roster.now().name_of(node);
                return Err(MemberRefusal::Refused(format!(
                    "{name} runs a version without this feature; upgrade all nodes first"
                )));
            }
        }
        let changed = self.raft.change_registry(change).await.map_err(|error| match error {
            ProposeError::NotLeader { .. } => MemberRefusal::NoLeader(error.to_string()),
            error => unavailable(error),
        })?;
        changed.map_err(|refused| match refused {
            Refused::TokenUnknown => MemberRefusal::Unknown(refused.to_string()),
            Refused::NameTaken | Refused::NumberTaken | Refused::TokenExists => {
                MemberRefusal::Conflict(refused.to_string())
            }
            _ => MemberRefusal::Refused(refused.to_string()),
        })
    }

    /// Asks a node which certificate it shows, and which CAs it trusts.
    pub async fn ask_certificates(&self, node: NodeId) -> Result<Shown, CallError> {
        if node == self.me {
            return Ok(self.certificates.shown());
        }
        let answer = self.mesh.call(node, IDENTITY, Bytes::new(), ANSWER_TIMEOUT).await?;
        serde_json::from_slice(&answer)
            .map_err(|error| CallError::Unreadable { node, why: error.to_string() })
    }

    /// The CA that signs certificates. If the cluster does not hold its key yet, it is taken from the files that
    /// the configuration names.
    pub async fn authority(&self) -> Result<Authority, MemberRefusal> {
        if let Some(authority) = self.raft.state().registry().authority() {
            return Ok(authority.clone());
        }
        let configured = self.certificates.configured_ca().ok_or_else(|| {
            MemberRefusal::Refused(
                "the cluster does not hold its CA's key: set mesh.tls.ca_key on the leader, and \
                 restart it"
                    .into(),
            )
        })?;
        let refused = |error: &dyn std::fmt::Display| MemberRefusal::Refused(error.to_string());
        let (certificate, key) = configured.map_err(|error| refused(&error))?;
        Ca::from_pem(certificate.clone(), &key, "mesh.tls.ca", "mesh.tls.ca_key")
            .map_err(|error| refused(&error))?;
        let signs = Root { certificate_pem: certificate, key_pem: key };
        let authority = Authority { signs, rotation: None };
        self.change(Change::Certify(authority.clone())).await?;
        tracing::info!("the cluster holds its CA's key from now on");
        Ok(authority)
    }

    /// Hands the leadership over to the furthest of these voters, because this node is being removed or demoted.
    pub async fn hand_over(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, RaftError> {
        let peers = self.raft.status().peers.into_iter();
        let peers =
            peers.filter(|(id, _)| *id != self.me && voters.contains(id) && self.is_up(*id));
        let (to, _) = peers
            .max_by_key(|(_, peer)| peer.matched)
            .ok_or_else(|| RaftError::Membership("no voter that could lead is reachable".into()))?;
        let asked = format!("a change of the members, on {}", self.roster.now().name_of(self.me));
        self.leaders.hand_over(Some(to), Cause::Switchover, Some(asked)).await
    }
}
