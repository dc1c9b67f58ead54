//! *Drains* a member: moves all applications and the Raft leadership off it, as before maintenance.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{ApplicationService, Result, is_at_rest};
use crate::applications::messages::{DrainRequest, unavailable};
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_logic::cluster::applications::Applications;

impl ApplicationService {
    /// Moves all applications and then the Raft leadership off a member, and waits up to `wait_max` for each.
    pub(super) async fn drain_member(
        &self,
        member: &str,
        wait_max: Duration,
    ) -> Result<Vec<ApplicationStatus>> {
        let node = self.coordinator.member(member)?;
        let deadline = Instant::now() + wait_max;
        let committed =
            self.coordinator.send_drain(&DrainRequest { node, is_drained: true }).await?;
        self.until_applied(committed, deadline).await?;
        let have_all_moved = |applications: &Applications| {
            applications.all().all(|(name, application)| {
                application.grant_on(node).is_none() && is_at_rest(applications, name)
            })
        };
        let moved = timeout_at(deadline, self.coordinator.until(have_all_moved)).await;
        moved.map_err(|_| {
            unavailable("the applications are still moving; litefs-py app list shows them")
        })?;
        self.take_leadership_from(node, wait_max).await?;
        Ok(self.list())
    }

    /// Lets applications run on a drained member again.
    pub(super) async fn undrain_member(
        &self,
        member: &str,
        wait_max: Duration,
    ) -> Result<Vec<ApplicationStatus>> {
        let node = self.coordinator.member(member)?;
        let deadline = Instant::now() + wait_max;
        let committed =
            self.coordinator.send_drain(&DrainRequest { node, is_drained: false }).await?;
        self.until_applied(committed, deadline).await?;
        Ok(self.list())
    }

    /// Moves the Raft leadership to another voter, if `node` has it.
    async fn take_leadership_from(&self, node: NodeId, wait_max: Duration) -> Result<()> {
        let others = self.context.peers.voters_except(node);
        if self.context.membership.leader().ok() != Some(node) || others.is_empty() {
            return Ok(());
        }
        // The cluster's history records who has asked for the change.
        let asked_by = "litefs-py app drain";
        let any_successor = None;
        let handed = if node == self.context.peers.own_id() {
            self.context.membership.switch_over(any_successor, asked_by.to_owned()).await
        } else {
            self.context
                .membership
                .ask_to_switch_over(node, any_successor, asked_by, wait_max)
                .await
        };
        handed.map(drop).map_err(|error| unavailable(&error))
    }
}
