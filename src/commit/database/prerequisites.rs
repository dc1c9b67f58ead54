//! Collects what has to reach the cluster before a transaction is proposed to the Raft log, or together with it.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};

use super::shared::Shared;
use crate::consensus::stage::StagedPayload;
use crate::settings::STALL_TIMEOUT;
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::{Batch, Payload};

/// What has to reach the cluster before a transaction, or together with it.
pub struct Prerequisites {
    /// The work that has to succeed before the transaction is proposed, which returns true if it has. `None` means that
    /// there is no such work.
    pub preparation: Option<BoxFuture<'static, bool>>,
    /// The earlier changes of ordinary files that go into the transaction's own log entry.
    pub batch: Option<Batch>,
}

impl Prerequisites {
    /// The preparation has up to four steps:
    ///
    /// 1. It commits the application's earlier changes of ordinary files (*records*), unless they can share the
    ///    transaction's log entry. Otherwise a row that names a file could survive a crash without that file.
    /// 2. If the COMMIT keeps a directory locked and has no `timeout`, it confirms that a quorum answers now. Otherwise
    ///    an outage would block every `open` in that directory.
    /// 3. It sends the file of a *staged* transaction, one too large for a log entry, to the other nodes.
    /// 4. It waits for the write-behind commits of other databases, which the transaction must not overtake.
    pub fn collect(
        shared: &Arc<Shared>,
        name: &DatabaseName,
        payload: &Payload,
        timeout: Option<Duration>,
        locks_directory: bool,
    ) -> Self {
        let Self { preparation, batch } =
            prepare_files_and_quorum(shared, name, payload, timeout, locks_directory);
        let pending_timeout =
            if locks_directory { timeout.or(Some(STALL_TIMEOUT)) } else { timeout };
        Self {
            preparation: shared.then_wait_for_pending(name, pending_timeout, preparation),
            batch,
        }
    }
}

fn prepare_files_and_quorum(
    shared: &Arc<Shared>,
    name: &DatabaseName,
    payload: &Payload,
    timeout: Option<Duration>,
    locks_directory: bool,
) -> Prerequisites {
    let (commit_records, batch) = match shared.pending.announce_batch_for_commit(name) {
        // There are no earlier records, or they fit into the transaction's entry.
        Ok(batch) => (None, batch),
        // These records need log entries of their own.
        Err(earlier) => {
            let shared = Arc::clone(shared);
            let committed = async move { shared.commit_records(&earlier).await.unwrap_or(false) };
            (Some(committed.boxed()), None)
        }
    };
    let staged = StagedPayload::from_payload(payload);
    let must_confirm_quorum = locks_directory && timeout.is_none();
    // `is_fresh` means that a quorum has answered just now.
    if staged.is_none() && (!must_confirm_quorum || shared.contact().is_fresh()) {
        return Prerequisites { preparation: commit_records, batch };
    }
    let shared = Arc::clone(shared);
    let preparation = async move {
        if OptionFuture::from(commit_records).await == Some(false) {
            return false;
        }
        if must_confirm_quorum && !shared.contact().confirm().await {
            return false;
        }
        let Some(staged) = staged else { return true };
        while !staged.distribute(&shared.group, timeout.unwrap_or(STALL_TIMEOUT)).await {
            // The leader has not got the file. This is retried only while the quorum is missing, and only if the COMMIT
            // may wait without limit. A leader that has a quorum and still refuses the file may never take it.
            if timeout.is_some() || locks_directory || shared.has_recent_quorum() {
                return false;
            }
            // A staged file that no log entry names would be removed after a while.
            staged.postpone_removal(&shared.group);
        }
        true
    };
    Prerequisites { preparation: Some(Box::pin(preparation)), batch }
}
