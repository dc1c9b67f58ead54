//! Briefly holds all commits back, so that the backup can read all databases at one point of the Raft log.
//!
//! Ordinary files are stored in the *tree*, an internal database. A change of a file can enter the log as a *record*,
//! and is only later written (*folded*) into the tree. Until then, a restored row could refer to a file that the backup
//! lacks. So a pause also folds the records.
//!
//! Each step has a timeout, and its failure is ignored, so that applications never wait long. The backup finds out from
//! the positions that it reads whether the pause has worked. A step usually takes about a millisecond.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::BackupCluster;
use litefs_py_backup::PauseGuard;
use litefs_py_commit::AllDatabases;
use litefs_py_files::Files;
use litefs_py_raft::RaftNode;

/// How long a pause waits for the transactions in the log to be committed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long it waits until readers of the databases see those transactions.
const VISIBLE_TIMEOUT: Duration = Duration::from_millis(20);
/// How long it waits for the backup to begin its read transactions.
const READ_TIMEOUT: Duration = Duration::from_millis(30);

/// How long a pause waits for the transaction that folds the last records into the tree. The same limit applies to the
/// commits that applications have made with write-behind.
const FOLD_TIMEOUT: Duration = Duration::from_millis(200);

impl BackupCluster {
    /// Holds new commits back, and returns when the databases and the tree are at one point of the log. The pause ends
    /// when the result is dropped, or after [`READ_TIMEOUT`].
    pub(super) fn pause_commits(&self) -> PauseGuard {
        // Fold most records before the pause, so that it stays short.
        if let Some(files) = self.files_with_records() {
            let _ = files.fold();
        }
        let this = self.clone();
        // Nothing is sent on `caller_handle`. Dropping it ends the pause.
        let (caller_handle, handle_dropped) = oneshot::channel::<()>();
        let (ready_sender, ready) = oneshot::channel();
        self.runtime.spawn(async move {
            // With write-behind, commits return before they are in the log, and the restore point has to include those.
            // So stop further commits from returning early, and wait until the log has the earlier ones.
            let shared = this.context.databases.shared();
            let all_databases = None;
            let _write_behind_suspended = shared.pending.suspend(all_databases);
            let root_path = b"";
            let _best_effort = shared.commit_pending(root_path, FOLD_TIMEOUT).await;
            // From here until the task ends, no transaction enters the log.
            let _commits_held = this.context.group.pause.begin().await;
            drain(&this.context.raft, &this.context.databases).await;
            let has_records = this.context.raft.state().batches().next().is_some();
            if has_records {
                let fold = tokio::task::spawn_blocking(move || this.fold_during_pause());
                let _best_effort = timeout(FOLD_TIMEOUT, fold).await;
            }
            if ready_sender.send(()).is_ok() {
                let _dropped_or_timed_out = timeout(READ_TIMEOUT, handle_dropped).await;
            }
        });
        // This fails only when the node stops.
        let _ = futures::executor::block_on(ready);
        Arc::new(caller_handle)
    }

    /// Returns the ordinary files, if they have records to fold.
    fn files_with_records(&self) -> Option<&Arc<Files>> {
        let files = self.context.files.get()?;
        let (_, unfolded_index) = self.state_and_first_unfolded();
        unfolded_index.is_some().then_some(files)
    }

    /// Folds the remaining records during a pause, by letting this one transaction of the tree through. It blocks.
    fn fold_during_pause(&self) {
        if let Some(files) = self.files_with_records() {
            // If the fold fails, the restore point lacks the tree.
            let _ = self.context.group.pause.admitting_own_tree(|| files.try_fold());
        }
    }
}

/// Waits until readers see all transactions that are in the log, for at most [`DRAIN_TIMEOUT`] and [`VISIBLE_TIMEOUT`].
async fn drain(raft: &RaftNode, databases: &AllDatabases) {
    let applied = async {
        // Raft may have been given transactions that it has not appended yet. This request queues behind them, so
        // afterwards `last_log` includes them.
        databases.visibility().until_applied(DRAIN_TIMEOUT).await.ok()?;
        let last_index = raft.status().last_log?;
        databases.applied().wait_for(|entry| entry.index >= last_index).await.ok()?;
        Some(last_index)
    };
    if let Ok(Some(index)) = timeout(DRAIN_TIMEOUT, applied).await {
        let _best_effort =
            timeout(VISIBLE_TIMEOUT, databases.visibility().until_all_show(index)).await;
    }
}
