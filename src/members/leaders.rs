//! Follows who leads the Raft group, and finds out why the leader changed: for the node's log, for the [`History`] that
//! operators see, and for other nodes that ask. It also starts planned handovers, so that it can announce their cause.
//!
//! The new leader knows the cause best, because it saw the old leader disappear or was told of the handover. The other
//! nodes ask it, and use their own observations until it answers.
//!
//! This decides nothing. A mistake here gives a wrong explanation, never a wrong leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::endpoints::{HandOverCall, Handover, HistoryCall, LeaderReport};
use super::history::History;
use super::roster::Roster;
use litefs_py_base::NodeId;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_mesh::{Call, Mesh, PeerEventKind};
use litefs_py_raft::{RaftError, RaftNode};
use litefs_py_supervision::Tasks;

/// How long another node may take to answer: only log messages and the history wait for it.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// How many times a new leader is asked why it leads, and the delay between the attempts.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long an announced handover may take. An older announcement explains no change of the leader.
const HANDOVER_VALID: Duration = Duration::from_secs(30);

/// Watches the leadership and the connections to the other nodes, and records each change of the leader with its cause.
pub struct LeaderTracker {
    own_id: NodeId,
    roster: Arc<Roster>,
    /// How long a leader is silent before another node asks for votes.
    election_timeout: Duration,
    /// Whether the node started with an empty log.
    new_log: bool,
    /// The term that the node knew when it started. The leader of that term may have been gone for a long time.
    term_at_start: u64,
    /// The last term whose leader has told this process that it leads.
    confirmed_term: AtomicU64,
    raft: Arc<RaftNode>,
    mesh: Mesh,
    pub history: Arc<History>,
    /// The last handover that a leader has announced.
    handover: Mutex<Option<Announcement>>,
    /// The number of leaders that this process has seen.
    changes: AtomicU64,
    tasks: Tasks,
}

/// A leader's announcement that it hands over, and when that was made or has arrived.
struct Announcement {
    from: NodeId,
    handover: Handover,
    at: Instant,
}

/// A lost connection to another node.
#[derive(Clone, Copy)]
struct Disconnection {
    since: Instant,
    /// Whether the node's process is known to be dead, because its machine refuses connections.
    is_dead: bool,
}

/// What this node has seen of the present leader and of the connections.
#[derive(Default)]
struct Observed {
    /// The leader and its term.
    leader: Option<(NodeId, u64)>,
    disconnected: HashMap<NodeId, Disconnection>,
    no_leader_since: Option<Instant>,
}

impl LeaderTracker {
    pub fn new(
        own_id: NodeId,
        roster: Arc<Roster>,
        election_timeout: Duration,
        history: History,
        raft: Arc<RaftNode>,
        mesh: Mesh,
        tasks: Tasks,
    ) -> Arc<Self> {
        // A new log has at most the entry of the members, and that of the first leader.
        let status = raft.status();
        let new_log = status.last_log.is_none_or(|index| index <= 1);
        Arc::new(Self {
            own_id,
            roster,
            election_timeout,
            new_log,
            term_at_start: status.term,
            confirmed_term: AtomicU64::new(0),
            raft,
            mesh,
            history: Arc::new(history),
            handover: Mutex::default(),
            changes: AtomicU64::new(0),
            tasks,
        })
    }

    /// How many leaders this process has seen.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    fn name(&self, id: NodeId) -> String {
        self.roster.now().name_of(id)
    }

    /// On the leader: hands the leadership over to the given node, or to the voter whose log is furthest, and returns
    /// the new leader. The others are told the cause and who has `asked` beforehand, and it does not matter if that
    /// does not arrive.
    ///
    /// # Errors
    /// The handover failed, and this node still leads.
    pub async fn hand_over(
        &self,
        to: Option<NodeId>,
        cause: Cause,
        asked: Option<String>,
    ) -> Result<NodeId, RaftError> {
        let status = self.raft.status();
        let furthest = || {
            let voters = status.peers.iter().filter(|(id, _)| status.voters.contains(id));
            voters.max_by_key(|(_, progress)| progress.matched).map(|(id, _)| *id)
        };
        let to = to.or_else(furthest).ok_or(RaftError::NoLeader)?;
        let handover = Handover { term: status.term, cause, asked };
        self.handover_announced(self.own_id, handover.clone());
        for other in status.voters.into_iter().filter(|id| *id != self.own_id && *id != to) {
            let mesh = self.mesh.clone();
            let handover = handover.clone();
            self.tasks.spawn(async move {
                HandOverCall::call(&mesh, other, &handover, CALL_TIMEOUT).await
            });
        }
        if let Err(error) = HandOverCall::call(&self.mesh, to, &handover, CALL_TIMEOUT).await {
            tracing::debug!(%error, "cannot tell the next leader why it leads");
        }
        self.raft.transfer_leadership(to).await?;
        // The leadership follows Raft's metrics a moment later, and may still name this node.
        let mut leadership = self.raft.leadership();
        let followed =
            leadership.wait_for(|now| to == self.own_id || now.leader != Some(self.own_id));
        let _ = tokio::time::timeout(CALL_TIMEOUT, followed).await;
        Ok(leadership.borrow().leader.unwrap_or(to))
    }

    /// Notes that the leader `from` is about to hand over.
    pub(super) fn handover_announced(&self, from: NodeId, handover: Handover) {
        *self.handover.lock() = Some(Announcement { from, handover, at: Instant::now() });
    }

    /// The answer to another node that asks who led, and when.
    pub(super) fn report(&self) -> LeaderReport {
        let leadership = *self.raft.leadership().borrow();
        let leading = leadership.is_leader.then_some(leadership.term);
        LeaderReport { leading, changes: self.history.changes() }
    }

    /// Watches for changes of the leader and of the connections, until the node stops.
    pub async fn follow(self: Arc<Self>) {
        let mut leadership = self.raft.leadership();
        let mut events = self.mesh.peer_events();
        for node in self.roster.others(self.own_id) {
            if self.mesh.peer_state(node) == Some(PeerEventKind::Up) {
                self.tasks.spawn(Arc::clone(&self).catch_up(node));
            }
        }
        let mut observed =
            Observed { no_leader_since: Some(Instant::now()), ..Observed::default() };
        loop {
            // A lost connection has to be noted before the election that it led to.
            while let Ok(event) = events.try_recv() {
                self.connection_changed(event.node, event.kind, &mut observed);
            }
            let now = *leadership.borrow_and_update();
            match now.leader {
                Some(leader) if observed.leader != Some((leader, now.term)) => {
                    self.leader_changed(leader, now.term, &observed).await;
                    observed.leader = Some((leader, now.term));
                    observed.no_leader_since = None;
                }
                None => _ = observed.no_leader_since.get_or_insert_with(Instant::now),
                Some(_) => {}
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                event = events.recv() => match event {
                    Ok(event) => self.connection_changed(event.node, event.kind, &mut observed),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Logs and remembers a change of the connection to another node.
    fn connection_changed(
        self: &Arc<Self>,
        node: NodeId,
        kind: PeerEventKind,
        observed: &mut Observed,
    ) {
        let led = observed.leader.is_some_and(|(leader, _)| leader == node);
        let name = self.name(node);
        let name = if led { format!("{name}, the leader,") } else { name };
        match kind {
            PeerEventKind::Up => {
                self.tasks.spawn(Arc::clone(self).catch_up(node));
                if let Some(Disconnection { since, .. }) = observed.disconnected.remove(&node) {
                    let seconds = since.elapsed().as_secs_f64();
                    tracing::info!("connected to {name} again, after {seconds:.1} s");
                }
            }
            PeerEventKind::Broken => {
                tracing::info!("the connection to {name} broke");
                let broken = || Disconnection { since: Instant::now(), is_dead: false };
                observed.disconnected.entry(node).or_insert_with(broken);
            }
            // A node that was not started yet refuses connections, too: that is not worth a message.
            PeerEventKind::Refused => {
                if let Some(Disconnection { is_dead, .. }) = observed.disconnected.get_mut(&node) {
                    tracing::warn!("{name} is lost: its process has ended");
                    *is_dead = true;
                } else if led {
                    let died = Disconnection { since: Instant::now(), is_dead: true };
                    observed.disconnected.insert(node, died);
                }
            }
        }
    }

    /// Records and logs a new leader. `observed` still describes the time before it.
    async fn leader_changed(self: &Arc<Self>, leader: NodeId, term: u64, observed: &Observed) {
        self.changes.fetch_add(1, Ordering::Relaxed);
        let known = self.history.last_change().filter(|last| last.term >= term);
        match known {
            // The leader's own report is in the history: it led before this process started, or the report came first.
            Some(known) if known.is_first_hand() => {
                if observed.leader.is_none() {
                    tracing::info!(term, "{} leads", self.name(leader));
                } else {
                    log(&known);
                }
                return;
            }
            Some(known) if leader != self.own_id => {
                self.tasks.spawn(Arc::clone(self).ask_why(leader, term, known));
                return;
            }
            _ => {}
        }
        let change = self.explain(leader, term, observed);
        if self.history.merge_changes([change.clone()]) {
            self.history.save().await;
        }
        if leader == self.own_id {
            log(&change);
        } else {
            self.tasks.spawn(Arc::clone(self).ask_why(leader, term, change));
        }
    }

    /// Works out why the leader changed and how long there was none, from what this node has observed.
    fn explain(&self, leader: NodeId, term: u64, observed: &Observed) -> LeaderChange {
        let handover = self.handover.lock().take().filter(|Announcement { from, handover, at }| {
            observed.leader == Some((*from, handover.term)) && at.elapsed() < HANDOVER_VALID
        });
        // A leader that this process knows only from its stored vote does not count as the predecessor.
        let is_confirmed = |term: u64| {
            term > self.term_at_start || term == self.confirmed_term.load(Ordering::Relaxed)
        };
        let predecessor = observed.leader.filter(|(_, term)| is_confirmed(*term));
        let gone = predecessor.and_then(|(id, _)| observed.disconnected.get(&id).copied());
        let asked = handover.as_ref().and_then(|announced| announced.handover.asked.clone());
        let cause = match (handover, predecessor, gone) {
            (Some(announced), ..) => announced.handover.cause,
            // A leader that did not hand over is replaced only once it has lost its majority.
            (None, Some((before, _)), _) if before == self.own_id => Cause::NoQuorum,
            (None, Some(_), Some(Disconnection { is_dead: true, .. })) => Cause::Died,
            (None, Some(_), _) => Cause::Silent,
            (None, None, _) if leader != self.own_id => Cause::Unseen,
            (None, None, _) if self.new_log && self.history.last_change().is_none() => Cause::First,
            (None, None, _) => Cause::NoQuorum,
        };
        let known = self.history.last_change().map(|last| last.leader);
        let before = predecessor.map(|(id, _)| self.name(id)).or(known);
        // The others notice a silent leader only after an election timeout.
        let silence = if cause == Cause::Silent { self.election_timeout } else { Duration::ZERO };
        let since = match (gone, observed.no_leader_since) {
            (Some(gone), _) => Some(gone.since.elapsed()),
            (None, Some(at)) => Some(at.elapsed() + silence),
            (None, None) if cause == Cause::Silent => Some(silence),
            (None, None) => None,
        };
        // A process that has seen no leader does not know how long there had been none before its start.
        let is_measured = predecessor.is_some() && !matches!(cause, Cause::First | Cause::Unseen);
        let since = if is_measured { since } else { None };
        LeaderChange {
            term,
            leader: self.name(leader),
            since_ms: signed_unix_ms(),
            before,
            cause,
            asked,
            without_leader_ms: since
                .map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
            told_by: self.name(self.own_id),
        }
    }

    /// Asks the leader why it leads, and logs the answer. Without an answer it logs `change`, this node's own
    /// explanation.
    async fn ask_why(self: Arc<Self>, leader: NodeId, term: u64, mut change: LeaderChange) {
        for _ in 0..ATTEMPTS_MAX {
            if self.raft.leadership().borrow().leader != Some(leader) {
                break;
            }
            // It may not know the answer yet.
            let reported = self.fetch_history(leader).await;
            if let Some(first_hand) = reported.into_iter().find(|change| change.term == term) {
                change = first_hand;
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        log(&change);
    }

    /// Merges the history of a node that is reachable again.
    async fn catch_up(self: Arc<Self>, node: NodeId) {
        self.fetch_history(node).await;
    }

    /// Fetches the changes that another node knows of, merges them into the history, and returns them. There are none
    /// if the node does not answer.
    async fn fetch_history(&self, node: NodeId) -> Vec<LeaderChange> {
        let report = HistoryCall::call(&self.mesh, node, &(), CALL_TIMEOUT).await;
        let LeaderReport { leading, changes } = report.unwrap_or_default();
        if let Some(term) = leading {
            self.confirmed_term.store(term, Ordering::Relaxed);
        }
        if self.history.merge_changes(changes.clone()) {
            self.history.save().await;
        }
        changes
    }
}

fn log(change: &LeaderChange) {
    tracing::info!(term = change.term, "{}", change.describe());
}
