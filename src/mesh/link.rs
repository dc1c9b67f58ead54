//! Keeps one connection for remote procedure calls open to each other member, and reports whether that member is up.
//!
//! The mesh has one [`Link`] for each peer. Its background task, the [`Reconnector`], connects, runs the connection
//! until it breaks, and tries again with a back-off. Callers watch the link's [`LinkState`], and each change is also
//! broadcast as a [`PeerEvent`], by which Raft learns quickly of a dead leader.
//!
//! When a process dies, its connections break, and its port is closed, so that the next attempt to connect is refused.
//! Both together prove that the process is dead. A broken connection alone does not.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::calls::caller::{self, Caller};
use super::connection::handshake::{Dialer, Dialled};
use super::connection::socket::PeerAddressCache;
use super::shared::Shared;
use super::{MeshError, Outdated, Peer, Purpose, Rejection};
use litefs_py_base::{Backoff, ClusterVersion, NodeId, panics};

/// The shortest and the longest delay between attempts to connect.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// After a connection that lasted at least this long, the next attempt follows at once.
const HEALTHY_AGE: Duration = Duration::from_secs(1);

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEventKind {
    /// Connected; both sides know each other.
    Up,
    /// The connection broke, or cannot be established. The peer may still be alive.
    Broken,
    /// No process listens at the address of the peer, so its process is dead. A firewall that sends a reset looks the
    /// same. So this is a good reason to start a Raft election, but safety must not depend on it.
    Refused,
}

/// The event that the connection to a peer has changed its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerEvent {
    pub node: NodeId,
    pub kind: PeerEventKind,
}

/// The state of a link in detail, with the handle for making calls while it is up.
#[derive(Debug, Clone)]
pub enum LinkState {
    /// The first attempt has not ended yet.
    New,
    /// The connection is open. The second field is the newest cluster version that the peer's program knows.
    Up(Arc<Caller>, ClusterVersion),
    /// The connection broke, or the last attempt failed for a reason that has no variant of its own.
    Broken,
    /// The peer answers, but does not accept this node as a member.
    Rejected(Rejection),
    /// The peer answers, but its program is too old for this cluster.
    Outdated(Outdated),
    /// No process listens at the peer's address.
    Refused,
}

impl LinkState {
    /// The state as events report it. `None` before the first attempt has ended.
    pub fn kind(&self) -> Option<PeerEventKind> {
        match self {
            LinkState::New => None,
            LinkState::Up(..) => Some(PeerEventKind::Up),
            LinkState::Broken | LinkState::Rejected(_) | LinkState::Outdated(_) => {
                Some(PeerEventKind::Broken)
            }
            LinkState::Refused => Some(PeerEventKind::Refused),
        }
    }
}

/// The connection to one peer. Its task ends when this is dropped.
#[derive(Debug)]
pub struct Link {
    pub peer: Peer,
    /// The cache of the peer's addresses, which other connections to it share.
    pub resolved: Arc<PeerAddressCache>,
    pub state: watch::Receiver<LinkState>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    /// Starts to connect to `peer`, in a task on `runtime`.
    pub fn new(
        shared: &Arc<Shared>,
        peer: Peer,
        events: broadcast::Sender<PeerEvent>,
        runtime: &tokio::runtime::Handle,
    ) -> Link {
        let (state, receiver) = watch::channel(LinkState::New);
        let resolved = Arc::new(PeerAddressCache::default());
        let reconnector = Reconnector {
            shared: Arc::clone(shared),
            peer: peer.clone(),
            resolved: Arc::clone(&resolved),
            state,
            events,
        };
        // `watch_task` reports a panic of the task, which would otherwise go unnoticed.
        let task = runtime.spawn(panics::watch_task(reconnector.run())).abort_handle();
        Link { peer, resolved, state: receiver, task }
    }
}

/// Records in [`Shared::answering`] which process answers at a peer's address, until it is dropped. The listener
/// refuses any other process that claims to be that peer, because that is a clone of its machine.
struct AnsweringProcess<'a> {
    shared: &'a Shared,
    peer: NodeId,
}

impl<'a> AnsweringProcess<'a> {
    fn record(shared: &'a Shared, peer: NodeId, process: u64) -> Self {
        // `_ =` discards the map's previous value.
        shared.process_at_address.send_modify(|all| _ = all.insert(peer, process));
        Self { shared, peer }
    }
}

impl Drop for AnsweringProcess<'_> {
    fn drop(&mut self) {
        self.shared.process_at_address.send_modify(|all| _ = all.remove(&self.peer));
    }
}

/// The background task of a [`Link`].
struct Reconnector {
    shared: Arc<Shared>,
    peer: Peer,
    resolved: Arc<PeerAddressCache>,
    state: watch::Sender<LinkState>,
    events: broadcast::Sender<PeerEvent>,
}

impl Reconnector {
    /// Connects, keeps the connection until it breaks, and tries again, for as long as the link exists.
    async fn run(self) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            // `arrivals` announces each peer that connects to this node. Subscribe before the attempt, so that a peer
            // that starts during the attempt is not missed.
            let mut arrivals = self.shared.arrivals.subscribe();
            match Dialer(&self.shared).dial(&self.peer, &self.resolved, Purpose::Rpc).await {
                Ok(Dialled { connection, process }) => {
                    let answering =
                        AnsweringProcess::record(&self.shared, self.peer.id, process.number);
                    let began = Instant::now();
                    let (caller, driver) = caller::start(self.peer.id, connection);
                    self.set_state(LinkState::Up(caller, process.newest_cluster_version));
                    // The connection is in use until it breaks, or the cluster's version is raised beyond the peer's
                    // release.
                    let reason = tokio::select! {
                        reason = driver.run() => reason,
                        () = self.shared.until_outdated(process) => "its release is refused".into(),
                    };
                    drop(answering);
                    tracing::debug!(node = %self.peer.id, reason, "the connection to a node broke");
                    self.set_state(LinkState::Broken);
                    if began.elapsed() >= HEALTHY_AGE {
                        backoff.reset();
                        continue;
                    }
                }
                Err(MeshError::Refused { .. }) => {
                    self.set_state(LinkState::Refused);
                }
                Err(error) => {
                    let state = match &error {
                        MeshError::Rejected { reason, .. } => LinkState::Rejected(*reason),
                        MeshError::Outdated { why, .. } => LinkState::Outdated(*why),
                        _ => LinkState::Broken,
                    };
                    if matches!(state, LinkState::Rejected(Rejection::Removed)) {
                        // This node was removed from the cluster. Whoever watches `removed_by` stops the node.
                        self.shared.removed_by.send_replace(Some(self.peer.id));
                    }
                    let has_changed = self.set_state(state);
                    if has_changed {
                        tracing::warn!(%error, "cannot connect to a node");
                    } else {
                        tracing::debug!(%error, "still cannot connect to a node");
                    }
                }
            }

            // The attempt has failed, or its connection was short-lived. Retry at once if the peer has moved.
            if self.try_other_address().await {
                continue;
            }
            // The delay is shortened at random, so that the nodes do not all connect at the same time.
            let delay = backoff.next_delay().mul_f64(rand::random_range(0.5..=1.0));
            tokio::select! {
                () = sleep(delay) => {}
                // The peer has connected to this node, so it is running, although it may not listen yet.
                () = wait_for_arrival(&mut arrivals, self.peer.id) => backoff.reset(),
            }
        }
    }

    /// Looks for the peer at the address that it has announced or that the configuration has, if that differs from the
    /// one in the Raft log. Returns whether it was newly found there, and then uses that address. This is needed because
    /// when all nodes have moved, there is no quorum that could write the new addresses to the log.
    async fn try_other_address(&self) -> bool {
        let elsewhere = self.shared.fallback_addresses.borrow().get(&self.peer.id).cloned();
        let Some(address) = elsewhere.filter(|address| *address != self.peer.address) else {
            return false;
        };
        let there = Peer { address, ..self.peer.clone() };
        let answer = Dialer(&self.shared).probe(&there).await;
        let is_there = answer.is_ok_and(|answer| answer.verdict.is_ok());
        is_there && self.resolved.switch_to(&there.address)
    }

    /// Sets the state, and sends an event if its kind has changed. Returns whether it has.
    fn set_state(&self, new: LinkState) -> bool {
        let kind = new.kind();
        let has_changed = self.state.borrow().kind() != kind;
        // The state stays locked until its event is sent, so whoever sees it and then subscribes gets only later events.
        self.state.send_modify(|state| {
            *state = new;
            if has_changed && let Some(kind) = kind {
                // Fails if nobody listens for events.
                let _ = self.events.send(PeerEvent { node: self.peer.id, kind });
            }
        });
        has_changed
    }
}

/// Waits until that peer has connected to this node.
async fn wait_for_arrival(arrivals: &mut broadcast::Receiver<NodeId>, peer: NodeId) {
    loop {
        match arrivals.recv().await {
            Ok(node) if node != peer => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            // Either the peer has arrived, or the channel has lagged, and the peer may be among the missed arrivals.
            _ => return,
        }
    }
}
