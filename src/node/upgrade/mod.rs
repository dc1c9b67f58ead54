//! Raises the cluster's version when all members run a release that knows the newest one.
//!
//! The first leader of a new cluster raises it at once. A cluster of version 4 has its approvals, claims, cursors and settings
//! in [`Files`] beside the log, and the entry that raises its version imports them. Whatever needs those waits for that entry.

mod files;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster_settings::ClusterSettings;
use crate::data_directory::DataDirectory;
use crate::parts::Parts;
use litefs_py_base::{ClusterVersion, NodeId};
use litefs_py_logic::cluster::{Change, Imported};
use litefs_py_members::{Membership, Peers, tell_mesh};
use litefs_py_mesh::{Call, calls};
use litefs_py_raft::{Leadership, ProposeError, RaftNode};

calls! {
    /// Asks a node for the content of its files. The leader of a cluster of version 4 sends it.
    pub FilesCall = 102: Json<()> => Json<Files>;
}

/// From this version on, the log has the approvals, claims, cursors and settings.
pub const FILES_IMPORTED: ClusterVersion = ClusterVersion::V5;

/// How often the leader checks the members, apart from changes of the connections. That ends when the version is raised.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an attempt to raise the version has failed.
#[derive(Debug, thiserror::Error)]
enum RaiseError {
    #[error("cannot import the approvals, claims, cursors and settings of {node}: {why}")]
    Files { node: String, why: String },
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The task that raises the version while this node leads.
pub struct Upgrade {
    data_dir: PathBuf,
    peers: Peers,
    raft: Arc<RaftNode>,
    settings: Arc<ClusterSettings>,
    /// Why this node has failed to raise the version.
    failure: Mutex<Option<String>>,
}

impl Upgrade {
    pub fn start(parts: &Parts, settings: &Arc<ClusterSettings>) -> Arc<Self> {
        let upgrade = Arc::new(Self {
            data_dir: parts.config.data_dir.clone(),
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            settings: Arc::clone(settings),
            failure: Mutex::default(),
        });
        parts.tasks.spawn(Arc::clone(&upgrade).run(Arc::clone(&parts.membership)));
        upgrade
    }

    fn is_finished(&self) -> bool {
        self.raft.cluster_version() >= ClusterVersion::NEWEST
    }

    /// Returns when this node has applied the entry that gives the cluster this version, or a later one.
    pub async fn until_version(&self, version: ClusterVersion) {
        let mut changes = self.raft.changes();
        if changes.wait_for(|()| self.raft.cluster_version() >= version).await.is_err() {
            // Raft has stopped, and the node is about to end.
            std::future::pending::<()>().await;
        }
    }

    /// Says what an unfinished upgrade waits for, in sentences for the status. The list is empty when there is none.
    pub fn waits_for(&self) -> Vec<String> {
        let obstacles = self.peers.upgrade_obstacles();
        if !obstacles.is_empty() || self.is_finished() {
            return obstacles;
        }
        let failure = self.failure.lock().clone();
        vec![
            failure.unwrap_or_else(|| {
                "the leader has not raised the version; its status says why".into()
            }),
        ]
    }

    /// Answers a [`FilesCall`].
    pub async fn own_files(&self) -> io::Result<Files> {
        let (data_dir, settings) = (self.data_dir.clone(), self.settings.applied());
        tokio::task::spawn_blocking(move || Files::read(&data_dir, settings)).await?
    }

    /// Tries to raise the version whenever this node leads, until that is done. Then it updates the data directory.
    async fn run(self: Arc<Self>, membership: Arc<Membership>) {
        let mut leadership = self.raft.leadership();
        let mut connections = self.peers.events();
        while !self.is_finished() {
            let now = *leadership.borrow_and_update();
            if now.me_leading && now.first_entry_applied {
                let failure = self.raise(now).await.err();
                *self.failure.lock() = failure.map(|why| why.to_string());
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(_) = connections.recv() => {}
                () = self.until_version(ClusterVersion::NEWEST) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        tell_mesh(&membership);
        let data_dir = self.data_dir.clone();
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = DataDirectory::mark_as_raised(&data_dir) {
                tracing::warn!(%error, "the release before will call this node's data damaged, instead of newer");
            }
            Files::remove(&data_dir);
        }));
    }

    /// Raises the version, unless a member keeps it from that. The entry enters the log in this term or never.
    async fn raise(&self, led: Leadership) -> Result<(), RaiseError> {
        let Some(imported) = self.prepare(led).await? else { return Ok(()) };
        let version = ClusterVersion::NEWEST;
        let change = Change::Raise { version, imported: Box::new(imported) };
        self.raft.submit_change(led.term, change).await?;
        let mut leadership = self.raft.leadership();
        tokio::select! {
            () = self.until_version(version) => tracing::info!(%version, "the cluster's version is raised"),
            _ = leadership.wait_for(|now| *now != led) => {}
        }
        Ok(())
    }

    /// Collects what the entry has to import. Returns `None` if a member keeps the version from being raised.
    async fn prepare(&self, led: Leadership) -> Result<Option<Imported>, RaiseError> {
        let has_files = self.raft.cluster_version() < FILES_IMPORTED;
        if has_files && self.raft.is_first_leader(led.term) {
            // The cluster is new, so there is nothing to import and no release to go back to.
            return Ok(Some(Imported::default()));
        }
        if !self.peers.upgrade_obstacles().is_empty() {
            return Ok(None);
        }
        let mut all = Files::default();
        if has_files {
            // A quorum is not enough here, because a single node may have been one.
            let members = self.peers.others().into_iter().chain([self.peers.me()]);
            for files in try_join_all(members.map(|node| self.files_of(node))).await? {
                all.merge(files);
            }
        }
        // A member may have gone back to the previous release meanwhile.
        Ok(self.peers.upgrade_obstacles().is_empty().then(|| all.into()))
    }

    async fn files_of(&self, node: NodeId) -> Result<Files, RaiseError> {
        let files = if node == self.peers.me() {
            self.own_files().await.map_err(|error| error.to_string())
        } else {
            let answer = FilesCall::call(&self.peers, node, &(), ANSWER_TIMEOUT).await;
            answer.map_err(|error| error.to_string())
        };
        files.map_err(|why| RaiseError::Files { node: self.peers.name_of(node), why })
    }
}
