//! The waits for a quorum to take the changes of an application's write-behind queue ([`PendingChanges`]). Each wait also
//! makes the queue send them sooner.
//!
//! The queue gives each change a *change number*, and a change that a quorum has is *settled*. There are three kinds:
//!
//! | Change | Wait |
//! |---|---|
//! | A SQLite commit. It is sent in a *bundle*, one log entry that takes the records along. | [`PendingChanges::flush_commits`] |
//! | A *record*, which describes a change of ordinary files, and also has a *record number* | [`PendingChanges::flush_records`] |
//! | A write to an open file. It stays in the file's *draft* until that is *published*, which turns it into a record or a transaction. | [`PendingChanges::publish_drafts`] |
//!
//! [`PendingChanges::settle`] waits for all three. The [`OutputGate`] uses it to hold the application's answers back.
//!
//! The queue serves one *epoch*, a period in which this node has the right (the *grant*) to run the application. After
//! that, the log refuses its commits, and its records and drafts go to `lost+found`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use super::PendingChanges;
use litefs_py_logic::pending::{Progress, Waiter};
use litefs_py_mesh::output_gate::OutputGate;

/// The pause before the output gate tries again, after an attempt to settle the changes has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a quorum does not have the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsettled {
    #[error("no quorum has the application's last changes yet")]
    NotYet,
    #[error("what the application has written to an open file cannot be stored yet")]
    Unpublished,
    #[error("the application's last changes are lost, because its grant has ended")]
    Lost,
}

impl PendingChanges {
    fn newest_change(&self) -> u64 {
        self.state.lock().pending.newest_change()
    }

    /// Sends all changes up to `change_number`, and waits until a quorum has them. Returns the number of the last
    /// settled change, which may be higher.
    ///
    /// # Errors
    /// The changes cannot be committed now, or some of them are lost.
    pub async fn settle(self: &Arc<Self>, change_number: u64) -> Result<u64, Unsettled> {
        let includes_draft_writes = self.state.lock().draft_writes.settled() < change_number;
        if includes_draft_writes {
            let newest_before_publishing = self.newest_change();
            self.publish_drafts().await?;
            // Publishing has turned the writes into records with new change numbers, so the wait has to include those.
            self.wait_for_log_up_to(self.newest_change()).await?;
            self.update(|state| state.draft_writes.settle(newest_before_publishing));
        } else {
            self.wait_for_log_up_to(change_number).await?;
        }
        Ok(self.settled())
    }

    /// Like [`Self::settle`], for all changes so far. It does not rely on the change numbers, so it also serves a
    /// supervisor whose file of counters was removed.
    ///
    /// # Errors
    /// As for [`Self::settle`].
    pub async fn settle_all(self: &Arc<Self>) -> Result<(), Unsettled> {
        self.publish_drafts().await?;
        self.wait_for_log().await
    }

    /// Turns all writes to open files in the application's directory into records or transactions.
    async fn publish_drafts(&self) -> Result<(), Unsettled> {
        let is_published = match (self.context.drafts(), self.context.directory_of(self.epoch)) {
            (Some(drafts), Some(directory)) => drafts.publish_drafts(directory).await,
            _ => false,
        };
        // After the epoch's end, its drafts go to `lost+found`. Publishing then finds nothing to do and succeeds,
        // although the writes are lost. So the epoch is checked first.
        if self.context.has_ended(self.epoch) {
            Err(Unsettled::Lost)
        } else if is_published {
            Ok(())
        } else {
            Err(Unsettled::Unpublished)
        }
    }

    /// Sends the commits and records up to `change_number`, and returns when a quorum has them. Drafts are not
    /// included.
    async fn wait_for_log_up_to(self: &Arc<Self>, change_number: u64) -> Result<(), Unsettled> {
        let is_settled = || self.progress.borrow().changes_safe_up_to >= change_number;
        // Usually one bundle settles everything, because it takes the records along.
        if !is_settled()
            && let Some(committed) = self.flush_commits(change_number, Waiter::Response)
        {
            committed.await;
        }
        // Otherwise there are records without a bundle, or the bundle was refused. `wait_for_log` handles both.
        if is_settled() { Ok(()) } else { self.wait_for_log().await }
    }

    /// Sends all commits and records so far, and returns when a quorum has them. Drafts are not included.
    async fn wait_for_log(self: &Arc<Self>) -> Result<(), Unsettled> {
        let newest_change = self.newest_change();
        if let Some(committed) = self.flush_commits(newest_change, Waiter::SystemCall) {
            // A refusal is noticed below.
            committed.await;
        }
        let store = self.context.records().ok_or(Unsettled::NotYet)?;
        let records = self.uncommitted_records(&*store);
        drop(store);
        let are_records_decided = match records {
            Some(records) => self.flush_records(records.last_number).await,
            None => true,
        };
        // After the epoch's end, records also disappear by going to `lost+found`. So they are known to be committed
        // only if the grant still exists.
        if self.is_refused() || self.context.has_ended(self.epoch) {
            return Err(Unsettled::Lost);
        }
        // A grant that has not ended can still be missing, because this node has not applied its entry yet.
        if !are_records_decided || !self.context.is_granted(self.epoch) {
            return Err(Unsettled::NotYet);
        }
        self.update(|state| state.pending.note_changes_safe(newest_change));
        Ok(())
    }

    /// Sends the commits up to `change_number` without the usual delay. The future says whether they were committed.
    /// Returns `None` if none of them is pending.
    ///
    /// `waiter` decides how soon they go. For an `Operation`, such as a sync that may hold a lock, they go at once. For
    /// an `Answer` that the output gate holds, the bundle may wait a moment for the commits of other clients.
    pub(crate) fn flush_commits(
        self: &Arc<Self>,
        change_number: u64,
        waiter: Waiter,
    ) -> Option<BoxFuture<'static, bool>> {
        // This is the change number of the last commit in the bundle that has to be accepted.
        let last_commit = self.update(|state| state.pending.want(change_number, waiter))?;
        let mut progress = self.progress.subscribe();
        Some(Box::pin(async move {
            let is_committed = |progress: &Progress| progress.commits_safe_up_to >= last_commit;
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
            state.pending.want_record(record_number);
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

impl OutputGate for PendingChanges {
    /// The number of the newest change.
    fn made(&self) -> u64 {
        self.newest_change()
    }

    fn settled(&self) -> u64 {
        self.state.lock().settled()
    }

    /// Repeats [`PendingChanges::settle`] until it succeeds. Returns false if the changes are lost.
    fn until_settled(self: Arc<Self>, change_number: u64) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            loop {
                match self.settle(change_number).await {
                    Err(Unsettled::NotYet | Unsettled::Unpublished) => sleep(RETRY_DELAY).await,
                    outcome => return outcome.is_ok(),
                }
            }
        })
    }
}
