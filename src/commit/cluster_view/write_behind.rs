//! The part of [`ClusterView`] that deals with write-behind.
//!
//! With write-behind, an application's COMMIT returns before a quorum has it, and is *pending* until then. So that no
//! client learns of a change that may still be lost, the application's network output is held back until a quorum has
//! all earlier changes. For that, each change gets a number from the queue of its *epoch*, one run of the application.

use std::sync::Weak;
use std::time::Duration;

use super::ClusterView;
use crate::pending::{DraftSource, PendingQueues};
use litefs_py_base::transfer::TransferError;

impl<'a> ClusterView<'a> {
    /// The queues of the commits and records that no quorum has yet.
    pub fn pending(self) -> &'a PendingQueues {
        &self.shared.pending
    }

    /// Waits until the log has decided the pending commits that a change at this path must not overtake. Returns
    /// whether they were committed. It can be awaited on any executor.
    pub async fn commit_pending(
        self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.shared.commit_pending(path, timeout).await
    }

    /// Calls `store_record`, which stores the record of a change of files. With write-behind, later output waits for the
    /// record, and `store_record` is told whether it follows a pending commit, which it must not overtake.
    pub fn add_record<T>(self, epoch: u64, store_record: impl FnOnce(bool) -> T) -> T {
        match self.shared.pending.queue_with_write_behind(epoch) {
            Some(queue) => queue.add_record(store_record),
            None => store_record(false),
        }
    }

    /// Registers the object that commits the *drafts*, the writes to open files that only this node has so far, when
    /// held output waits for them. Only the first call counts.
    pub fn set_draft_source(self, source: Weak<dyn DraftSource>) {
        let _ = self.shared.pending.context.draft_source.set(source);
    }

    /// Makes the application's later output wait for a write to the open file at this path. It does nothing without
    /// write-behind. Call it with the lock of the file's draft.
    pub fn add_draft_write(self, path: &[u8]) {
        if let Some(epoch) = self.sole_writer_epoch(path)
            && let Some(queue) = self.shared.pending.queue_with_write_behind(epoch)
        {
            queue.add_draft_write();
        }
    }
}
