//! Reports on every node how far the backup is in each *target*, which is a bucket or a directory.
//!
//! [`Backups`] is the node's backup service, and its `settings` list the targets. [`Backups::status`] has two sources:
//!
//! - On the leader, `uploaders` has one running uploader for each target. `uploader_reports` reads their progress.
//! - A follower runs `poll_leader`, and keeps the last answer for each target in `leader_reports`, as a
//!   [`PolledStatus`].
//!
//! In a status, `behind_ms` says for how long the target has lacked committed changes. A *drill* is an automatic test
//! restore, and `proven_ms` is the time at which a drill of all databases last found nothing wrong.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Backups;
use crate::backup::messages::{ANSWER_TIMEOUT, PeerError, StatusCall, TargetReport};
use litefs_py_backup::{UploadProgress, Uploader};
use litefs_py_base::NodeId;
use litefs_py_base::engine::BackupStatus;
use litefs_py_config::BackupTarget;
use litefs_py_mesh::Call;

/// How often a follower asks the leader how far the backup is.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// How long a follower waits for a report before it calls that a failure. A new leader needs a moment.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(5);

/// A target whose state is unknown counts as at least this far behind, because 0 would mean that it is up to date.
const UNKNOWN_BEHIND_MS: u64 = 1;

/// A follower's copy of the status of one target.
#[derive(Clone, Default)]
pub(super) struct PolledStatus {
    status: BackupStatus,
    /// Since when the leader has not reported on the target. `None` if the last poll succeeded.
    missing_since: Option<Instant>,
}

impl PolledStatus {
    /// Returns the status as of now. While the leader does not report, the backup counts as falling behind. That is shown
    /// as a failure only after [`REPORT_DELAY_MAX`].
    fn into_current_status(self) -> BackupStatus {
        let Self { status, missing_since } = self;
        let Some(missing_since) = missing_since else { return status };
        let is_recent = missing_since.elapsed() < REPORT_DELAY_MAX;
        BackupStatus {
            behind_ms: status.behind_ms + elapsed_ms(Some(missing_since)).max(UNKNOWN_BEHIND_MS),
            failure: if is_recent { None } else { status.failure },
            ..status
        }
    }
}

impl Backups {
    /// Returns the status of each target, from this node's uploaders or else from the leader's reports.
    pub fn status(&self) -> Vec<BackupStatus> {
        let from_leader =
            self.leader_reports.lock().clone().into_iter().map(PolledStatus::into_current_status);
        let statuses: Vec<_> = self
            .uploader_reports()
            .into_iter()
            .map(|(status, _)| status)
            .chain(from_leader)
            .collect();
        let status_of = |BackupTarget { url, .. }: &BackupTarget| {
            let status = statuses.iter().find(|status| status.url == *url).cloned();
            status.unwrap_or(BackupStatus {
                url: url.clone(),
                behind_ms: UNKNOWN_BEHIND_MS,
                ..Default::default()
            })
        };
        self.settings.borrow().targets.iter().map(status_of).collect()
    }

    /// The status of this node's own uploaders. There are none on a follower. A [`TargetReport`] pairs a status with
    /// the uploader's `claim`, the token with which this leader has claimed the backup. No node reads the claim from a
    /// report, but release 0.5.0 expects it in the message.
    pub(super) fn uploader_reports(&self) -> Vec<TargetReport> {
        let report_of = |(target, uploader): &(BackupTarget, Arc<Uploader>)| {
            let UploadProgress {
                behind_since,
                failure,
                stored_ms,
                restorable_from_ms,
                claim,
                last_recorded_round_start: last_success,
                drill,
                last_good_drill_ms: proven_ms,
                ..
            } = uploader.progress().borrow().clone();
            let (drill_node, drill_failure) =
                drill.map_or_default(|drill| (Some(drill.node), drill.failure));
            let url = target.url.clone();
            // Until a round of uploads has brought the backup's index up to date, the target's state is unknown.
            let behind_ms_min = if last_success.is_some() { 0 } else { UNKNOWN_BEHIND_MS };
            let behind_ms = elapsed_ms(behind_since).max(behind_ms_min);
            (
                BackupStatus {
                    url,
                    behind_ms,
                    failure,
                    stored_ms,
                    restorable_from_ms,
                    proven_ms,
                    drill_node,
                    drill_failure,
                },
                claim,
            )
        };
        self.uploaders.borrow().iter().map(report_of).collect()
    }

    /// Polls the leader for the status of the targets, until this future is dropped.
    pub(super) async fn poll_leader(&self, targets: &[BackupTarget], leader: Option<NodeId>) {
        if targets.is_empty() {
            return self.leader_reports.lock().clear();
        }
        loop {
            let reports = match leader.filter(|id| *id != self.context.peers.own_id()) {
                Some(leader) => StatusCall::call(&self.context.peers, leader, &(), ANSWER_TIMEOUT)
                    .await
                    .map_err(PeerError::Call),
                None => Err(PeerError::NoLeader),
            };
            self.record_reports(targets, reports.as_deref());
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Stores the result of a poll. A target without a report keeps its last status, with the reason as its failure.
    fn record_reports(
        &self,
        targets: &[BackupTarget],
        reports: Result<&[TargetReport], &PeerError>,
    ) {
        let mut stored = self.leader_reports.lock();
        let updated_report = |BackupTarget { url, .. }: &BackupTarget| {
            let why = match reports.map(|all| all.iter().find(|(status, _)| status.url == *url)) {
                Ok(Some((status, _))) => return PolledStatus { status: status.clone(), missing_since: None },
                Ok(None) => {
                    "the leader does not have this target; litefs-py config set gives it to all nodes"
                        .to_owned()
                }
                Err(why) => format!("the leader cannot be asked: {why}"),
            };
            let last =
                stored.iter().find(|last| last.status.url == *url).cloned().unwrap_or_default();
            PolledStatus {
                status: BackupStatus { url: url.clone(), failure: Some(why), ..last.status },
                missing_since: last.missing_since.or(Some(Instant::now())),
            }
        };
        *stored = targets.iter().map(updated_report).collect();
    }
}

fn elapsed_ms(since: Option<Instant>) -> u64 {
    since.map_or(0, |since| since.elapsed().as_millis() as u64)
}
