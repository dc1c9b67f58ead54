//! What openraft's metrics say: the leader, the members, progress, and whether openraft still runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::status::{Leadership, PeerProgress, RaftStatus, Role};
use crate::RaftError;
use crate::membership::Membership;
use crate::state::machine::Raft;
use crate::types::{Types, entry_id, nodes_of};
use litefs_py_base::{EntryId, NodeId, panics};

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
pub fn start(
    raft: &Raft,
    applied: watch::Receiver<Option<EntryId>>,
) -> (watch::Receiver<Leadership>, watch::Receiver<Membership>, [JoinHandle<()>; 2]) {
    let (leadership_sender, leadership_receiver) = watch::channel(Leadership::default());
    let (members_sender, members_receiver) = watch::channel(Membership::default());
    let tasks = [
        tokio::spawn(panics::watch_task(leadership(raft.clone(), applied, leadership_sender))),
        tokio::spawn(panics::watch_task(membership(raft.clone(), members_sender))),
    ];
    (leadership_receiver, members_receiver, tasks)
}

/// Publishes each change of the leader.
async fn leadership(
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
                me_leading: leader == Some(server.id) && server.state == ServerState::Leader,
                first_entry_applied: false,
            }
        };
        let term = now.term;
        let first = |applied: &Option<EntryId>| applied.is_some_and(|id| id.term == term);
        now.first_entry_applied = now.me_leading && first(&applied.borrow());
        leadership.send_if_modified(|last| std::mem::replace(last, now) != now);
        // Applied entries matter only until the first one of this term.
        let changed = if now.me_leading && !now.first_entry_applied {
            tokio::select! {
                changed = server.changed() => changed.is_ok(),
                reached = applied.wait_for(first) => reached.is_ok(),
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
async fn membership(raft: Raft, members: watch::Sender<Membership>) {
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
    // The channel closes when openraft ends. These metrics change less often than the others, so they wake this task less.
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
