//! The cluster's version, and the releases that its members run.

use std::time::Duration;

use tokio::time::timeout;

use super::peers::Peers;
use litefs_py_base::{ClusterVersion, NodeId, UpgradeUnfinished};

/// How long a feature waits for a version that is being raised, or whose entry this node has yet to apply.
const RAISE_TIMEOUT: Duration = Duration::from_secs(5);

impl Peers {
    /// The cluster's version, as far as this node has applied the log.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.raft.cluster_version()
    }

    /// Checks that the cluster has the version that a feature needs, such as "litefs-py app rollback". Unless some member is
    /// known to run an older release, this waits a few seconds for the version to be raised.
    pub async fn require(
        &self,
        needed: ClusterVersion,
        feature: &str,
    ) -> Result<(), UpgradeUnfinished> {
        if self.cluster_version() >= needed {
            return Ok(());
        }
        let mut changes = self.raft.changes();
        let is_older = |node| match self.mesh.release_of(node) {
            Some(Ok(newest)) => newest < needed,
            // The member's release is refused.
            Some(Err(_)) => true,
            None => false,
        };
        if !self.others().into_iter().any(is_older) {
            let raised = changes.wait_for(|()| self.cluster_version() >= needed);
            let _late = timeout(RAISE_TIMEOUT, raised).await.is_err();
        }
        self.cluster_version().require(needed, feature)
    }

    /// Returns a sentence for each member that keeps the version from being raised, or whose release is refused. A member that
    /// does not answer is in the way too, because it may have gone back to the release before.
    pub fn upgrade_obstacles(&self) -> Vec<String> {
        let is_raised = self.cluster_version() >= ClusterVersion::NEWEST;
        let obstacle = |(node, name): (NodeId, String)| match self.mesh.release_of(node) {
            Some(Ok(newest)) if newest >= ClusterVersion::NEWEST => None,
            Some(Ok(_)) => Some(format!("{name} runs the release before; upgrade it")),
            Some(Err(why)) => Some(format!("{name} {why}")),
            None if is_raised => None,
            None => Some(format!("{name} does not answer; start it, or remove it")),
        };
        // The roster follows Raft's list a moment later, and a new node has only the roster.
        let members = self.raft.membership().borrow().members.clone();
        let mut all: std::collections::BTreeMap<_, _> =
            members.into_iter().map(|(node, member)| (node, member.name)).collect();
        all.extend(self.others().into_iter().map(|node| (node, self.name_of(node))));
        all.remove(&self.me());
        all.into_iter().filter_map(obstacle).collect()
    }
}
