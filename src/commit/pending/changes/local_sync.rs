//! Syncs the changes of a write-behind queue to this node's disk while no quorum takes them, so that a power loss during
//! an outage of the cluster does not destroy them.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use super::PendingChanges;
use litefs_py_base::TransactionId;

/// How long changes wait for the log before they are synced, and the pause between further syncs.
const LOCAL_SYNC_DELAY: Duration = Duration::from_secs(1);

impl PendingChanges {
    /// Syncs the changes if the log has not decided their proposal `id` after [`LOCAL_SYNC_DELAY`].
    pub(super) fn sync_if_verdict_is_late(self: &Arc<Self>, id: TransactionId) {
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            sleep(LOCAL_SYNC_DELAY).await;
            if this.sent_id() == Some(id) {
                // One sync is enough for the commits, because no further ones become pending behind such an old bundle.
                // Further records can still be made.
                let queue = Arc::clone(&this);
                let _panicked = tokio::task::spawn_blocking(move || queue.sync_commits()).await;
                this.sync_records().await;
                loop {
                    sleep(LOCAL_SYNC_DELAY).await;
                    if this.sent_id() != Some(id) {
                        return;
                    }
                    this.sync_records().await;
                }
            }
        });
    }

    /// Syncs the records, the changes of ordinary files, once a second until the future is dropped.
    pub(super) async fn keep_syncing_records(&self) -> Infallible {
        loop {
            sleep(LOCAL_SYNC_DELAY).await;
            self.sync_records().await;
        }
    }

    /// Syncs the records to this node's disk once.
    pub(super) async fn sync_records(&self) {
        if let Some(store) = self.context.record_store() {
            let _panicked = tokio::task::spawn_blocking(move || store.sync_to_disk()).await;
        }
    }

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    pub(crate) fn sync_commits(&self) {
        let databases: Vec<_> = self.state.lock().databases.values().cloned().collect();
        databases.iter().filter_map(Weak::upgrade).for_each(|database| database.sync_to_disk());
    }
}
