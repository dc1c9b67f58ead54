//! Logs when this node falls behind its leader, whatever the cause: one line when that begins, and one when it is over.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_py_api::Engine;
use litefs_py_base::engine::{Role, Status, WorkProgress};
use litefs_py_raft::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node that lags by this much should get no work, and its operator should know.
pub const LAG_MAX_MS: u64 = 3000;

/// Says why a node that lags is not ready. Anyone may read this text, so it must not name a database.
pub fn describe_lag(lag_ms: u64, work: &[WorkProgress]) -> String {
    let is_applying = work.iter().any(|work| work.stage.is_applying());
    let cause = if is_applying { ", because it applies a large transaction" } else { "" };
    format!("this node is {} s behind its leader{cause}", lag_ms / 1000)
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    FellBehind,
    /// The node has caught up, after lagging for this long.
    CaughtUp(Duration),
}

#[derive(Debug, Default)]
struct LagWatch {
    behind_since: Option<Instant>,
}

impl LagWatch {
    fn update(&mut self, status: &Status, now: Instant) -> Option<Change> {
        // Other log lines say that there is no leader, or that the node is starting.
        let follows = status.role == Role::Replica && status.leader.is_some();
        if !follows {
            return None;
        }
        match (status.lag_ms, self.behind_since) {
            (Some(LAG_MAX_MS..), None) => {
                self.behind_since = Some(now);
                Some(Change::FellBehind)
            }
            (Some(0..LAG_MAX_MS), Some(since)) => {
                self.behind_since = None;
                Some(Change::CaughtUp(now.saturating_duration_since(since)))
            }
            _ => None,
        }
    }
}

/// Polls the status and logs the changes, until the node stops.
pub async fn watch_lag(engine: Arc<dyn Engine>, raft: Arc<RaftNode>, data_dir: PathBuf) {
    let mut watch = LagWatch::default();
    loop {
        let status = engine.status();
        match watch.update(&status, Instant::now()) {
            Some(Change::FellBehind)
                if let Some(work) = status.work.iter().find(|work| work.stage.is_applying()) =>
            {
                tracing::warn!(lag_ms = status.lag_ms, "this node is behind its leader: {work}");
            }
            Some(Change::FellBehind) => {
                let why = cause(&raft, data_dir.clone()).await;
                let leader = status.leader;
                let lag_ms = status.lag_ms;
                tracing::error!(
                    ?leader,
                    ?lag_ms,
                    why,
                    "this node does not follow its leader: its databases are out of date"
                );
            }
            Some(Change::CaughtUp(after)) => {
                tracing::info!("this node follows its leader again, after {} s", after.as_secs());
            }
            None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Finds the likely reason for the lag.
async fn cause(raft: &RaftNode, data_dir: PathBuf) -> String {
    let directory = data_dir.display().to_string();
    let free = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&data_dir)).await;
    if let Ok(Ok(disk)) = free
        && disk.f_bavail == 0
    {
        return format!("the disk of {directory} is full");
    }
    let snapshot = || raft.snapshot_failures().pop().map(|(_, why)| why);
    raft.replication_failure()
        .or_else(snapshot)
        .unwrap_or_else(|| "unknown; litefs-py doctor checks this machine".to_owned())
}
