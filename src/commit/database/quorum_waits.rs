//! Finds out whether a quorum is reachable, and waits for the earlier changes that a new one must not overtake.
//!
//! These are methods of [`Shared`], the node's connection to the cluster, which all databases share. They use its Raft
//! `group`, its tokio `runtime`, and `pending`, the queues of the changes that no quorum has yet.
//!
//! Calls that would hang during an outage ask about the quorum first. [`Shared::has_recent_quorum`] only looks at the
//! last answer, and [`Shared::confirm_quorum`] makes a round trip.
//!
//! Two kinds of changes return to a program before their *verdict*, the Raft log's decision to accept or refuse them.
//! *Pending commits* are SQLite transactions of an application that has chosen to be answered early. A *record*
//! describes one change of ordinary files, such as a rename. To *flush* either kind is to send it to the log now.
//!
//! If a program commits a row and then removes a file, the removal must not reach the log before that commit. So a
//! change in an application's directory first flushes the pending commits of that directory, and a change elsewhere
//! flushes all of them.
//!
//! | Method | Flushes | Who waits for the verdict |
//! |---|---|---|
//! | `start_flush` | Pending commits | Nobody |
//! | `commit_pending` | Pending commits | The caller |
//! | `commit_records` | Records | The caller |
//! | `then_wait_for_pending` | Pending commits | A *proposal*, a new entry for the log, before it is sent |

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, OptionFuture, select};

use super::shared::Shared;
use crate::consensus::contact::{QuorumContact, SILENCE_MAX, SILENCE_POLL_INTERVAL};
use crate::errors::unavailable;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::pending::UncommittedRecords;

/// How long [`Shared::commit_records`] waits while a quorum answers. The records may have to wait for earlier ones.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);

/// The work that has to succeed before a proposal is sent. It returns whether it has.
type Preparation = BoxFuture<'static, bool>;

impl Shared {
    /// Whether a quorum has answered within [`SILENCE_MAX`], so that a change of the files is worth trying.
    pub fn has_recent_quorum(&self) -> bool {
        self.contact().has_recent_quorum()
    }

    /// Tracks when a quorum last answered, and can ask one.
    pub(crate) fn contact(&self) -> &QuorumContact {
        &self.proposer.contact
    }

    /// Returns a future that asks whether a quorum answers now, or `None` if one has just answered.
    ///
    /// The kernel keeps a directory locked while it waits for a call such as `unlink`. Such a call makes this check
    /// before it proposes anything, while it can still fail at once. So it does not block the directory in an outage.
    pub(crate) fn quorum_check_if_needed(self: &Arc<Self>) -> Option<BoxFuture<'static, bool>> {
        if self.contact().is_fresh() {
            return None;
        }
        let this = Arc::clone(self);
        Some(async move { this.contact().confirm().await }.boxed())
    }

    /// Fails unless a quorum answers now. It can be awaited on any executor.
    pub async fn confirm_quorum(self: &Arc<Self>) -> Result<(), TransferError> {
        let Some(confirmation) = self.quorum_check_if_needed() else { return Ok(()) };
        match self.runtime.spawn(confirmation).await {
            Ok(true) => Ok(()),
            _ => Err(unavailable("no quorum answers in time")),
        }
    }

    /// Sends the pending commits that a change of this database must not overtake, without waiting for their verdict.
    pub(super) fn start_flush(&self, database: &DatabaseName) {
        // The call sends them even though its future is dropped.
        drop(self.pending.flush_commits_preceding(database.as_str().as_bytes()));
    }

    /// Waits for the verdict on the pending commits that a change at this path must not overtake, and returns whether
    /// they were committed. It can be awaited on any executor.
    ///
    /// # Errors
    /// No quorum answers, or it has not decided within `timeout`.
    pub async fn commit_pending(
        &self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let Some(committed) = self.pending.flush_commits_preceding(path) else { return Ok(true) };
        self.while_quorum_answers(committed, timeout).await
    }

    /// Sends these records to the log. Returns true if each is committed, or has gone to `lost+found` because this node
    /// has lost the right to run its application. False means that the attempt has failed, and is repeated later. It
    /// can be awaited on any executor.
    ///
    /// # Errors
    /// No quorum answers, or it has not decided in time.
    pub async fn commit_records(
        &self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        if records.is_empty() {
            return Ok(true);
        }
        self.while_quorum_answers(self.pending.flush_records(records), RECORDS_TIMEOUT).await
    }

    /// Waits for `decided`, but fails after `timeout`, or when no quorum has answered for [`SILENCE_MAX`].
    async fn while_quorum_answers(
        &self,
        decided: BoxFuture<'static, bool>,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let group = Arc::clone(&self.group);
        let silence = async move {
            while group.time_without_quorum_contact() < SILENCE_MAX {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
        };
        // The caller may run on another executor, and only the timers need tokio. So they get a task of their own,
        // which ends at the timeout or the silence, and the verdict wakes the caller directly.
        let deadline_or_silence =
            self.runtime.spawn(async move { tokio::time::timeout(timeout, silence).await });
        match select(decided, deadline_or_silence).await {
            Either::Left((is_committed, timer_task)) => {
                timer_task.abort();
                Ok(is_committed)
            }
            Either::Right(_) => Err(unavailable("no quorum answers in time")),
        }
    }

    /// Makes a proposal for `database` wait for the pending commits that it must not overtake.
    ///
    /// Those commits are sent at once. The result first runs `preparation`, if there is one, and then waits for their
    /// verdict. It fails if `preparation` does, or if the verdict takes longer than `timeout`.
    pub(crate) fn then_wait_for_pending(
        &self,
        database: &DatabaseName,
        timeout: Option<Duration>,
        preparation: Option<Preparation>,
    ) -> Option<Preparation> {
        let Some(decided) = self.pending.flush_commits_preceding(database.as_str().as_bytes())
        else {
            return preparation;
        };
        Some(Box::pin(async move {
            if OptionFuture::from(preparation).await == Some(false) {
                return false;
            }
            // The verdict itself is ignored. If the log has refused the pending commits, it refuses this proposal too.
            tokio::time::timeout(timeout.unwrap_or(Duration::MAX), decided).await.is_ok()
        }))
    }
}
