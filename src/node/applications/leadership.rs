//! Moves Raft's leadership to the node of the application that writes most, which saves each of its commits a round
//! trip.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::coordinator::Coordinator;
use litefs_py_base::{NodeId, TransactionId};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// A node has to make at least this many commits in a sample.
const COMMITS_MIN: u64 = 10;

/// After a handover that failed, the leader waits this long before it looks again.
const FAILURE_PAUSE: Duration = Duration::from_mins(1);

/// The id of each voter's last committed transaction. The ids of a node count upwards until it restarts.
type Sample = BTreeMap<NodeId, TransactionId>;

/// Returns the node that made at least two thirds of the commits between two samples. With a smaller share, the
/// leadership could alternate.
fn busiest(before: &Sample, after: &Sample) -> Option<NodeId> {
    let commits = |(node, last): (&NodeId, &TransactionId)| {
        let first = before.get(node).filter(|first| first.boot == last.boot);
        (first.map_or(0, |first| last.sequence.saturating_sub(first.sequence)), *node)
    };
    let total: u64 = after.iter().map(commits).map(|(count, _)| count).sum();
    let (count, node) = after.iter().map(commits).max()?;
    (count >= COMMITS_MIN && count * 3 >= total * 2).then_some(node)
}

/// Samples the commits while this node leads, and hands the leadership over. Runs until the node stops.
///
/// A node has to be the busiest in two samples in a row, with the same application, so that a new application does not
/// get the leadership for the commits of an earlier one.
pub async fn follow_writes(coordinator: Arc<Coordinator>) {
    let mut sample = Sample::new();
    let mut last_busiest = None;
    loop {
        coordinator.until(|all| !all.is_empty()).await;
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if !coordinator.context.membership.leads() {
            sample = Sample::new();
            last_busiest = None;
            continue;
        }
        let state = coordinator.context.raft.state();
        let known = coordinator.context.peers.member_list();
        let last = |node: &NodeId| Some((*node, state.last_transaction_of(*node)?));
        let before = std::mem::replace(&mut sample, known.voters.iter().filter_map(last).collect());
        let all = coordinator.applications();
        let now = busiest(&before, &sample).and_then(|node| {
            let held =
                all.all().find(|(_, one)| one.holder() == Some(node) && !one.must_give_up_grant());
            held.map(|(name, _)| (node, name.to_owned()))
        });
        let is_steady = std::mem::replace(&mut last_busiest, now.clone()) == now;
        let Some((node, name)) = now else { continue };
        if !is_steady || node == coordinator.context.peers.own_id() || all.drained().contains(&node)
        {
            continue;
        }
        drop(state);
        // An election needs both disks, and a leader with a faulty one hands over by itself.
        let has_fault =
            |node| coordinator.health.disk_of(node).is_some_and(|disk| disk.fault.is_some());
        if has_fault(node) || has_fault(coordinator.context.peers.own_id()) {
            continue;
        }
        if let Err(error) = coordinator
            .context
            .membership
            .switch_over(Some(node), format!("the application {name}"))
            .await
        {
            tracing::warn!(application = name, %error, "the leadership cannot follow the application");
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::Boot;

    fn sample(boot: u64, sequences: [u64; 2]) -> Sample {
        let id = |node, sequence| (node, TransactionId { node, boot: Boot(boot), sequence });
        [id(NodeId(1), sequences[0]), id(NodeId(2), sequences[1])].into()
    }

    #[test]
    fn only_a_node_that_clearly_writes_most_is_the_busiest() {
        let before = sample(1, [1000, 50]);
        assert_eq!(busiest(&before, &sample(1, [1010, 70])), Some(NodeId(2)));
        assert_eq!(busiest(&before, &sample(1, [1015, 70])), None, "the other one writes, too");
        assert_eq!(busiest(&before, &sample(1, [1000, 59])), None, "it hardly writes");
        assert_eq!(busiest(&before, &sample(2, [5000, 50])), None, "they have restarted");
    }
}
