//! Turns write-behind on for the applications whose guard has an output gate, and serves that gate.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::messages::unavailable;
use litefs_py_base::applications::{
    ApplicationError, GuardReport, InstanceReport, SettleRequest, Settled,
};
use litefs_py_commit::{AllDatabases, AllPending, Unsettled};
use litefs_py_files::Files;
use litefs_py_mesh::output_gate::OutputGate;

/// How long one request waits for a quorum. The guard then asks again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

pub struct WriteBehind {
    pub databases: Arc<AllDatabases>,
    pub files: Arc<Files>,
}

impl WriteBehind {
    fn pending(&self) -> &AllPending {
        &self.databases.shared().pending
    }

    /// Returns the id of the epoch's output gate, for its guard.
    pub fn offer_gate(&self, epoch: u64) -> Option<u32> {
        let failed = |error: &_| tracing::warn!(%error, "the counters of an output gate cannot be made beside api.socket");
        self.pending().open(epoch).inspect_err(failed).ok()?.gate_id()
    }

    /// The gate for the clients that come through other nodes.
    pub fn gate(&self, epoch: u64) -> Option<Arc<dyn OutputGate>> {
        self.pending().of(epoch).map(|changes| changes as _)
    }

    /// Rule 208: nothing returns early before the guard holds the application's answers.
    pub fn follow(&self, report: &GuardReport) {
        let changes = match report.instance {
            InstanceReport::Running { epoch, .. } if report.write_behind => {
                self.pending().of(epoch)
            }
            _ => None,
        };
        let gated =
            changes.filter(|it| it.gate_id().is_some_and(|id| Some(id) == report.output_gate));
        self.files.set_write_behind(&report.options.directory, gated.is_some());
        if let Some(changes) = gated.filter(|_| report.commits_behind) {
            changes.allow_commits();
        }
    }

    /// Rule 205: whether the instance of this epoch has built on commits that are lost.
    pub fn has_lost_commits(&self, epoch: u64) -> bool {
        self.pending().of(epoch).is_some_and(|changes| changes.is_refused())
    }

    /// Lets the last answers of an instance that has stopped pass the gate, also after its grant is released.
    pub async fn settle_epoch(&self, epoch: u64) -> Result<(), ApplicationError> {
        let Some(changes) = self.pending().of(epoch) else { return Ok(()) };
        match timeout(SETTLE_TIMEOUT, changes.settle(changes.made())).await {
            // A file that cannot be stored goes to `lost+found` later, and its answers never pass.
            Ok(Ok(_) | Err(Unsettled::Lost | Unsettled::Unpublished)) => Ok(()),
            _ => Err(unavailable(&Unsettled::NotYet)),
        }
    }

    pub async fn settle(&self, request: SettleRequest) -> Result<Settled, ApplicationError> {
        let SettleRequest { epoch, output_gate, mark } = request;
        let lost = || ApplicationError::Refused(Unsettled::Lost.to_string());
        let known = self.pending().of(epoch);
        if known.is_none() && !self.pending().is_granted(epoch) {
            let has_ended = self.pending().has_ended(epoch);
            return Err(if has_ended { lost() } else { unavailable(&Unsettled::NotYet) });
        }
        let changes = known.unwrap_or_else(|| self.pending().of_any(epoch));
        let settled = async {
            if changes.gate_id() == Some(output_gate) {
                return changes.settle(mark).await;
            }
            // The guard has the numbers of a file that was removed, and no change has been added to those since.
            changes.settle_all().await.map(|()| mark)
        };
        match timeout(SETTLE_TIMEOUT, settled).await {
            Ok(Ok(number)) => Ok(Settled { number }),
            Ok(Err(Unsettled::Lost)) => Err(lost()),
            Ok(Err(reason)) => Err(unavailable(&reason)),
            Err(_) => Err(unavailable(&Unsettled::NotYet)),
        }
    }
}
