//! Raises the cluster's version when all members run this release, and does until then what the release before expects.
//!
//! A cluster of version 4 keeps its approvals, claims, cursors and settings in [`Files`] beside the log. The backup and the
//! webhooks go on with those, whichever release leads. The entry that raises the version imports them into the log.

mod exchange;
mod files;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

pub use exchange::{ApprovalsCall, ClaimsCall, CursorsCall, ExchangeError};
use exchange::{FileExchange, Needed};
pub use files::{Files, StoredCursor};

use crate::cluster_settings::ClusterSettings;
use crate::data_directory::DataDirectory;
use crate::parts::Parts;
use litefs_py_base::ClusterVersion;
use litefs_py_logic::cluster::Change;
use litefs_py_members::{Membership, Peers, tell_mesh};
use litefs_py_raft::{Leadership, RaftNode};

/// The leader also looks at the members this often. That ends when the version is raised.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long an exchange waits for a version that nothing keeps from being raised, as in a new cluster.
const RAISE_TIMEOUT: Duration = Duration::from_secs(1);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Upgrade {
    peers: Peers,
    raft: Arc<RaftNode>,
    pub files: FileExchange,
    /// Rule 153: held from reading the files until they are in the log, so that this leader adds nothing in between.
    importing: tokio::sync::RwLock<()>,
    /// Why this node has failed to raise the version.
    failure: Mutex<Option<String>>,
}

impl Upgrade {
    pub fn start(parts: &Parts, settings: &Arc<ClusterSettings>) -> Arc<Self> {
        let upgrade = Arc::new(Self {
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            files: FileExchange {
                data_dir: parts.config.data_dir.clone(),
                peers: parts.peers.clone(),
                settings: Arc::clone(settings),
                storing: Arc::default(),
            },
            importing: tokio::sync::RwLock::default(),
            failure: Mutex::default(),
        });
        if !upgrade.is_finished()
            && let Err(error) = Files::note_full_mount(&parts.config.data_dir)
        {
            tracing::warn!(%error, "set mount.files to true before this machine goes back to 0.4.0");
        }
        parts.tasks.spawn(Arc::clone(&upgrade).run(Arc::clone(&parts.membership)));
        upgrade
    }

    pub fn is_finished(&self) -> bool {
        self.raft.cluster_version() >= ClusterVersion::NEWEST
    }

    /// Returns when the version is raised, and nothing writes the files any more.
    pub async fn until_finished(&self) {
        let _stopped = self.raft.changes().wait_for(|()| self.is_finished()).await.is_err();
        drop(self.files.storing.lock().await);
    }

    /// What an unfinished upgrade waits for, as sentences.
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

    /// Gives a quorum these files and this node's own, and returns what they all have. It returns `None` if the version is
    /// raised, so that the log counts. A leader that gets files has still led after they were stored, unless its leadership
    /// says otherwise by now.
    pub async fn exchange(&self, offered: Files) -> Result<Option<Files>, ExchangeError> {
        if !self.is_finished() && self.peers.upgrade_obstacles().is_empty() {
            let _late = timeout(RAISE_TIMEOUT, self.until_finished()).await.is_err();
        }
        if self.is_finished() {
            return Ok(None);
        }
        let exchanged = timeout(EXCHANGE_TIMEOUT, async {
            let _not_importing = self.importing.read().await;
            let files = self.files.exchange(offered, Needed::Quorum).await;
            self.raft.catch_up().await;
            if self.is_finished() { Ok(None) } else { files.map(Some) }
        });
        exchanged.await.unwrap_or(Err(ExchangeError::TooFew))
    }

    async fn run(self: Arc<Self>, membership: Arc<Membership>) {
        let mut leadership = self.raft.leadership();
        let mut connections = self.peers.events();
        while !self.is_finished() {
            let now = *leadership.borrow_and_update();
            if now.me_leading
                && now.first_entry_applied
                && self.peers.upgrade_obstacles().is_empty()
            {
                let failure = self.raise(now).await.err();
                *self.failure.lock() = failure.map(|why| why.to_string());
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(_) = connections.recv() => {}
                () = self.until_finished() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        tell_mesh(&membership);
        self.until_finished().await;
        let data_dir = self.files.data_dir.clone();
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = DataDirectory::mark_as_raised(&data_dir) {
                tracing::warn!(%error, "the release before will call this node's data damaged, instead of newer");
            }
            Files::remove(&data_dir);
        }));
    }

    /// Rule 153: it imports the files of all members, because during a witness's loan a single one is a quorum. The entry
    /// enters the log in this term or never, since a later leader may add to the files.
    async fn raise(&self, led: Leadership) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let _importing = self.importing.write().await;
        let files = self.files.exchange(Files::default(), Needed::AllMembers).await?;
        // Rule 150: a member may have gone back meanwhile.
        if !self.peers.upgrade_obstacles().is_empty() {
            return Ok(());
        }
        let version = ClusterVersion::NEWEST;
        let change = Change::Raise { version, imported: Box::new(files.into()) };
        self.raft.submit_change(led.term, change).await?;
        let mut leadership = self.raft.leadership();
        tokio::select! {
            () = self.until_finished() => tracing::info!(%version, "the cluster's version is raised"),
            _ = leadership.wait_for(|now| *now != led) => {}
        }
        Ok(())
    }
}
