//! [`Mesh`], the handle through which a node talks to the other members of its cluster over mutual TLS.
//!
//! The mesh keeps one connection for remote procedure calls open to each peer (a [`Link`]), which [`Mesh::call`] uses
//! and whose state says whether that peer is up. [`Mesh::connect`] opens further connections for streams, and
//! [`Mesh::listen`] accepts those of the others.
//!
//! The mesh does not read the Raft log itself. The node tells it of each change, with [`Mesh::set_peers`] and
//! [`Mesh::set_log_members`]. In turn, the mesh reports what the handshakes reveal: members that this node does not
//! know yet ([`Mesh::strangers`]), this node's removal ([`Mesh::removed_by`]), and a copy of this machine that runs
//! under the same node id ([`Mesh::is_another_at`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, timeout_at};

use super::calls::caller::Caller;
use super::connection::handshake::Dialer;
use super::identity::names;
use super::link::{Link, LinkState};
use super::listen::{self, Listening};
use super::shared::{Members, Shared};
use super::{
    CallError, Connection, Handlers, Identity, MeshError, Outdated, Peer, PeerEvent, PeerEventKind,
    Purpose,
};
use crate::framing::log_throttle::LogThrottle;
use crate::greeting::{LogMembers, Stranger};
use crate::tls::Tls;
use litefs_py_base::{ClusterVersion, NodeId, QuorumSet};

/// How many events are buffered for a slow receiver.
const EVENTS_MAX: usize = 256;

/// The settings of a mesh.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// The name of the cluster, which must be one DNS label.
    pub cluster: String,
    /// This node.
    pub local: Peer,
    /// The members, with or without this node.
    pub peers: Vec<Peer>,
    /// This node's certificate and key.
    pub identity: Identity,
    /// The CA's certificate, PEM.
    pub ca_pem: String,
}

/// The connections of this node to the others. All clones of this handle share the connections, which are closed when
/// the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Mesh {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// The state that the background tasks need too. They hold only this part, so they do not keep the links alive.
    shared: Arc<Shared>,
    /// One link for each other member. Dropping a link closes its connection.
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    /// The channel on which the links report that their peers have come up or gone down.
    events: broadcast::Sender<PeerEvent>,
    runtime: Handle,
}

impl Mesh {
    /// Checks the certificates and the members, and begins to connect to them. Must be called
    /// within a tokio runtime.
    ///
    /// # Errors
    /// A name or the certificate is invalid, or two members have the same id or name.
    pub fn new(config: MeshConfig) -> Result<Mesh, MeshError> {
        let runtime = Handle::try_current().map_err(|_| MeshError::NoRuntime)?;
        let MeshConfig { cluster, local, peers, identity, ca_pem } = config;
        let tls = Tls::new(&identity, &ca_pem, &names::node(&local.name, &cluster)?)?;
        let shared = Arc::new(Shared {
            cluster,
            local,
            tls: RwLock::new(Arc::new(tls)),
            members: watch::Sender::new(Members::default()),
            refusals: LogThrottle::default(),
            process_number: rand::random(),
            process_at_address: watch::Sender::default(),
            log_members: watch::Sender::default(),
            fallback_addresses: watch::Sender::default(),
            arrivals: broadcast::Sender::new(EVENTS_MAX),
            stranger: watch::Sender::default(),
            removed_by: watch::Sender::default(),
        });
        let inner = Inner {
            shared,
            links: Mutex::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
            runtime,
        };
        let mesh = Mesh { inner: Arc::new(inner) };
        mesh.set_peers(peers)?;
        Ok(mesh)
    }

    /// This node's id, name and address.
    pub fn local(&self) -> &Peer {
        &self.inner.shared.local
    }

    /// Replaces the members. Removed members are disconnected at once and refused from then on. The
    /// mesh connects to members that are new or have a new address.
    ///
    /// # Errors
    /// A name is invalid, or two members have the same id or name. Then nothing has changed.
    pub fn set_peers(&self, peers: Vec<Peer>) -> Result<(), MeshError> {
        let members = Members::new(&self.inner.shared.local, peers)?;
        let mut links = self.inner.links.lock();
        links.retain(|id, link| members.get(*id) == Some(&link.peer));
        for peer in members.iter() {
            links.entry(peer.id).or_insert_with(|| {
                Arc::new(Link::new(
                    &self.inner.shared,
                    peer.clone(),
                    self.inner.events.clone(),
                    &self.inner.runtime,
                ))
            });
        }
        self.inner.shared.members.send_replace(members);
        Ok(())
    }

    /// Uses another certificate, or trusts other CAs, for new connections from now on.
    ///
    /// # Errors
    /// The certificate is invalid. Then nothing has changed.
    pub fn set_identity(&self, identity: &Identity, ca_pem: &str) -> Result<(), MeshError> {
        let shared = &self.inner.shared;
        let tls = Tls::new(identity, ca_pem, &names::node(&shared.local.name, &shared.cluster)?)?;
        *shared.tls.write() = Arc::new(tls);
        Ok(())
    }

    /// Why that node does not accept this one as a member, according to its last answer.
    #[cfg(test)]
    pub fn rejected_by(&self, node: NodeId) -> Option<crate::Rejection> {
        match *self.link(node)?.state.borrow() {
            LinkState::Rejected(reason) => Some(reason),
            _ => None,
        }
    }

    /// Tells which release of the program a peer runs, as the newest cluster version (the level of features in the Raft
    /// log) that the release supports. The result is `Some(Err(_))` if this node refuses the release as too old, and
    /// `None` if the peer is not connected for any other reason.
    pub fn newest_version_of(&self, node: NodeId) -> Option<Result<ClusterVersion, Outdated>> {
        match *self.link(node)?.state.borrow() {
            LinkState::Up(_, newest) => Some(Ok(newest)),
            LinkState::Outdated(why) => Some(Err(why)),
            _ => None,
        }
    }

    /// Sets what this node's Raft log says about removed members and the cluster's version. Handshakes are checked
    /// against it.
    pub fn set_log_members(&self, log: LogMembers) {
        self.inner.shared.log_members.send_if_modified(|known| {
            let changed = *known != log;
            *known = log;
            changed
        });
    }

    /// Sets the addresses that the configuration has for the peers. They are tried when those from the Raft log fail.
    pub fn set_fallback_addresses(&self, addresses: BTreeMap<NodeId, String>) {
        self.inner.shared.fallback_addresses.send_replace(addresses);
    }

    /// Sets the fallback address of one peer, after the peer has announced that it has moved there.
    pub fn set_fallback_address(&self, peer: NodeId, address: String) {
        self.inner.shared.fallback_addresses.send_modify(|addresses| {
            addresses.insert(peer, address);
        });
    }

    /// Watches for a *stranger*: a node that this one does not know as a member, although it has connected with a
    /// certificate of this cluster, and its own Raft log lists both nodes as members. The stranger may have joined while
    /// this node was down. The value is the latest stranger.
    pub fn strangers(&self) -> watch::Receiver<Option<Stranger>> {
        self.inner.shared.stranger.subscribe()
    }

    /// Watches for the news that this node was removed from the cluster. The value is the peer that has refused a
    /// connection for that reason.
    pub fn removed_by(&self) -> watch::Receiver<Option<NodeId>> {
        self.inner.shared.removed_by.subscribe()
    }

    /// Whether another process answers at `address` under this node's id. Then one of the two machines is a copy of the
    /// other.
    pub async fn is_another_at(&self, address: &str) -> bool {
        self.is_self_at(address).await == Some(false)
    }

    /// Whether the process that answers at `address` in the name of this node is this very one. Returns `None` if nothing
    /// answers there in this name.
    pub async fn is_self_at(&self, address: &str) -> Option<bool> {
        let shared = &self.inner.shared;
        let self_at_address = Peer { address: address.to_owned(), ..shared.local.clone() };
        let answer = Dialer(shared).probe(&self_at_address).await.ok()?;
        // Each process draws a random number at its start, and sends it in the handshake.
        Some(answer.process.number == shared.process_number)
    }

    /// Whether that peer answers at its address and accepts this node as a member.
    pub async fn answers_at(&self, peer: &Peer) -> bool {
        Dialer(&self.inner.shared).probe(peer).await.is_ok_and(|answer| answer.verdict.is_ok())
    }

    /// Listens at the address of this node.
    ///
    /// # Errors
    /// [`MeshError::PortInUse`], or the port cannot be opened for another reason.
    pub async fn listen(&self, handlers: Handlers) -> Result<Listening, MeshError> {
        self.listen_on(&self.inner.shared.local.address, handlers).await
    }

    /// Listens at another address than the one at which the others reach this node (`0.0.0.0:4321`,
    /// port 0).
    pub async fn listen_on(
        &self,
        address: &str,
        handlers: Handlers,
    ) -> Result<Listening, MeshError> {
        listen::listen(Arc::clone(&self.inner.shared), address, handlers).await
    }

    /// Opens a new connection for a stream. Resolving the name takes at most half a second, as does connecting to each
    /// of its addresses, and the handshake two seconds.
    ///
    /// # Errors
    /// [`MeshError::Refused`]: no process listens there.
    pub async fn connect(&self, to: NodeId, purpose: Purpose) -> Result<Connection, MeshError> {
        let link = self.link(to).ok_or(MeshError::UnknownPeer(to))?;
        let peer = link.peer.clone();
        let cached_addresses = Arc::clone(&link.resolved);
        drop(link);
        let dialled = Dialer(&self.inner.shared).dial(&peer, &cached_addresses, purpose).await?;
        Ok(dialled.connection)
    }

    /// Sends a request over the link to a peer, and waits for the answer. If the link is down at the moment, the call
    /// waits for it to come up, unless the peer's port is closed, which means that its process is dead.
    ///
    /// # Errors
    /// After an error with [`CallError::never_arrived`], the call was certainly not carried out. No
    /// call is sent twice.
    pub async fn call(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        if request.len() > Caller::BODY_BYTES_MAX {
            return Err(CallError::TooLong {
                node: to,
                len: request.len(),
                max: Caller::BODY_BYTES_MAX,
            });
        }
        let link = self.link(to).ok_or(CallError::UnknownPeer(to))?;
        let mut state = link.state.clone();
        drop(link);
        let deadline = Instant::now() + timeout;
        let not_connected = || CallError::NotConnected { node: to, waited: timeout };
        loop {
            // Wait until the link is up, or the peer's port refuses connections.
            let up_or_refused =
                state.wait_for(|state| matches!(state, LinkState::Up(..) | LinkState::Refused));
            let caller = match timeout_at(deadline, up_or_refused).await {
                Ok(Ok(state)) => match &*state {
                    LinkState::Up(caller, _) => Arc::clone(caller),
                    _ => return Err(CallError::Refused { node: to }),
                },
                // The link was dropped, because the peer was removed during the wait.
                Ok(Err(_link_dropped)) => return Err(CallError::UnknownPeer(to)),
                Err(_timed_out) => return Err(not_connected()),
            };
            let outcome = caller.call(method, request.clone(), deadline, timeout).await;
            if let Some(outcome) = outcome {
                return outcome;
            }
            // The connection broke before the request was sent, so a retry is safe. Wait until the link has noticed
            // the break, or the next round would get the same dead `caller`.
            match timeout_at(deadline, state.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_link_dropped)) => return Err(CallError::UnknownPeer(to)),
                Err(_timed_out) => return Err(not_connected()),
            }
        }
    }

    /// Subscribes to the changes of the connections to the peers. A receiver that misses some can ask
    /// [`Mesh::peer_state`].
    pub fn peer_events(&self) -> broadcast::Receiver<PeerEvent> {
        self.inner.events.subscribe()
    }

    /// Returns the state of the connection to a peer, or `None` if it is not a member, or the first attempt to connect
    /// has not ended yet.
    pub fn peer_state(&self, node: NodeId) -> Option<PeerEventKind> {
        self.link(node)?.state.borrow().kind()
    }

    /// Whether a quorum of these voters can be reached, including this node.
    #[must_use]
    pub fn reaches_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        QuorumSet::from_voters(voters.iter().copied()).is_met(|node| self.is_up(node))
    }

    /// Whether the node is this one, or is connected to it.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.local().id || self.peer_state(node) == Some(PeerEventKind::Up)
    }

    /// Looks up the link to a peer. Do not hold the result across an `await`: the connection to a removed peer is closed
    /// only when the last reference to its link is dropped.
    fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.inner.links.lock().get(&node).map(Arc::clone)
    }
}
