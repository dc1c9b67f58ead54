//! Turns write-behind on for an application, and answers its guard's requests to wait for a quorum.
//!
//! With *write-behind*, an application's changes return before a quorum has them. That is safe because of the *output
//! gate* in its *guard*, the process that supervises it and forwards its clients. The gate holds each answer to a client
//! until the changes before it are *settled*, which means committed on a quorum.
//!
//! An application runs on this node under a *grant* from the Raft log, and the grant's number is its *epoch*. For each
//! epoch, the node keeps a queue of the application's numbered changes. The steps are:
//!
//! 1. Before the application starts, [`WriteBehind::create_counters`] gives the queue a file that the guard maps into
//!    its memory. From the counters in it, the guard sees which changes are made and which are settled. The file has a
//!    random id, the *gate id*, which is `counters_id` in the queue and `output_gate` in the guard's messages.
//! 2. When the guard reports that it uses that file, [`WriteBehind::apply_report`] turns write-behind on.
//! 3. If an answer has to wait, the guard calls [`WriteBehind::settle`] with a *mark*, the number of the last change
//!    before the answer.
//! 4. When the application has stopped, [`WriteBehind::settle_epoch`] waits for its last changes.
//!
//! `queue_with_write_behind` finds only a queue that counts its changes, which it does from step 1 on.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::messages::unavailable;
use litefs_py_base::applications::{
    ApplicationError, GuardReport, InstanceReport, SettleRequest, Settled,
};
use litefs_py_commit::{AllDatabases, PendingQueues, Unsettled};
use litefs_py_files::Files;
use litefs_py_mesh::output_gate::OutputGate;

/// How long one request waits for a quorum. The guard then asks again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects the guards' output gates to the pending changes of the write path.
pub struct WriteBehind {
    /// The node's SQLite databases. Their shared state has the queues.
    pub databases: Arc<AllDatabases>,
    /// The node's ordinary files.
    pub files: Arc<Files>,
}

impl WriteBehind {
    /// The queues of all epochs.
    fn pending(&self) -> &PendingQueues {
        &self.databases.shared().pending
    }

    /// Creates the counters that the epoch's output gate shares with this node, and returns their gate id for the guard.
    /// Returns `None` if that fails.
    pub fn create_counters(&self, epoch: u64) -> Option<u32> {
        match self.pending().begin_counting_epoch(epoch) {
            Ok(queue) => queue.counters_id(),
            Err(error) => {
                tracing::warn!(%error, "the counters of an output gate cannot be made beside api.socket");
                None
            }
        }
    }

    /// Returns the gate for the clients that come through other nodes, which this node relays without the guard. The queue
    /// itself serves as that gate.
    pub fn gate(&self, epoch: u64) -> Option<Arc<dyn OutputGate>> {
        self.pending().queue_with_write_behind(epoch).map(|queue| queue as _)
    }

    /// Turns write-behind on or off according to a guard's report. It is on only while the guard confirms that it uses
    /// this epoch's gate, because an answer could otherwise overtake the change that it reports.
    pub fn apply_report(&self, report: &GuardReport) {
        let queue = match report.instance {
            InstanceReport::Running { epoch, .. } if report.write_behind => {
                self.pending().queue_with_write_behind(epoch)
            }
            _ => None,
        };
        let gated_queue = queue
            .filter(|queue| queue.counters_id().is_some_and(|id| Some(id) == report.output_gate));
        // This call concerns only the changes of ordinary files. SQLite's commits return early only with
        // `--write-behind=all`, for which the guard sets `commits_behind`.
        self.files.set_write_behind(&report.options.directory, gated_queue.is_some());
        if report.commits_behind
            && let Some(queue) = gated_queue
        {
            queue.allow_commits();
        }
    }

    /// Whether the Raft log has refused commits that had already returned to the application in this epoch. The
    /// application must then be stopped.
    pub fn has_lost_commits(&self, epoch: u64) -> bool {
        self.pending().queue_with_write_behind(epoch).is_some_and(|queue| queue.is_refused())
    }

    /// Waits until all changes of a stopped application are settled or lost. That has to precede the release of its
    /// grant, so that its last answers can still pass the gate afterwards.
    pub async fn settle_epoch(&self, epoch: u64) -> Result<(), ApplicationError> {
        let Some(queue) = self.pending().queue_with_write_behind(epoch) else { return Ok(()) };
        let last_change = queue.made();
        match timeout(SETTLE_TIMEOUT, queue.settle(last_change)).await {
            // Waiting would not help after these two errors, and the answers that depend on the changes never pass the
            // gate. `Lost` means that the grant has ended. `Unpublished` means that the writes to an open file cannot be
            // stored. Those go to `lost+found` later.
            Ok(Ok(_) | Err(Unsettled::Lost | Unsettled::Unpublished)) => Ok(()),
            _ => Err(unavailable(&Unsettled::NotYet)),
        }
    }

    /// Waits until a quorum has the changes up to the request's mark. `Refused` means that they are lost, and
    /// `Unavailable` that the guard should ask again.
    pub async fn settle(&self, request: SettleRequest) -> Result<Settled, ApplicationError> {
        let SettleRequest { epoch, output_gate: gate_id, mark } = request;
        let lost = || ApplicationError::Refused(Unsettled::Lost.to_string());
        let queue = match self.pending().queue_with_write_behind(epoch) {
            Some(queue) => queue,
            // The grant is valid, but the file of counters was removed while the guard used it, so this daemon has not
            // found it. From now on the queue counts in memory, and has no gate id.
            None if self.pending().is_granted(epoch) => {
                self.pending().begin_counting_in_memory(epoch)
            }
            None if self.pending().has_ended(epoch) => return Err(lost()),
            // This node has not applied the grant's log entry yet.
            None => return Err(unavailable(&Unsettled::NotYet)),
        };
        let settled = async {
            if queue.counters_id() == Some(gate_id) {
                return queue.settle(mark).await;
            }
            // The gate ids differ, so the guard has read its mark from a removed file, and the number means nothing in
            // this queue. But the changes that the mark stands for were all made before now. So waiting for all changes
            // covers them.
            queue.settle_all().await.map(|()| mark)
        };
        match timeout(SETTLE_TIMEOUT, settled).await {
            Ok(Ok(number)) => Ok(Settled { number }),
            Ok(Err(Unsettled::Lost)) => Err(lost()),
            Ok(Err(reason)) => Err(unavailable(&reason)),
            Err(_) => Err(unavailable(&Unsettled::NotYet)),
        }
    }
}
