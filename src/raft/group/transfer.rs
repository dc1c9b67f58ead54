//! Handing leadership over to another voter.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::time::{Instant, sleep, timeout};

use super::status;
use super::timers::Timers;
use super::view::CoreState;
use crate::RaftError;
use crate::state_machine::Raft;
use crate::types::Types;
use crate::wire::{WireVote, WireVoteRequest};
use litefs_py_base::{EntryId, NodeId, panics};

/// How long the other voter may take to catch up, and then again to become leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Hands the leadership over to the voter `to`. Waits until that has all entries, and then until another node than this
/// leads.
pub async fn transfer_leadership(
    raft: &Raft,
    timers: &Timers,
    own_id: NodeId,
    to: NodeId,
) -> Result<(), RaftError> {
    if !raft.voter_ids().any(|voter| voter == to.0) {
        return Err(RaftError::NoVoter(to));
    }
    let matched = |metrics: &RaftMetrics<Types>| {
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&to.0));
        matched.and_then(|id| id.as_ref()).map(|id| id.index)
    };
    let caught_up = status::until(raft, |metrics| {
        metrics.state != ServerState::Leader || matched(metrics) >= metrics.last_log_index
    });
    if let Ok(caught_up) = timeout(TRANSFER_TIMEOUT, caught_up).await {
        caught_up?;
    } else {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let entries = last.saturating_sub(matched(&metrics).unwrap_or(0));
        return Err(RaftError::Behind { node: to, entries, waited: TRANSFER_TIMEOUT });
    }
    let patience = timers.lease(Instant::now()) + timers.draw_election_timeout();
    // A caller that gives up must not leave the transfer half done.
    tokio::spawn(panics::watch_task(resign(raft.clone(), to, patience)));
    let handed_over = status::until(raft, |metrics| {
        metrics.current_leader.is_some_and(|leader| leader != own_id.0)
    });
    let handed_over = timeout(TRANSFER_TIMEOUT, handed_over).await;
    handed_over.map_err(|_| RaftError::Timeout(TRANSFER_TIMEOUT))?
}

/// Asks `to` to campaign, and stops leading after `patience` at the latest, so that this node can be elected again.
///
/// openraft gives up a transfer only after its long election timeout (`transfer_leader` in
/// `engine/handler/leader_handler/mod.rs`, 0.10.2). Until then its leader takes no writes and renews no application's
/// right to run, which can stop the applications. If `to` dies, a two-node cluster has no other node that could begin a
/// new term sooner.
async fn resign(raft: Raft, to: NodeId, patience: Duration) {
    // If Raft has stopped, this fails, and so does the view.
    let _ = raft.trigger().transfer_leader(to.0).await;
    let Ok(view) = CoreState::read(&raft).await else { return };
    if !view.is_leader {
        return;
    }
    sleep(patience).await;
    // This is the vote that `to` would ask for. It changes nothing if this node has voted in that term already. Nobody
    // counts the answer, and a real request of `to` is still checked against this node's log.
    let term = view.vote.term + 1;
    let vote = WireVote { term, node: to.0, committed: false };
    let request = WireVoteRequest { vote, last: Some(EntryId { term, index: 0 }), transfer: true };
    // An error means that Raft has stopped.
    let _ = raft.vote(request.into_openraft(view.vote)).await;
}
