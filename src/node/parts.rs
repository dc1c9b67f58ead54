//! The parts that every node runs, whichever *engine* replicates its databases (the embedded one or LiteFS), and how
//! they stop.
//!
//! [`NodeContext`] has the parts that the services and their background tasks share. [`Parts`] adds those that only the
//! node's main task owns. The engine uses its methods to learn that the node has to stop, and to give up the
//! leadership.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch::Receiver;

use super::data_directory::DataDirectory;
use super::error::run_blocking;
use litefs_py_base::history::Cause;
use litefs_py_base::panics;
use litefs_py_blocks::Blocks;
use litefs_py_commit::{AllDatabases, Arbiter};
use litefs_py_config::Config;
use litefs_py_litefs::Litefs;
use litefs_py_members::{FilesCell, LeaderTracker, MembershipManager, NodeGroup, Peers};
use litefs_py_mesh::Listening;
use litefs_py_mount::PausedMount;
use litefs_py_raft::RaftNode;
use litefs_py_supervision::Tasks;

/// How long a stopping leader waits for another node to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a stopping leader checks whether a quorum is left that could elect another.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the background tasks may take to end. Each ends where it next waits.
const TASKS_TIMEOUT: Duration = Duration::from_secs(1);

/// The shared parts of a running node. Each service holds an `Arc` of it. It holds no service, which would be a cycle.
pub struct NodeContext {
    /// The configuration that this node was started with.
    pub config: Config,
    /// The list of members, and the calls to them.
    pub peers: Peers,
    /// Changes who belongs to the cluster, and carries out switchovers.
    pub membership: Arc<MembershipManager>,
    pub raft: Arc<RaftNode>,
    /// The Raft group as the write path sees it.
    pub group: Arc<NodeGroup>,
    /// Follows the changes of the leader, and has the history of incidents.
    pub leaders: Arc<LeaderTracker>,
    pub databases: Arc<AllDatabases>,
    /// Hands out the databases' write locks while this node leads.
    pub arbiter: Arc<Arbiter>,
    /// The content of large files.
    pub blocks: Arc<Blocks>,
    /// The ordinary files of the mount. They are set once the embedded engine has mounted.
    pub files: FilesCell,
    /// The background tasks, which are cancelled when the node stops.
    pub tasks: Tasks,
}

/// All parts of a running node.
pub struct Parts {
    pub context: Arc<NodeContext>,
    pub directory: DataDirectory,
    /// The mount that was inherited from the previous daemon, until this one resumes it.
    pub paused_mount: Arc<Mutex<Option<PausedMount>>>,
    /// The supervisor of LiteFS, with `engine: litefs`.
    pub litefs: Option<Arc<Litefs>>,
    /// Set to the reason when an unrecoverable failure occurs.
    pub failure: Receiver<Option<String>>,
}

impl Parts {
    /// Waits for an unrecoverable failure, and returns its reason.
    pub async fn failed(&self) -> String {
        tokio::select! {
            why = first_reason(self.failure.clone()) => why,
            () = panics::wait_for_panic() => "a background task has panicked; please report the message above".to_owned(),
        }
    }

    /// Waits until this node is removed from its cluster, and returns how it found out.
    pub async fn removed(&self) -> String {
        first_reason(self.context.membership.removal()).await
    }

    /// Waits until this node halts because its log contradicts its leader's, and returns the message for the operator.
    pub async fn halted(&self) -> String {
        first_reason(self.context.raft.halted()).await
    }

    /// Hands leadership over, if this node leads: the other nodes then need not wait for an election.
    pub async fn pass_on_leadership(&self) {
        if !self.context.raft.leadership().borrow().is_leader {
            return;
        }
        // The handover is given up when no successor can be elected. That is so when all nodes stop at once, and soon no
        // majority is left. It is also so for one of two nodes that works alone, with the vote of a third machine
        // without data (the witness).
        let no_majority = async {
            while self.context.membership.reaches_majority() && !self.context.raft.works_alone() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::time::timeout(HANDOVER_TIMEOUT, async {
            // No successor is named, and no operator has asked for this handover.
            let (successor, asked_by) = (None, None);
            tokio::select! {
                handed = self.context.leaders.hand_over(successor, Cause::Stopped, asked_by) => Some(handed),
                () = no_majority => None,
            }
        });
        let Ok(outcome) = outcome.await else {
            tracing::warn!("leadership not handed over in time; the other nodes elect a leader");
            return;
        };
        match outcome {
            Some(Ok(to)) => tracing::info!(to = to.0, "leadership handed over"),
            Some(Err(error)) => {
                tracing::warn!(%error, "leadership not handed over; the other nodes elect a leader");
            }
            None => tracing::info!("no quorum is left that could take the leadership"),
        }
    }

    /// Stops without making the databases durable. The next daemon starts at once, and resumes with the log and the
    /// files as they are.
    pub async fn stop_for_restart(self, listening: Listening) {
        self.context.databases.shared().stopped.store(true, Ordering::Release);
        self.context.tasks.stop(TASKS_TIMEOUT).await;
        self.context.raft.stop().await;
        listening.stop().await;
    }

    /// Stops everything. For up to `apply_timeout` the databases go on applying what the log has, so that the
    /// next start has less to replay. Returns the data directory, which this process still holds.
    pub async fn stop(self, listening: Listening, apply_timeout: Duration) -> DataDirectory {
        let Self { context, directory, .. } = self;
        let databases = Arc::clone(&context.databases);
        let synced =
            run_blocking(move || databases.closing().stop_applying_and_sync(apply_timeout)).await;
        if let Err(error) = synced.and_then(|synced| Ok(synced?)) {
            tracing::warn!(%error, "cannot make the databases durable; the next start replays more of the log");
        }
        context.tasks.stop(TASKS_TIMEOUT).await;
        context.raft.stop().await;
        listening.stop().await;
        directory
    }
}

/// Waits until the channel has a reason. If its sender is gone, this never returns.
async fn first_reason(mut reason: Receiver<Option<String>>) -> String {
    match reason.wait_for(Option::is_some).await {
        Ok(why) => why.clone().unwrap_or_default(),
        Err(_never) => std::future::pending().await,
    }
}
