//! The state that a node's [`Mesh`](crate::Mesh) shares with its background tasks, which connect to the other members
//! and accept their connections: who the members are, the certificates, and what the handshakes have found out.
//!
//! The tasks use it to refuse two kinds of process. One runs a *release* (a version of the program) that is too old for
//! the cluster. The other is a *clone*, a copy of a member's machine that has its id and its certificate.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{broadcast, watch};

use crate::framing::log_throttle::LogThrottle;
use crate::greeting::{LogMembers, Process, Stranger};
use crate::identity::names;
use crate::tls::Tls;
use crate::{MeshError, Outdated};
use litefs_py_base::NodeId;

/// The shared state. The tasks hold this and not the mesh itself, so that they do not keep the mesh alive.
#[derive(Debug)]
pub struct Shared {
    pub cluster: String,
    /// This node.
    pub local: Peer,
    pub tls: RwLock<Arc<Tls>>,
    pub members: watch::Sender<Members>,
    /// Limits the log lines about refused connections.
    pub refusals: LogThrottle,
    /// A random number that identifies this process. A machine and its clone have everything else in common.
    pub process_number: u64,
    /// For each peer that this node has connected to, the number of the process that has answered at its address.
    pub process_at_address: watch::Sender<BTreeMap<NodeId, u64>>,
    /// What the Raft log says about removed members and the cluster's version.
    pub log_members: watch::Sender<LogMembers>,
    /// Other addresses at which the peers may be, besides those in the Raft log.
    pub fallback_addresses: watch::Sender<BTreeMap<NodeId, String>>,
    /// Announces each peer that has just connected to this node, so that this node connects back without delay.
    pub arrivals: broadcast::Sender<NodeId>,
    /// The last node that has connected with a valid certificate and is unknown here, although its own Raft log lists
    /// both nodes as members. This node's list of members may then be out of date.
    pub stranger: watch::Sender<Option<Stranger>>,
    /// The last peer that has refused a connection because this node was removed from the cluster.
    pub removed_by: watch::Sender<Option<NodeId>>,
}

impl Shared {
    /// Whether the process with this number, which claims to be `peer`, is a clone. It is if a different process answers
    /// at the peer's address. Raft could not tell the two apart, so both might lead in the same term.
    pub fn is_clone(&self, peer: NodeId, process_number: u64) -> bool {
        self.process_at_address.borrow().get(&peer).is_some_and(|number| *number != process_number)
    }

    /// Returns as soon as [`Self::is_clone`] holds.
    pub async fn until_clone(&self, peer: NodeId, process_number: u64) {
        let mut changes = self.process_at_address.subscribe();
        while !self.is_clone(peer, process_number) {
            // This cannot fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Checks that the process's release is recent enough for this cluster.
    pub fn check_release(&self, process: Process) -> Result<(), Outdated> {
        self.log_members.borrow().check_release(process.newest_cluster_version)
    }

    /// Returns as soon as [`Self::check_release`] fails.
    pub async fn until_outdated(&self, process: Process) {
        let mut changes = self.log_members.subscribe();
        while self.check_release(process).is_ok() {
            // This cannot fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// The current certificates.
    pub fn tls(&self) -> Arc<Tls> {
        Arc::clone(&self.tls.read())
    }
}

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    /// One DNS label. The DNS name in the certificate begins with it.
    pub name: String,
    /// Its `host:port`. The host may be a DNS name, but the certificate is checked only against the node's `name`.
    pub address: String,
}

/// The other members of the cluster. Their ids are unique, and so are their names, regardless of case.
#[derive(Debug, Default)]
pub struct Members {
    by_id: BTreeMap<NodeId, Peer>,
}

impl Members {
    /// Checks the names and ids of `peers`. This node itself is left out if it is among them.
    pub fn new(local: &Peer, peers: Vec<Peer>) -> Result<Members, MeshError> {
        names::check(&local.name)?;
        let mut by_id = BTreeMap::new();
        for peer in peers.into_iter().filter(|peer| peer.id != local.id) {
            names::check(&peer.name)?;
            let same_name = |other: &Peer| other.name.eq_ignore_ascii_case(&peer.name);
            if same_name(local) || by_id.values().any(same_name) || by_id.contains_key(&peer.id) {
                return Err(MeshError::Duplicate { id: peer.id, name: peer.name });
            }
            by_id.insert(peer.id, peer);
        }
        Ok(Members { by_id })
    }

    pub fn get(&self, id: NodeId) -> Option<&Peer> {
        self.by_id.get(&id)
    }

    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.by_id.values().find(|peer| peer.name.eq_ignore_ascii_case(name))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.by_id.values()
    }
}
