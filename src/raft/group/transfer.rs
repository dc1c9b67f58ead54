//! Handing leadership over to another voter.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::time::timeout;

use super::metrics;
use crate::RaftError;
use crate::state::machine::Raft;
use crate::types::Types;
use litefs_py_base::NodeId;

/// How long the other voter may take to catch up, and then again to become leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until `to` has all entries, and then until another node than `me` leads.
pub async fn transfer_leadership(raft: &Raft, me: NodeId, to: NodeId) -> Result<(), RaftError> {
    if !raft.voter_ids().any(|voter| voter == to.0) {
        return Err(RaftError::NoVoter(to));
    }
    let matched = |metrics: &RaftMetrics<Types>| {
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&to.0));
        matched.and_then(|id| id.as_ref()).map(|id| id.index)
    };
    let caught_up = metrics::until(raft, |metrics| {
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
    let triggered = raft.trigger().transfer_leader(to.0).await;
    triggered.map_err(|error| RaftError::Stopped(error.to_string()))?;
    let handed_over =
        metrics::until(raft, |metrics| metrics.current_leader.is_some_and(|leader| leader != me.0));
    let handed_over = timeout(TRANSFER_TIMEOUT, handed_over).await;
    handed_over.map_err(|_| RaftError::Timeout(TRANSFER_TIMEOUT))?
}
