//! Makes an application's write-behind queue ([`PendingChanges`]) send its commits or its *records* (its changes of
//! ordinary files) early, for a caller that waits until a quorum has them.
//!
//! Each method notes the waiter within [`PendingChanges::update`], which then sends whatever that has made due. So the
//! changes are sent even if the returned future is dropped.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::PendingChanges;
use litefs_py_logic::pending::{Progress, Waiter};

impl PendingChanges {
    /// Sends the commits up to `change_number` without the usual delay. The future says whether they were committed.
    /// Returns `None` if none of them is pending.
    ///
    /// For a [`Waiter::SystemCall`], such as a sync that may hold a lock, they go at once. For a [`Waiter::Response`],
    /// they may wait a moment for the commits of other clients, to share one log entry (a *bundle*) with them.
    pub(crate) fn flush_commits(
        self: &Arc<Self>,
        change_number: u64,
        waiter: Waiter,
    ) -> Option<BoxFuture<'static, bool>> {
        // This is the change number of the last commit in the bundle that has to be accepted.
        let last_commit = self.update(|state| state.pending.note_waiter(change_number, waiter))?;
        let mut progress = self.progress.subscribe();
        Some(Box::pin(async move {
            let is_committed = |progress: &Progress| progress.commits_settled_up_to >= last_commit;
            let outcome =
                progress.wait_for(|progress| is_committed(progress) || progress.is_refused).await;
            outcome.is_ok_and(|progress| is_committed(&progress))
        }))
    }

    /// Sends the records up to `record_number` without the usual delay. The future returns true when they are
    /// *decided*: committed, or moved to `lost+found`. It returns false when an attempt has failed, and they are sent
    /// again later.
    pub(crate) fn flush_records(self: &Arc<Self>, record_number: i64) -> BoxFuture<'static, bool> {
        let earlier_failures = self.update(|state| {
            state.pending.note_record_waiter(record_number);
            state.pending.progress().record_failures
        });
        let mut progress = self.progress.subscribe();
        Box::pin(async move {
            let is_decided = |progress: &Progress| progress.records_decided_up_to >= record_number;
            let is_over = |progress: &Progress| {
                is_decided(progress) || progress.record_failures > earlier_failures
            };
            progress.wait_for(is_over).await.is_ok_and(|progress| is_decided(&progress))
        })
    }
}
