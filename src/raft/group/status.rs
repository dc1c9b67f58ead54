//! The state of the Raft group as this node sees it, for the other crates, operators and health checks.
//!
//! It all comes from openraft's metrics, and is converted into types of our own. [`status`] takes a snapshot of them.
//! [`start`] runs two tasks that publish each change of the [`Leadership`] and of the members, and [`watch_end`]
//! notices if openraft stops by itself. The *witness*, which is the third voter of a two-node cluster and has no data,
//! is left out of a status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::RaftError;
use crate::membership::Membership;
use crate::state_machine::Raft;
use crate::types::{Member, Types, entry_id, nodes_of};
use litefs_py_base::{EntryId, NodeId, panics};

/// A node that lacks at most this many entries counts as caught up, because commits can afford to wait for it.
const LAG_MAX_ENTRIES: u64 = 256;

/// The role of a node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// The node replicates the log, but does not vote.
    Learner,
    Stopped,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// Whether this node leads and has applied an entry of its own term. Only then does it know everything that was
    /// committed before. If it granted a database's write lock sooner, that lock could have two holders.
    pub first_entry_applied: bool,
}

/// How far the log of another node agrees with the leader's, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub matched: Option<EntryId>,
    /// The number of entries that it lacks.
    pub lag: u64,
}

/// The state of this node and its group at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: NodeId,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The index of the last entry in this node's log.
    pub last_log: Option<u64>,
    pub committed: Option<EntryId>,
    pub applied: Option<EntryId>,
    /// The last entry that was dropped from the log.
    pub purged: Option<EntryId>,
    /// The size of the log's entries, in bytes.
    pub log_bytes: u64,
    /// The time since a quorum last answered this leader, or `None` if this node does not lead or no quorum has
    /// answered yet.
    pub quorum_age: Option<Duration>,
    /// The progress of the other nodes, which only the leader knows.
    pub peers: BTreeMap<NodeId, PeerProgress>,
    pub members: BTreeMap<NodeId, Member>,
    pub voters: Vec<NodeId>,
}

impl RaftStatus {
    /// Whether the log of another node lacks at most [`LAG_MAX_ENTRIES`] of this leader. A node that
    /// needs a snapshot first has not caught up, however few entries it lacks: a snapshot may have
    /// gigabytes, and if the node voted, commits would have to wait for it.
    pub fn has_caught_up(&self, id: NodeId) -> bool {
        let Some(peer) = self.peers.get(&id) else { return false };
        let purged = self.purged.map_or(0, |entry| entry.index);
        peer.lag <= LAG_MAX_ENTRIES && peer.matched.is_some_and(|matched| matched.index >= purged)
    }
}

/// Waits until the metrics fulfil a condition. Fails if openraft has stopped.
pub async fn until(
    raft: &Raft,
    mut holds: impl FnMut(&RaftMetrics<Types>) -> bool + Send,
) -> Result<(), RaftError> {
    let mut metrics = raft.metrics();
    loop {
        let (reached, running) = {
            let metrics = metrics.borrow_and_update();
            (holds(&metrics), metrics.running_state.clone())
        };
        if reached {
            return Ok(());
        }
        running.map_err(|error| RaftError::Stopped(error.to_string()))?;
        metrics.changed().await.map_err(|error| RaftError::Stopped(error.to_string()))?;
    }
}

/// Starts the tasks that follow the leader and the members. Returns their two channels, and the tasks.
pub fn spawn_publishers(
    raft: &Raft,
    applied: watch::Receiver<Option<EntryId>>,
) -> (watch::Receiver<Leadership>, watch::Receiver<Membership>, [JoinHandle<()>; 2]) {
    let (leadership_sender, leadership_receiver) = watch::channel(Leadership::default());
    let (members_sender, members_receiver) = watch::channel(Membership::default());
    let tasks = [
        tokio::spawn(panics::watch_task(publish_leadership(
            raft.clone(),
            applied,
            leadership_sender,
        ))),
        tokio::spawn(panics::watch_task(publish_membership(raft.clone(), members_sender))),
    ];
    (leadership_receiver, members_receiver, tasks)
}

/// Publishes each change of the leader.
async fn publish_leadership(
    raft: Raft,
    mut applied: watch::Receiver<Option<EntryId>>,
    leadership: watch::Sender<Leadership>,
) {
    let mut server = raft.server_metrics();
    loop {
        let mut now = {
            let server = server.borrow_and_update();
            let leader = server.current_leader;
            Leadership {
                term: server.vote.leader_id.term,
                leader: leader.map(NodeId),
                is_leader: leader == Some(server.id) && server.state == ServerState::Leader,
                first_entry_applied: false,
            }
        };
        let term = now.term;
        let is_of_this_term = |applied: &Option<EntryId>| applied.is_some_and(|id| id.term == term);
        now.first_entry_applied = now.is_leader && is_of_this_term(&applied.borrow());
        leadership.send_if_modified(|last| std::mem::replace(last, now) != now);
        // Applied entries matter only until the first one of this term.
        let changed = if now.is_leader && !now.first_entry_applied {
            tokio::select! {
                changed = server.changed() => changed.is_ok(),
                reached = applied.wait_for(is_of_this_term) => reached.is_ok(),
            }
        } else {
            server.changed().await.is_ok()
        };
        if !changed {
            return;
        }
    }
}

/// Publishes each change of the members.
async fn publish_membership(raft: Raft, members: watch::Sender<Membership>) {
    let mut server = raft.server_metrics();
    loop {
        let now = Membership::from_stored(&server.borrow_and_update().membership_config);
        members.send_if_modified(|last| {
            let changed = *last != now;
            *last = now;
            changed
        });
        if server.changed().await.is_err() {
            return;
        }
    }
}

/// Calls `on_fatal` if openraft stops by itself.
pub async fn watch_end(
    raft: Raft,
    stopping: Arc<AtomicBool>,
    on_fatal: Arc<dyn Fn(String) + Send + Sync>,
) {
    // The channel closes when openraft ends. These metrics change less often than the others, so they wake this task
    // less.
    let mut server = raft.server_metrics();
    while server.changed().await.is_ok() {}
    let why = match &raft.metrics().borrow_watched().running_state {
        Ok(()) => "Raft ended".into(),
        Err(error) => error.to_string(),
    };
    if !stopping.load(Ordering::SeqCst) {
        on_fatal(why);
    }
}

/// The value of [`RaftStatus::quorum_age`].
pub fn quorum_age(raft: &Raft) -> Option<Duration> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let voters = metrics.membership_config.membership().voter_ids();
    // A single voter is its own quorum, and openraft notes no answers.
    if metrics.state == ServerState::Leader && voters.eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

/// Builds the status from the present metrics.
pub fn status(raft: &Raft, log_bytes: u64) -> RaftStatus {
    let quorum_age = quorum_age(raft);
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index;
    let role = match (metrics.running_state.is_ok(), metrics.state) {
        (false, _) | (_, ServerState::Shutdown) => Role::Stopped,
        (_, ServerState::Leader) => Role::Leader,
        (_, ServerState::Candidate) => Role::Candidate,
        (_, ServerState::Follower) => Role::Follower,
        (_, ServerState::Learner) => Role::Learner,
    };
    let members = nodes_of(membership);
    let is_node = |id: &u64| members.contains_key(&NodeId(*id));
    let peers = metrics.replication.iter().flatten();
    let peers = peers.filter(|(id, _)| **id != metrics.id && is_node(id));
    let peers = peers.map(|(id, matched)| {
        let own_len = last.map_or(0, |last| last + 1);
        let lag = own_len.saturating_sub(matched.as_ref().map_or(0, |id| id.index + 1));
        (NodeId(*id), PeerProgress { matched: matched.as_ref().map(entry_id), lag })
    });
    RaftStatus {
        id: NodeId(metrics.id),
        role,
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_log: last,
        committed: metrics.local_committed.as_ref().map(entry_id),
        applied: metrics.last_applied.as_ref().map(entry_id),
        purged: metrics.purged.as_ref().map(entry_id),
        log_bytes,
        quorum_age,
        peers: peers.collect(),
        voters: membership.voter_ids().filter(is_node).map(NodeId).collect(),
        members,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_needs_a_snapshot_has_not_caught_up() {
        let entry = |index| Some(EntryId { term: 1, index });
        let status = |matched, purged| RaftStatus {
            id: NodeId(1),
            role: Role::Leader,
            term: 1,
            leader: Some(NodeId(1)),
            last_log: Some(60),
            committed: entry(60),
            applied: entry(60),
            purged,
            log_bytes: 0,
            quorum_age: None,
            peers: [(NodeId(2), PeerProgress { matched, lag: LAG_MAX_ENTRIES })].into(),
            members: BTreeMap::new(),
            voters: Vec::new(),
        };
        let mut peer = status(entry(50), entry(40));
        assert!(peer.has_caught_up(NodeId(2)));
        peer.peers.values_mut().for_each(|progress| progress.lag += 1);
        assert!(!peer.has_caught_up(NodeId(2)));
        assert!(!status(entry(50), entry(51)).has_caught_up(NodeId(2)));
        assert!(!status(None, None).has_caught_up(NodeId(2)));
        assert!(!status(entry(60), None).has_caught_up(NodeId(3)));
    }
}
