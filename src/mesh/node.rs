//! The mesh of one node, as the other crates use it.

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
use super::link::{Link, State};
use super::listen::{self, Listening};
use super::members::Members;
use super::shared::Shared;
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
    /// One DNS label.
    pub cluster: String,
    pub me: Peer,
    /// The members, with or without this node.
    pub peers: Vec<Peer>,
    pub identity: Identity,
    /// The CA's certificate, PEM.
    pub ca_pem: String,
}

/// The connections of this node to the others. Clones share them; they are closed with the last
/// clone.
#[derive(Debug, Clone)]
pub struct Mesh {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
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
        let MeshConfig { cluster, me, peers, identity, ca_pem } = config;
        let tls = Tls::new(&identity, &ca_pem, &names::node(&me.name, &cluster)?)?;
        let shared = Arc::new(Shared {
            cluster,
            me,
            tls: RwLock::new(Arc::new(tls)),
            members: watch::Sender::new(Members::default()),
            refusals: LogThrottle::default(),
            process: rand::random(),
            answering: watch::Sender::default(),
            log: watch::Sender::default(),
            first_contacts: watch::Sender::default(),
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

    pub fn me(&self) -> &Peer {
        &self.inner.shared.me
    }

    /// Replaces the members. Removed members are disconnected at once and refused from then on. The
    /// mesh connects to members that are new or have a new address.
    ///
    /// # Errors
    /// A name is invalid, or two members have the same id or name. Then nothing has changed.
    pub fn set_peers(&self, peers: Vec<Peer>) -> Result<(), MeshError> {
        let members = Members::new(&self.inner.shared.me, peers)?;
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
        let tls = Tls::new(identity, ca_pem, &names::node(&shared.me.name, &shared.cluster)?)?;
        *shared.tls.write() = Arc::new(tls);
        Ok(())
    }

    /// Why that node does not accept this one as a member, according to its last answer.
    #[cfg(test)]
    pub fn rejected_by(&self, node: NodeId) -> Option<crate::Rejection> {
        match *self.link(node)?.state.borrow() {
            State::Rejected(reason) => Some(reason),
            _ => None,
        }
    }

    /// The newest version that a peer's release knows, or why that release is refused. `None`: it does not answer.
    pub fn release_of(&self, node: NodeId) -> Option<Result<ClusterVersion, Outdated>> {
        match *self.link(node)?.state.borrow() {
            State::Up(_, newest) => Some(Ok(newest)),
            State::Outdated(why) => Some(Err(why)),
            _ => None,
        }
    }

    /// Sets what the log of this node says about the members.
    pub fn set_log_members(&self, log: LogMembers) {
        self.inner.shared.log.send_if_modified(|known| {
            let changed = *known != log;
            *known = log;
            changed
        });
    }

    /// Sets the addresses of the peers in the configuration. They are tried besides those in the
    /// log.
    pub fn set_first_contacts(&self, addresses: BTreeMap<NodeId, String>) {
        self.inner.shared.first_contacts.send_replace(addresses);
    }

    /// Tries this address for a peer, too: the peer has announced it.
    pub fn look_for(&self, peer: NodeId, address: String) {
        self.inner.shared.first_contacts.send_modify(|addresses| {
            addresses.insert(peer, address);
        });
    }

    /// The last unknown node that connected with a certificate of this cluster and whose log has
    /// both nodes as members.
    pub fn strangers(&self) -> watch::Receiver<Option<Stranger>> {
        self.inner.shared.stranger.subscribe()
    }

    /// The member that last said that this node was removed.
    pub fn removed_by(&self) -> watch::Receiver<Option<NodeId>> {
        self.inner.shared.removed_by.subscribe()
    }

    /// Whether another process answers at an address in the name of this node. Then one of the two
    /// is a copy.
    pub async fn is_another_at(&self, address: &str) -> bool {
        self.is_self_at(address).await == Some(false)
    }

    /// Whether the node that answers at an address in the name of this one is this process; `None`:
    /// no node answers in this name.
    pub async fn is_self_at(&self, address: &str) -> Option<bool> {
        let shared = &self.inner.shared;
        let there = Peer { address: address.to_owned(), ..shared.me.clone() };
        Some(Dialer(shared).probe(&there).await.ok()?.process.number == shared.process)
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
        self.listen_on(&self.inner.shared.me.address, handlers).await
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

    /// Opens a new connection. Resolving the name takes at most half a second, as does each of its
    /// addresses, and the handshake two seconds.
    ///
    /// # Errors
    /// [`MeshError::Refused`]: no process listens there.
    pub async fn connect(&self, to: NodeId, purpose: Purpose) -> Result<Connection, MeshError> {
        let link = self.link(to).ok_or(MeshError::UnknownPeer(to))?;
        let peer = link.peer.clone();
        let resolved = Arc::clone(&link.resolved);
        drop(link);
        let dialled = Dialer(&self.inner.shared).dial(&peer, &resolved, purpose).await?;
        Ok(dialled.connection)
    }

    /// Sends a request and waits for the answer, over a connection that is always kept open. If
    /// there is none at the moment, waits for it, unless the process of the peer is known to be
    /// dead.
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
        if request.len() > Caller::MAX {
            return Err(CallError::TooLong { node: to, len: request.len(), max: Caller::MAX });
        }
        let link = self.link(to).ok_or(CallError::UnknownPeer(to))?;
        let mut state = link.state.clone();
        drop(link);
        let deadline = Instant::now() + timeout;
        loop {
            let usable = state.wait_for(|s| matches!(s, State::Up(..) | State::Refused));
            let caller = match timeout_at(deadline, usable).await {
                Ok(Ok(state)) => match &*state {
                    State::Up(caller, _) => Arc::clone(caller),
                    _ => return Err(CallError::Refused { node: to }),
                },
                // The peer was removed during the wait.
                Ok(Err(_)) => return Err(CallError::UnknownPeer(to)),
                Err(_) => return Err(CallError::NotConnected { node: to, waited: timeout }),
            };
            let outcome = caller.call(method, request.clone(), deadline, timeout).await;
            if let Some(outcome) = outcome {
                return outcome;
            }
            // The connection broke before the call was sent, and the link's task is about to notice.
            match timeout_at(deadline, state.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(CallError::UnknownPeer(to)),
                Err(_) => return Err(CallError::NotConnected { node: to, waited: timeout }),
            }
        }
    }

    /// Changes of the connections to the peers from now on. A receiver that misses some can ask
    /// [`Mesh::peer_state`].
    pub fn peer_events(&self) -> broadcast::Receiver<PeerEvent> {
        self.inner.events.subscribe()
    }

    /// The state of the connection to a peer; `None`: it is not a member, or the first attempt to
    /// connect has not ended yet.
    pub fn peer_state(&self, node: NodeId) -> Option<PeerEventKind> {
        self.link(node)?.state.borrow().kind()
    }

    /// Whether a quorum of these voters can be reached, including this node.
    #[must_use]
    pub fn reaches_majority(&self, of: &BTreeSet<NodeId>) -> bool {
        QuorumSet::of(of.iter().copied()).is_met(|node| self.is_up(node))
    }

    /// Whether the node is this one, or is connected to it.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.me().id || self.peer_state(node) == Some(PeerEventKind::Up)
    }

    /// The caller must not hold the link while it waits: when a peer is removed, its connection must be closed.
    fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.inner.links.lock().get(&node).map(Arc::clone)
    }
}
