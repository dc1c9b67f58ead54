//! Raises the cluster's version when all members run this release.

use std::sync::Arc;
use std::time::Duration;

use crate::parts::Parts;
use litefs_py_base::ClusterVersion;
use litefs_py_logic::cluster::Change;
use litefs_py_members::Peers;
use litefs_py_raft::RaftNode;

/// The leader also looks at the members this often. That ends when the version is raised.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Upgrade {
    peers: Peers,
    raft: Arc<RaftNode>,
}

impl Upgrade {
    pub fn start(parts: &Parts) -> Arc<Self> {
        let upgrade = Arc::new(Self { peers: parts.peers.clone(), raft: Arc::clone(&parts.raft) });
        parts.tasks.spawn(Arc::clone(&upgrade).run());
        upgrade
    }

    /// What an unfinished upgrade waits for, as sentences.
    pub fn waits_for(&self) -> Vec<String> {
        let obstacles = self.peers.upgrade_obstacles();
        if obstacles.is_empty() && self.raft.cluster_version() < ClusterVersion::NEWEST {
            return vec!["no leader has raised the cluster's version yet".to_owned()];
        }
        obstacles
    }

    async fn run(self: Arc<Self>) {
        let mut leadership = self.raft.leadership();
        let mut connections = self.peers.events();
        while self.raft.cluster_version() < ClusterVersion::NEWEST {
            let now = *leadership.borrow_and_update();
            if now.me_leading
                && now.first_entry_applied
                && self.peers.upgrade_obstacles().is_empty()
            {
                let version = ClusterVersion::NEWEST;
                match self.raft.change_registry(Change::Raise { version }).await {
                    Ok(_) => tracing::info!(%version, "the cluster's version is raised"),
                    Err(error) => tracing::warn!(%error, "cannot raise the cluster's version yet"),
                }
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(_) = connections.recv() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}
