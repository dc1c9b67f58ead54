//! Follows who leads the Raft group, and finds out why the leader changed: for the node's log, for the [`History`] that
//! operators see, and for other nodes that ask. It also starts planned handovers, so that it can announce their cause.
//!
//! 1. [`LeaderTracker::follow`] watches Raft's leader, and the connections to the other nodes (the *mesh*).
//! 2. When a new leader appears, `infer_change` works out the cause from what this node has seen: a handover was
//!    announced, the old leader's process has died, it has fallen silent, and so on.
//! 3. The new leader knows the cause best, so its own report is the *first-hand* one. The other nodes fetch that report
//!    (`ask_why`), and it replaces theirs in the history.
//!
//! This decides nothing. A mistake here gives a wrong explanation, never a wrong leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::endpoints::{AnnounceHandoverCall, Handover, HistoryCall, LeaderReport};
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
    /// This node's list of the members, for their names.
    roster: Arc<Roster>,
    /// How long a leader is silent before another node asks for votes.
    election_timeout: Duration,
    /// Whether the node started with an empty log.
    started_with_empty_log: bool,
    /// The term that the node knew when it started. See [`Self::confirmed_predecessor`].
    term_at_start: u64,
    /// The last term in which a node has answered this process that it leads.
    confirmed_term: AtomicU64,
    raft: Arc<RaftNode>,
    mesh: Mesh,
    pub history: Arc<History>,
    /// The last handover that a leader has announced.
    handover: Mutex<Option<Announcement>>,
    /// The number of leaders that this process has seen.
    leaders_seen: AtomicU64,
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
        // An empty log may already have the two entries that founding writes: the members, and the first leader's.
        let status = raft.status();
        let started_with_empty_log = status.last_log.is_none_or(|index| index <= 1);
        Arc::new(Self {
            own_id,
            roster,
            election_timeout,
            started_with_empty_log,
            term_at_start: status.term,
            confirmed_term: AtomicU64::new(0),
            raft,
            mesh,
            history: Arc::new(history),
            handover: Mutex::default(),
            leaders_seen: AtomicU64::new(0),
            tasks,
        })
    }

    /// How many leaders this process has seen.
    pub fn leaders_seen(&self) -> u64 {
        self.leaders_seen.load(Ordering::Relaxed)
    }

    fn name(&self, id: NodeId) -> String {
        self.roster.current().name_of(id)
    }

    /// On the leader: hands the leadership over to the given node, or to the voter whose log is furthest, and returns
    /// the new leader. It first tells the other voters the `cause` and `requested_by`. That is only for the history,
    /// so the handover goes on if the message does not arrive.
    ///
    /// # Errors
    /// The handover failed, and this node still leads.
    pub async fn hand_over(
        &self,
        to: Option<NodeId>,
        cause: Cause,
        requested_by: Option<String>,
    ) -> Result<NodeId, RaftError> {
        let status = self.raft.status();
        let furthest = || {
            let voters = status.peers.iter().filter(|(id, _)| status.voters.contains(id));
            voters.max_by_key(|(_, progress)| progress.matched).map(|(id, _)| *id)
        };
        let to = to.or_else(furthest).ok_or(RaftError::NoLeader)?;

        // Announce the handover. Only the call to the next leader is awaited, because its report is the one that
        // counts.
        let handover = Handover { term: status.term, cause, asked: requested_by };
        self.handover_announced(self.own_id, handover.clone());
        for other in status.voters.into_iter().filter(|id| *id != self.own_id && *id != to) {
            let mesh = self.mesh.clone();
            let handover = handover.clone();
            self.tasks.spawn(async move {
                AnnounceHandoverCall::call(&mesh, other, &handover, CALL_TIMEOUT).await
            });
        }
        if let Err(error) =
            AnnounceHandoverCall::call(&self.mesh, to, &handover, CALL_TIMEOUT).await
        {
            tracing::debug!(%error, "cannot tell the next leader why it leads");
        }

        self.raft.transfer_leadership(to).await?;
        // The `leadership` channel is updated a moment after the transfer, so wait until it stops naming this node.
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
        // Fetch the histories of the nodes that are connected already. The others are asked when they connect.
        for node in self.roster.others(self.own_id) {
            if self.mesh.peer_state(node) == Some(PeerEventKind::Up) {
                self.tasks.spawn(Arc::clone(&self).merge_history_of(node));
            }
        }
        let mut observed =
            Observed { no_leader_since: Some(Instant::now()), ..Observed::default() };
        loop {
            // Take in all waiting events of the connections first. If the old leader has died, that has to be known
            // before the new leader is explained.
            while let Ok(event) = events.try_recv() {
                self.connection_changed(event.node, event.kind, &mut observed);
            }
            let latest = *leadership.borrow_and_update();
            match latest.leader {
                Some(leader) if observed.leader != Some((leader, latest.term)) => {
                    self.leader_changed(leader, latest.term, &observed).await;
                    observed.leader = Some((leader, latest.term));
                    observed.no_leader_since = None;
                }
                None => {
                    observed.no_leader_since.get_or_insert_with(Instant::now);
                }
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
        let is_leader = observed.leader.is_some_and(|(leader, _)| leader == node);
        let name = self.name(node);
        let name = if is_leader { format!("{name}, the leader,") } else { name };
        match kind {
            PeerEventKind::Up => {
                self.tasks.spawn(Arc::clone(self).merge_history_of(node));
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
            // The node's port is closed. That is logged only if a connection broke before, because a node that was not
            // started yet refuses connections too.
            PeerEventKind::Refused => {
                if let Some(Disconnection { is_dead, .. }) = observed.disconnected.get_mut(&node) {
                    tracing::warn!("{name} is lost: its process has ended");
                    *is_dead = true;
                } else if is_leader {
                    let died = Disconnection { since: Instant::now(), is_dead: true };
                    observed.disconnected.insert(node, died);
                }
            }
        }
    }

    /// Records and logs a new leader. `observed` still describes the time before it.
    async fn leader_changed(self: &Arc<Self>, leader: NodeId, term: u64, observed: &Observed) {
        self.leaders_seen.fetch_add(1, Ordering::Relaxed);
        // The history may have this term already, from before this process started or from another node.
        let recorded_change = self.history.last_change().filter(|last| last.term >= term);
        match recorded_change {
            // It has the leader's own report, so there is nothing to find out. The first leader that this process sees
            // is logged without a cause, because that change may be long past.
            Some(recorded_change) if recorded_change.is_first_hand() => {
                if observed.leader.is_none() {
                    tracing::info!(term, "{} leads", self.name(leader));
                } else {
                    log(&recorded_change);
                }
                return;
            }
            // It has only a bystander's report, so the leader is asked for its own.
            Some(recorded_change) if leader != self.own_id => {
                self.tasks.spawn(Arc::clone(self).ask_why(leader, term, recorded_change));
                return;
            }
            _ => {}
        }
        // There is no report yet, or this node leads and owes the first-hand one.
        let change = self.infer_change(leader, term, observed);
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
    fn infer_change(&self, leader: NodeId, term: u64, observed: &Observed) -> LeaderChange {
        let handover = self.take_valid_handover(observed);
        let predecessor = self.confirmed_predecessor(observed);
        let disconnection = predecessor.and_then(|id| observed.disconnected.get(&id).copied());
        let cause = match (&handover, predecessor) {
            (Some(handover), _) => handover.cause,
            (None, Some(previous)) => self.why_leader_was_lost(previous, disconnection),
            (None, None) => self.cause_without_predecessor(leader),
        };
        let last_in_history = self.history.last_change().map(|last| last.leader);
        let previous_leader = predecessor.map(|id| self.name(id)).or(last_in_history);

        // A process that has seen no leader does not know how long there had been none before its start.
        let is_measured = predecessor.is_some() && !matches!(cause, Cause::First | Cause::Unseen);
        let without_leader = if is_measured {
            self.time_without_leader(cause, disconnection, observed)
        } else {
            None
        };
        LeaderChange {
            term,
            leader: self.name(leader),
            since_ms: signed_unix_ms(),
            before: previous_leader,
            cause,
            asked: handover.and_then(|handover| handover.asked),
            without_leader_ms: without_leader
                .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            told_by: self.name(self.own_id),
        }
    }

    /// Uses up the last announcement. It counts only if the previous leader has made it, in its term, and recently.
    fn take_valid_handover(&self, observed: &Observed) -> Option<Handover> {
        let Announcement { from, handover, at } = self.handover.lock().take()?;
        let is_valid =
            observed.leader == Some((from, handover.term)) && at.elapsed() < HANDOVER_VALID;
        is_valid.then_some(handover)
    }

    /// The previous leader, if it was elected since this process started, or has told this process that it leads.
    /// Otherwise it may be long gone, because after a restart Raft names the leader of its stored vote.
    fn confirmed_predecessor(&self, observed: &Observed) -> Option<NodeId> {
        let (leader, term) = observed.leader?;
        let is_confirmed =
            term > self.term_at_start || term == self.confirmed_term.load(Ordering::Relaxed);
        is_confirmed.then_some(leader)
    }

    /// The cause of a change, if the `previous` leader has not handed over.
    fn why_leader_was_lost(&self, previous: NodeId, disconnection: Option<Disconnection>) -> Cause {
        if previous == self.own_id {
            // This node has stepped down because its quorum was gone.
            Cause::NoQuorum
        } else if disconnection.is_some_and(|disconnection| disconnection.is_dead) {
            Cause::Died
        } else {
            Cause::Silent
        }
    }

    /// The cause of a change, if this process has no confirmed predecessor for `leader`. It is `Unseen` for a bystander,
    /// which cannot know, and `First` in a new cluster.
    fn cause_without_predecessor(&self, leader: NodeId) -> Cause {
        if leader != self.own_id {
            Cause::Unseen
        } else if self.started_with_empty_log && self.history.last_change().is_none() {
            Cause::First
        } else {
            // This node was elected after a restart, so the cluster had no working leader until then.
            Cause::NoQuorum
        }
    }

    /// Estimates the time since the connection to the old leader broke, or else since Raft lost its leader.
    fn time_without_leader(
        &self,
        cause: Cause,
        disconnection: Option<Disconnection>,
        observed: &Observed,
    ) -> Option<Duration> {
        if let Some(disconnection) = disconnection {
            return Some(disconnection.since.elapsed());
        }
        let since_noticed = observed.no_leader_since.map(|at| at.elapsed());
        if cause == Cause::Silent {
            // Raft notices a silent leader only after an election timeout.
            Some(since_noticed.unwrap_or_default() + self.election_timeout)
        } else {
            since_noticed
        }
    }

    /// Asks the leader why it leads, and logs the answer. Without an answer it logs `change`, this node's own
    /// explanation.
    async fn ask_why(self: Arc<Self>, leader: NodeId, term: u64, mut change: LeaderChange) {
        for _ in 0..ATTEMPTS_MAX {
            if self.raft.leadership().borrow().leader != Some(leader) {
                break;
            }
            // The leader may not have recorded this term yet, and is then asked again.
            let reported = self.fetch_history(leader).await;
            if let Some(answer) = reported.into_iter().find(|change| change.term == term) {
                change = answer;
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        log(&change);
    }

    /// Merges the history of a node that is reachable again.
    async fn merge_history_of(self: Arc<Self>, node: NodeId) {
        self.fetch_history(node).await;
    }

    /// Fetches the changes that another node knows of, merges them into the history, and returns them. There are none
    /// if the node does not answer. If the node says that it leads, that sets `confirmed_term`.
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
