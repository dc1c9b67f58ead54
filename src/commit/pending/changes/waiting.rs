//! Waits until an application's changes are *settled*, which means that a quorum has them.
//!
//! With write-behind, the application's writes return before they are replicated, and wait in a queue,
//! [`PendingChanges`], which gives each the next *change number*. The application's supervisor holds the responses to
//! clients back, and uses the queue as its [`OutputGate`]. For example, if change 7 is the newest when the application
//! responds, `until_settled(7)` has to return before the response may leave.
//!
//! [`PendingChanges::settle`] takes up to three steps, one for each kind of change:
//!
//! 1. Writes to an open file stay on this node, as the file's *draft*. `publish_drafts` turns them into changes of the
//!    next two kinds.
//! 2. `flush_commits` sends the SQLite commits as one log entry, a *bundle*, which the log accepts or refuses whole.
//! 3. *Records* describe changes of ordinary files. A bundle takes them along, and `flush_records` sends the rest.
//!
//! `settle_logged` tries step 2 alone, which is usually enough. Otherwise `settle_all_logged` does steps 2 and 3.
//!
//! The queue's `state.draft_writes` tracks the change numbers of step 1, and `state.pending` those of steps 2 and 3.
//! `progress` is a channel with the number up to which the latter are settled. `context` leads to the rest of the node.
//!
//! The queue serves one `epoch`, a period in which this node has the right (the *grant*) to run the application. After
//! that, the log refuses its commits, and its records and drafts go to `lost+found`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use super::PendingChanges;
use litefs_py_logic::pending::Waiter;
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
        if self.state.lock().draft_writes.has_unsettled_up_to(change_number) {
            // Publishing covers the writes up to this number. Later ones may miss it, so they must stay unsettled.
            let last_published = self.newest_change();
            self.publish_drafts().await?;
            // Publishing has turned the writes into records with new change numbers, so the wait has to include those.
            self.settle_logged(self.newest_change()).await?;
            self.update(|state| state.draft_writes.settle(last_published));
        } else {
            self.settle_logged(change_number).await?;
        }
        Ok(self.settled())
    }

    /// Like [`Self::settle`], for all changes so far. The supervisor reads change numbers from a file. If that file was
    /// removed, its numbers mean nothing to this queue, and so it has to wait for everything.
    ///
    /// # Errors
    /// As for [`Self::settle`].
    pub async fn settle_all(self: &Arc<Self>) -> Result<(), Unsettled> {
        self.publish_drafts().await?;
        self.settle_all_logged().await
    }

    /// Turns all writes to open files in the application's directory into records or transactions.
    async fn publish_drafts(&self) -> Result<(), Unsettled> {
        let is_published =
            match (self.context.draft_source(), self.context.directory_of(self.epoch)) {
                (Some(drafts), Some(directory)) => drafts.publish_drafts(directory).await,
                _ => false,
            };
        // After the epoch's end, its drafts go to `lost+found`. Publishing then finds nothing to do and succeeds,
        // although the writes are lost. So the end of the epoch takes precedence over the result.
        if self.context.has_ended(self.epoch) {
            Err(Unsettled::Lost)
        } else if is_published {
            Ok(())
        } else {
            Err(Unsettled::Unpublished)
        }
    }

    /// Settles the commits and records up to `change_number`. Usually one bundle is enough for that.
    async fn settle_logged(self: &Arc<Self>, change_number: u64) -> Result<(), Unsettled> {
        let is_settled = || self.progress.borrow().changes_settled_up_to >= change_number;
        if !is_settled()
            && let Some(committed) = self.flush_commits(change_number, Waiter::Response)
        {
            committed.await;
        }
        // Records without a bundle may be left, or the bundle was refused. `settle_all_logged` handles both.
        if is_settled() { Ok(()) } else { self.settle_all_logged().await }
    }

    /// Settles all commits so far and then all records, and finds out why if that fails.
    async fn settle_all_logged(self: &Arc<Self>) -> Result<(), Unsettled> {
        let newest_change = self.newest_change();
        // Like a system call, this sends the bundle at once, without waiting for further commits.
        if let Some(committed) = self.flush_commits(newest_change, Waiter::SystemCall) {
            // A refusal is noticed below.
            committed.await;
        }
        let records = {
            let store = self.context.record_store().ok_or(Unsettled::NotYet)?;
            self.uncommitted_records(&*store)
        };
        // A record is *decided* once it is committed or has gone to `lost+found`.
        let are_records_decided = match records {
            Some(records) => self.flush_records(records.last_number).await,
            None => true,
        };
        // After the epoch's end, "decided" may mean `lost+found`, so the records cannot count as committed.
        if self.is_refused() || self.context.has_ended(self.epoch) {
            return Err(Unsettled::Lost);
        }
        // The grant may also be missing only because this node has not applied the log entry that gives it yet.
        if !are_records_decided || !self.context.is_granted(self.epoch) {
            return Err(Unsettled::NotYet);
        }
        self.update(|state| state.pending.note_changes_settled(newest_change));
        Ok(())
    }
}

impl OutputGate for PendingChanges {
    /// The number of the newest change that the application has made.
    fn made(&self) -> u64 {
        self.newest_change()
    }

    /// The number up to which all changes are settled.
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
