//! Defines the [`MembershipManager`], which changes the members of the cluster, and the helpers that all changes share.
//! The other files of this crate add its methods for each kind of change.
//!
//! There are three lists of members:
//! - The *registry* in the replicated state says who should be one. It also has the join tokens and the cluster's CA.
//! - Raft's membership says who is one.
//! - The *roster* is this node's own copy of Raft's membership. The *mesh*, the set of TLS connections between the
//!   nodes, connects to the members on the roster.
//!
//! The leader makes every change. It first writes the intended members into the registry, with a log entry. Then it
//! adjusts Raft's membership step by step ([`MembershipManager::reconcile`]). After a failover, the next leader
//! continues the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::certificates::{CertificateReport, Certificates};
use super::endpoints::CertificatesCall;
use super::engine::OtherEngine;
use super::leaders::LeaderTracker;
use super::peers::Peers;
use super::roster::{MemberList, Roster};
use litefs_py_base::NodeId;
use litefs_py_base::history::Cause;
use litefs_py_base::members::MemberRefusal;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_config::Config;
use litefs_py_files::Files;
use litefs_py_logic::cluster::{Authority, Change, ChangeRefusal, RootCertificate};
use litefs_py_mesh::{Ca, Call, CallError, Mesh};
use litefs_py_raft::{ProposeError, RaftError, RaftNode};

/// How long another node, or this node's own log, may take to answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A cell for the service of the mount's ordinary files. It is set some time after the start, once the node serves them.
pub type FilesCell = Arc<OnceLock<Arc<Files>>>;

/// Changes who belongs to the cluster. It carries out operators' requests, admits new nodes, renews certificates and
/// hands the leadership over. Each node has one, which passes on to the leader what it cannot decide.
///
/// The node creates it when Raft has replayed its log. Its background tasks are in the `caretaker` module, and end with
/// the node. [`Self::removal`] tells the node to stop when it is no longer a member.
///
/// # Invariants
/// - Only the leader changes the members, and it makes one change at a time, with `change_lock` held.
/// - The registry in the log says who should be a member, and Raft's membership follows it. So a change that a failover
///   interrupts is continued by the next leader.
/// - A change of the voters begins only if a quorum of the new voters is reachable, and has every *block* of the large
///   files. Blocks are replicated outside the log, so otherwise all nodes that have one could leave the cluster.
/// - A leader hands over before it loses its own vote.
/// - A member's id is never used again.
pub struct MembershipManager {
    pub(super) own_id: NodeId,
    /// The configuration that this node was started with.
    pub(super) config: Config,
    /// Proposes changes of the replicated state from any node, by way of the leader.
    pub(super) peers: Peers,
    pub(super) mesh: Mesh,
    pub(super) raft: Arc<RaftNode>,
    /// Knows who leads and why. It also carries out handovers of the leadership, and records them in the history.
    pub(super) leaders: Arc<LeaderTracker>,
    pub(super) roster: Arc<Roster>,
    pub certificates: Arc<Certificates>,
    /// All databases of this node.
    pub(super) databases: Arc<AllDatabases>,
    /// The store of the blocks of large files, which a change of the voters must not lose.
    pub(super) blocks: Arc<Blocks>,
    pub(super) files: FilesCell,
    /// The lock that the leader holds while it changes the members, so that it makes one change at a time.
    pub(super) change_lock: Mutex<()>,
    /// For each member whose change waits, the reason that the leader found last.
    pub(super) wait_reasons: parking_lot::Mutex<BTreeMap<NodeId, String>>,
    /// The reason why this node has to stop, once it is removed from the cluster. It is also set if the node's data
    /// turn out to be an old copy, as after a restore of the machine.
    pub(super) removed: watch::Sender<Option<String>>,
    /// The error with which this node has to stop, if the cluster turns out to have another replication engine.
    pub(super) other_engine: watch::Sender<Option<OtherEngine>>,
}

/// Makes the refusal for a failure that may pass, so that the request can be repeated.
#[allow(clippy::needless_pass_by_value)] // for `map_err`
pub fn unavailable(why: impl ToString) -> MemberRefusal {
    MemberRefusal::Unavailable(why.to_string())
}

/// Loads the CA that signs the cluster's certificates at present.
pub fn ca_of(authority: &Authority) -> Result<Ca, MemberRefusal> {
    let root = &authority.signs;
    // `place` only says in error messages where the certificate and the key come from.
    let place = "the cluster's CA";
    Ca::from_pem(root.certificate_pem.clone(), &root.key_pem, place, place).map_err(unavailable)
}

impl MembershipManager {
    pub fn new(
        config: Config,
        peers: Peers,
        raft: Arc<RaftNode>,
        leaders: Arc<LeaderTracker>,
        certificates: Arc<Certificates>,
        databases: Arc<AllDatabases>,
        blocks: Arc<Blocks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own_id: peers.own_id(),
            config,
            peers: peers.clone(),
            mesh: peers.mesh,
            raft,
            leaders,
            roster: peers.roster,
            certificates,
            databases,
            blocks,
            files: Arc::default(),
            change_lock: Mutex::default(),
            wait_reasons: parking_lot::Mutex::default(),
            removed: watch::Sender::default(),
            other_engine: watch::Sender::default(),
        })
    }

    /// The cell for the node's files. Once it is set, a change of the voters waits for their blocks.
    pub fn files(&self) -> FilesCell {
        Arc::clone(&self.files)
    }

    /// Watches for the reason why this node has to stop, which is `None` while it is a member.
    pub fn removal(&self) -> watch::Receiver<Option<String>> {
        self.removed.subscribe()
    }

    /// Tells the node to stop, because another member says that it was removed.
    pub(super) fn note_removal_by(&self, member: NodeId) {
        let by = self.roster.current().name_of(member);
        let why = format!("{by} says that this node was removed from the cluster");
        self.removed.send_replace(Some(why));
    }

    /// Whether a majority of the voters is connected to this node. One of two nodes is a majority by itself while it has
    /// borrowed the vote of the witness, their third voter.
    pub fn reaches_majority(&self) -> bool {
        let voters = self.raft.membership().borrow().voters.clone();
        self.raft.works_alone() || self.mesh.reaches_majority(&voters)
    }

    /// Whether this node leads, and has applied the first entry of its term.
    pub fn leads(&self) -> bool {
        let leadership = *self.raft.leadership().borrow();
        leadership.is_leader && leadership.first_entry_applied
    }

    pub fn leader(&self) -> Result<NodeId, MemberRefusal> {
        let leader = self.raft.leadership().borrow().leader;
        leader.ok_or_else(|| MemberRefusal::NoLeader("no leader is known; try again".to_owned()))
    }

    /// Waits briefly if this node was just elected, until it has applied the first entry of its term and [`Self::leads`].
    pub async fn until_leading(&self) {
        let mut leadership = self.raft.leadership();
        let ready_or_deposed = leadership.wait_for(|now| !now.is_leader || now.first_entry_applied);
        // The caller checks again whether this node leads.
        let _ = timeout(ANSWER_TIMEOUT, ready_or_deposed).await;
    }

    /// Returns the roster, after waiting briefly for it to catch up with Raft's membership, which it follows a moment
    /// later. Otherwise the second of two quick requests of an operator would be checked against the old list.
    pub(super) async fn current_members(&self) -> Arc<MemberList> {
        let mut list = self.roster.changes();
        let index = self.raft.membership().borrow().index;
        let _ = timeout(ANSWER_TIMEOUT, list.wait_for(|known| known.index >= index)).await;
        self.roster.current()
    }

    /// The id for a new member. Ids are never used again.
    pub(super) fn next_node_id(&self, known: &MemberList) -> NodeId {
        let present: BTreeSet<NodeId> = known.members.keys().copied().collect();
        self.raft.state().registry().next_number(&present)
    }

    /// On the leader: writes a change into the registry by an entry of the log, and waits until that is applied.
    pub(super) async fn change_registry(&self, change: Change) -> Result<(), MemberRefusal> {
        // The outer result says whether the entry was committed, and the inner one whether the state machine accepted
        // it.
        let refused = match self.raft.change_registry(change).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(refused)) => refused,
            Err(error @ ProposeError::NotLeader { .. }) => {
                return Err(MemberRefusal::NoLeader(error.to_string()));
            }
            Err(error) => return Err(unavailable(error)),
        };
        Err(match refused {
            ChangeRefusal::TokenUnknown => MemberRefusal::Unknown(refused.to_string()),
            ChangeRefusal::NameTaken | ChangeRefusal::NumberTaken | ChangeRefusal::TokenExists => {
                MemberRefusal::Conflict(refused.to_string())
            }
            _ => MemberRefusal::Refused(refused.to_string()),
        })
    }

    /// Asks a node which CA has signed its certificate, and which CAs it trusts.
    pub(super) async fn ask_certificates(
        &self,
        node: NodeId,
    ) -> Result<CertificateReport, CallError> {
        if node == self.own_id {
            return Ok(self.certificates.report());
        }
        CertificatesCall::call(&self.mesh, node, &(), ANSWER_TIMEOUT).await
    }

    /// On the leader: returns the cluster's CA from the replicated state. If the state has none yet, this reads the
    /// CA's certificate and key from the files that the configuration names, and writes them into the log.
    pub(super) async fn ensure_authority(&self) -> Result<Authority, MemberRefusal> {
        if let Some(authority) = self.raft.state().registry().authority() {
            return Ok(authority.clone());
        }
        let Some(configured) = self.certificates.configured_ca() else {
            return Err(MemberRefusal::Refused(
                "the cluster does not hold its CA's key: set mesh.tls.ca_key on the leader, and \
                 restart it"
                    .into(),
            ));
        };
        let refused = |error: &dyn std::fmt::Display| MemberRefusal::Refused(error.to_string());
        let (certificate, key) = configured.map_err(|error| refused(&error))?;
        // This only checks that the certificate and the key are readable and belong together.
        Ca::from_pem(certificate.clone(), &key, "mesh.tls.ca", "mesh.tls.ca_key")
            .map_err(|error| refused(&error))?;
        let signs = RootCertificate { certificate_pem: certificate, key_pem: key };
        let authority = Authority { signs, rotation: None };
        self.change_registry(Change::ReplaceAuthority(authority.clone())).await?;
        tracing::info!("the cluster holds its CA's key from now on");
        Ok(authority)
    }

    /// Hands the leadership over to the one of these voters whose log is furthest, because this node is being removed
    /// or demoted.
    pub(super) async fn hand_over(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, RaftError> {
        let followers = self.raft.status().peers.into_iter();
        let candidates = followers
            .filter(|(id, _)| *id != self.own_id && voters.contains(id) && self.mesh.is_up(*id));
        let (to, _) = candidates
            .max_by_key(|(_, progress)| progress.matched)
            .ok_or_else(|| RaftError::Membership("no voter that could lead is reachable".into()))?;
        let requested_by =
            format!("a change of the members, on {}", self.roster.current().name_of(self.own_id));
        self.leaders.hand_over(Some(to), Cause::Switchover, Some(requested_by)).await
    }
}
