//! The settings of a Raft node, and the settings of openraft that follow from them.
//!
//! The daemon fills in a [`RaftConfig`], and starts a `RaftNode` with it. Some fields concern the *witness*, a third
//! machine without data whose vote one node of a two-node cluster can borrow, so that it can commit alone.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::RaftError;
use super::log::LogConfig;
use super::types::Members;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::WitnessRegistration;
use litefs_py_witness::{Client, Witness};

/// This is added to the configured election timeouts to get openraft's. Elections are started by
/// [`super::group::elections`], which uses the configured ones. openraft's longer timers only limit how late an answer
/// may be, and start an election if that module fails to.
const ELECTION_PATIENCE: Duration = Duration::from_secs(2);

/// Makes the client of a witness. Tests replace the real one.
pub type Dial = Arc<dyn Fn(&WitnessRegistration) -> Arc<dyn Witness> + Send + Sync>;

/// Fails if the node's disk is too full for it to work alone. It may block.
pub type CheckRoom = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// All that a Raft node needs to know at its start.
#[derive(Clone)]
pub struct RaftConfig {
    pub id: NodeId,
    /// The directory for the log, the durable copy of the replicated state, and databases that are being received.
    pub directory: PathBuf,
    /// The first members. If the directory is empty, the node founds the group with them. All of them
    /// may be started like that, with the same members.
    pub bootstrap: Option<Members>,
    /// The other members. A node without a log may have lost one, so it asks them before it takes part. If there are
    /// none, it takes part at once.
    pub peers: Vec<NodeId>,
    /// Whether the id of this node was never used before. Then it cannot have lost a log, and takes part at once.
    pub has_new_id: bool,
    /// Whether the cluster was created before. Then this node never founds another one, whatever the others say.
    pub was_founded: bool,
    /// Whether the node neither founds a group nor campaigns before [`super::RaftNode::begin`] is called.
    pub defers_campaigning: bool,
    /// The interval of the leader's heartbeats.
    pub heartbeat: Duration,
    /// The election timeout is a random time between these two.
    pub election: (Duration, Duration),
    pub log: LogConfig,
    pub compaction: Compaction,
    pub dial: Dial,
    /// The check that a node makes before it borrows the witness's vote.
    pub check_room: CheckRoom,
    /// The callback for when the disk has failed or Raft has stopped by itself. The process must end, and recover when
    /// it is started again. Otherwise it would go on without what the cluster has committed.
    pub on_fatal: Arc<dyn Fn(String) + Send + Sync>,
}

/// Limits of the log, in bytes of its entries.
#[derive(Debug, Clone, Copy)]
pub struct Compaction {
    /// When the log has grown by this much, the state is made durable and the log is purged.
    pub trigger_bytes: u64,
    /// The newest entries stay, up to this size, for nodes that were away for a moment.
    pub keep_bytes: u64,
    /// More entries stay, up to this size, while a node lags further behind or receives a snapshot.
    pub keep_bytes_max: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self { trigger_bytes: 64 << 20, keep_bytes: 16 << 20, keep_bytes_max: 512 << 20 }
    }
}

impl RaftConfig {
    /// Returns the defaults, which include a heartbeat every 50 ms and an election timeout of 150 to 300 ms.
    pub fn new(id: NodeId, directory: impl Into<PathBuf>) -> Self {
        Self {
            id,
            directory: directory.into(),
            bootstrap: None,
            peers: Vec::new(),
            has_new_id: false,
            was_founded: false,
            defers_campaigning: false,
            heartbeat: Duration::from_millis(50),
            election: (Duration::from_millis(150), Duration::from_millis(300)),
            log: LogConfig::default(),
            compaction: Compaction::default(),
            dial: Arc::new(|witness| Arc::new(Client::new(&witness.address, &witness.token))),
            check_room: Arc::new(|| Ok(())),
            on_fatal: Arc::new(|why| tracing::error!(why, "Raft failed; the process must stop")),
        }
    }

    /// Derives the settings of openraft. `elect` says whether the node may campaign from the beginning.
    pub(super) fn openraft(&self, elect: bool) -> Result<openraft::Config, RaftError> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: "litefs-py".into(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election.0 + ELECTION_PATIENCE),
            election_timeout_max: millis(self.election.1 + ELECTION_PATIENCE),
            enable_pre_vote: Some(true),
            enable_elect: elect,
            // The leader sends entries to the others while its own disk still syncs them.
            broadcast_submitted_on_append: Some(true),
            // Because of the setting above, a leader that was killed may have lost entries that the others have committed.
            // If it continued its old term, it would use their indexes again, and nobody could tell the entries apart. So
            // it has to be elected like any other node.
            enable_leader_restore: Some(false),
            // A follower that was wiped, or restored from a copy, lacks entries that it has acknowledged. The leader
            // then has to search its log again. One permission for each wipe is not enough, because outdated conflicts
            // can arrive after the repair (`remote_matched` in `replication/mod.rs`, 0.10.2).
            allow_log_reversion: Some(true),
            // The `compaction` module decides when the log is purged.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // No snapshot is sent as long as the log still has the entries.
            replication_lag_threshold: u64::MAX,
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| RaftError::Config(error.to_string()))
    }
}
