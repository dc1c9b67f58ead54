//! Campaigns at once when the process of the leader is known to be dead.
//!
//! Normally an election waits until the lease of the leader has expired, and voters refuse to vote
//! before. They accept a request that is part of a transfer of leadership (Raft dissertation
//! §4.2.3), because the leader wants to be replaced; a dead leader cannot object either. Otherwise
//! it is an ordinary vote: only a node with an up-to-date log wins it (caught-up). If the leader
//! was not dead after all, that costs an election, but never a commit.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use crate::state::machine::Raft;

/// The survivors campaign one after the other, this far apart, which is longer than a vote takes.
const STAGGER: Duration = Duration::from_millis(20);
/// The pause before this node campaigns again.
const RETRY_DELAY: Duration = Duration::from_millis(60);
/// After this many attempts the ordinary election timeouts take over.
const ATTEMPTS_MAX: u32 = 5;

/// Campaigns a few times, until another node than `dead` leads.
pub async fn campaign(raft: Raft, id: u64, dead: u64) {
    let voters: BTreeSet<u64> = raft.voter_ids().filter(|voter| *voter != dead).collect();
    let Some(rank) = voters.iter().position(|voter| *voter == id) else { return };
    tokio::time::sleep(STAGGER * u32::try_from(rank).unwrap_or(u32::MAX)).await;
    for _ in 0..ATTEMPTS_MAX {
        let (vote, last) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.last_log_index)
        };
        let voted_for = *openraft::vote::RaftLeaderId::node_id(&vote.leader_id);
        let running = if vote.committed {
            if voted_for != dead {
                return;
            }
            // `None`: the log of this node need not have a certain entry.
            let request = TransferLeaderRequest::new(vote, id, None);
            tracing::debug!(dead, ?last, "the leader's process is dead: campaigning");
            raft.handle_transfer_leader(request).await.is_ok()
        } else {
            // An election has begun, so no lease of a leader is in the way any more. The pre-vote (dissertation §9.6) keeps
            // a node with a shorter log from raising its term again, which would depose the winner or split its vote.
            raft.trigger().elect(true).await.is_ok()
        };
        if !running {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
