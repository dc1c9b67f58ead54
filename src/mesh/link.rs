//! Keeps one `rpc` connection to a peer open, and reports its state.
//!
//! When a process dies, its connections break, and its port is closed, so that the next attempt to
//! connect is refused. Both together prove that the process is dead. A broken connection alone does
//! not.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::calls::caller::{self, Caller};
use super::connection::handshake::{Dialer, Dialled};
use super::connection::socket::Resolved;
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
    /// No process listens at the address of the peer, so its process is dead. A firewall that sends
    /// a reset looks the same. So this is a good reason to campaign, but safety must not depend on
    /// it.
    Refused,
}

/// Sent when the state of a connection changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerEvent {
    pub node: NodeId,
    pub kind: PeerEventKind,
}

/// The connection, for callers.
#[derive(Debug, Clone)]
pub enum State {
    /// The first attempt has not ended yet.
    New,
    /// With the newest version that the peer knows.
    Up(Arc<Caller>, ClusterVersion),
    Broken,
    /// The peer answers, but does not accept this node as a member.
    Rejected(Rejection),
    /// The peer answers, but this node does not accept its release.
    Outdated(Outdated),
    Refused,
}

impl State {
    pub fn kind(&self) -> Option<PeerEventKind> {
        match self {
            State::New => None,
            State::Up(..) => Some(PeerEventKind::Up),
            State::Broken | State::Rejected(_) | State::Outdated(_) => Some(PeerEventKind::Broken),
            State::Refused => Some(PeerEventKind::Refused),
        }
    }
}

/// The connection to one peer. Its task ends when this is dropped.
#[derive(Debug)]
pub struct Link {
    pub peer: Peer,
    pub resolved: Arc<Resolved>,
    pub state: watch::Receiver<State>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    pub fn new(
        shared: &Arc<Shared>,
        peer: Peer,
        events: broadcast::Sender<PeerEvent>,
        runtime: &tokio::runtime::Handle,
    ) -> Link {
        let (state, receiver) = watch::channel(State::New);
        let resolved = Arc::new(Resolved::default());
        let reconnector = Reconnector {
            shared: Arc::clone(shared),
            peer: peer.clone(),
            resolved: Arc::clone(&resolved),
            state,
            events,
        };
        let task = runtime.spawn(panics::watch_task(reconnector.run())).abort_handle();
        Link { peer, resolved, state: receiver, task }
    }
}

/// Keeps the process that answers for a peer in [`Shared::answering`], until it is dropped.
struct Answerer<'a> {
    shared: &'a Shared,
    peer: NodeId,
}

impl<'a> Answerer<'a> {
    fn note(shared: &'a Shared, peer: NodeId, process: u64) -> Self {
        shared.answering.send_modify(|all| _ = all.insert(peer, process));
        Self { shared, peer }
    }
}

impl Drop for Answerer<'_> {
    fn drop(&mut self) {
        self.shared.answering.send_modify(|all| _ = all.remove(&self.peer));
    }
}

struct Reconnector {
    shared: Arc<Shared>,
    peer: Peer,
    resolved: Arc<Resolved>,
    state: watch::Sender<State>,
    events: broadcast::Sender<PeerEvent>,
}

impl Reconnector {
    async fn run(self) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            // Subscribe before the attempt, because the peer may start while it fails.
            let mut arrivals = self.shared.arrivals.subscribe();
            match Dialer(&self.shared).dial(&self.peer, &self.resolved, Purpose::Rpc).await {
                Ok(Dialled { connection, process }) => {
                    let answering = Answerer::note(&self.shared, self.peer.id, process.number);
                    let began = Instant::now();
                    let (caller, driver) = caller::start(self.peer.id, connection);
                    self.change(State::Up(caller, process.newest));
                    let reason = tokio::select! {
                        reason = driver.run() => reason,
                        () = self.shared.until_outdated(process) => "its release is refused".into(),
                    };
                    drop(answering);
                    tracing::debug!(node = %self.peer.id, reason, "the connection to a node broke");
                    self.change(State::Broken);
                    if began.elapsed() >= HEALTHY_AGE {
                        backoff.reset();
                        continue;
                    }
                }
                Err(MeshError::Refused { .. }) => {
                    self.change(State::Refused);
                }
                Err(error) => {
                    let state = match &error {
                        MeshError::Rejected { reason, .. } => State::Rejected(*reason),
                        MeshError::Outdated { why, .. } => State::Outdated(*why),
                        _ => State::Broken,
                    };
                    if matches!(state, State::Rejected(Rejection::Removed)) {
                        self.shared.removed_by.send_replace(Some(self.peer.id));
                    }
                    if self.change(state) {
                        tracing::warn!(%error, "cannot connect to a node");
                    } else {
                        tracing::debug!(%error, "still cannot connect to a node");
                    }
                }
            }
            if self.is_at_other_address().await {
                continue;
            }
            // The delay is shortened at random, so that the nodes do not all connect at the same time.
            let delay = backoff.next_delay().mul_f64(rand::random_range(0.5..=1.0));
            tokio::select! {
                () = sleep(delay) => {}
                // The peer is running, but may not listen yet.
                () = arrival(&mut arrivals, self.peer.id) => backoff.reset(),
            }
        }
    }

    /// Looks for the peer at the address that it announced or that the configuration has. If all
    /// nodes have moved, there is no quorum that could write the new addresses to the log.
    async fn is_at_other_address(&self) -> bool {
        let elsewhere = self.shared.first_contacts.borrow().get(&self.peer.id).cloned();
        let Some(address) = elsewhere.filter(|address| *address != self.peer.address) else {
            return false;
        };
        let there = Peer { address, ..self.peer.clone() };
        let answer = Dialer(&self.shared).probe(&there).await;
        let is_there = answer.is_ok_and(|answer| answer.verdict.is_ok());
        if is_there {
            self.resolved.found(&there.address);
        }
        is_there
    }

    /// Returns whether the reported state has changed.
    fn change(&self, new: State) -> bool {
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

/// Returns when that peer has connected to this node.
async fn arrival(arrivals: &mut broadcast::Receiver<NodeId>, peer: NodeId) {
    loop {
        match arrivals.recv().await {
            Ok(node) if node != peer => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            // Some arrivals were missed, and the peer may be among them.
            _ => return,
        }
    }
}
