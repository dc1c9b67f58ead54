//! Makes a Raft leader whose disk has a lasting fault hand over to a voter whose disk has none, so that the cluster
//! does not wait for a hung disk. A node with such a fault is called *unfit*.

use std::sync::Arc;
use std::time::Duration;

use super::view::HealthView;
use crate::parts::NodeContext;
use litefs_py_base::history::Cause;
use litefs_py_base::{NodeId, QuorumSet};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A fault has to last this long. By then the other nodes have reported whether they have it too.
const FAULT_TIME: Duration = Duration::from_secs(3);

/// The pause after a handover that failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// The task that logs this node's faults, and gives up the leadership because of them.
pub struct Handover {
    context: Arc<NodeContext>,
    health: Arc<HealthView>,
}

impl Handover {
    pub fn new(context: &Arc<NodeContext>, health: Arc<HealthView>) -> Self {
        Self { context: Arc::clone(context), health }
    }

    /// Logs the faults of this node's disk, and acts on them, until the node stops.
    pub async fn leave_faulty_disk(self) {
        let mut is_logged = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (fault, steady_for) = self.health.disk.fault_with_age();
            let Some(fault) = fault else {
                if std::mem::take(&mut is_logged) {
                    tracing::info!("this node is fit again");
                }
                continue;
            };
            if steady_for < FAULT_TIME {
                continue;
            }
            if !std::mem::replace(&mut is_logged, true) {
                let path = self.context.config.data_dir.display();
                tracing::warn!(%path, "this node is unfit, because {fault}; fit nodes take over its work");
            }
            let Some(to) = self.successor() else { continue };
            if !self.context.membership.leads() {
                continue;
            }
            let asked = format!("{}, because {fault}", self.context.config.node.name);
            let handed =
                self.context.leaders.hand_over(Some(to), Cause::Switchover, Some(asked)).await;
            if let Err(error) = handed {
                tracing::warn!(%error, "cannot confirm that a fit node has taken the leadership");
                tokio::time::sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Chooses a voter whose disk is known to have no fault. It prefers one that may run applications, then the one
    /// that lags least, and then the nearest. Returns `None` if there is none, or if an election would hang.
    fn successor(&self) -> Option<NodeId> {
        let health = &self.health;
        let raft = self.context.raft.status();
        let state = self.context.raft.state();
        // An election waits for the disks of a quorum, while this leader keeps the applications running without any
        // disk.
        let syncs_promptly = |node: NodeId| {
            self.context.peers.is_up(node)
                && health.disk_of(node).is_none_or(|disk| !disk.is_slow())
        };
        // With the vote of a witness, the other one of two nodes can be elected alone.
        let can_borrow = self.context.raft.witness_report().is_some_and(|witness| {
            witness.votes
                && witness.problem.is_none()
                && witness.holder != Some(self.context.peers.own_id())
        });
        if !can_borrow
            && !QuorumSet::from_voters(raft.voters.iter().copied()).is_met(syncs_promptly)
        {
            return None;
        }
        let is_fit = |node: NodeId| health.disk_of(node).is_some_and(|disk| disk.fault.is_none());
        let voters = raft.peers.iter().filter(|(node, _)| raft.voters.contains(node));
        let fit = voters.filter(|(node, _)| self.context.peers.is_up(**node) && is_fit(**node));
        let is_drained = |node: &NodeId| state.applications().drained().contains(node);
        let best = fit.min_by_key(|(node, peer)| {
            (is_drained(node), peer.lag, health.member(**node).round_trip.unwrap_or(Duration::MAX))
        });
        best.map(|(node, _)| *node)
    }
}
