//! Publishes the status of the backup to one *target* (a bucket or a directory), and logs its failures.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::error::BackupError;
use crate::upload::session::{Coverage, UploadSession};
use crate::upload::uploader::UploadProgress;

/// How often a failure that lasts is logged.
const WARNING_PERIOD: Duration = Duration::from_mins(10);

/// Whether the jobs of the latest round of uploads have all ended.
#[derive(Clone, Copy)]
pub enum RoundState {
    Unfinished,
    Finished,
}

/// The sending side of an [`UploadProgress`].
pub struct StatusReporter {
    url: String,
    progress: watch::Sender<UploadProgress>,
    /// When the present failure, of the target or of one database, was last logged. It is `None` while the backup works.
    failure_logged_at: Option<Instant>,
}

impl StatusReporter {
    pub fn new(url: String, progress: watch::Sender<UploadProgress>) -> Self {
        Self { url, progress, failure_logged_at: None }
    }

    /// Whether the last report was of a failure, of the whole target or of one database.
    pub fn is_failing(&self) -> bool {
        self.failure_logged_at.is_some()
    }

    /// The entry of the Raft log up to which the target was last reported to have everything.
    pub fn complete_index(&self) -> u64 {
        self.progress.borrow().index
    }

    /// Reports that the target lacks something since `now`, unless it was behind already.
    pub fn report_behind(&self, now: Instant) {
        self.progress.send_modify(|progress| _ = progress.behind_since.get_or_insert(now));
    }

    /// Reports what the target has after the round that began at `round_start`.
    pub fn report_round(
        &mut self,
        session: &UploadSession,
        Coverage { complete_index: index, lacking_since }: Coverage,
        round_start: Instant,
        round_state: RoundState,
    ) {
        let summary = &session.catalog.summary;
        let previous = self.progress.borrow().clone();
        let progress = UploadProgress {
            index,
            // As long as `index` does not advance, the target has been behind since the time that was reported before.
            behind_since: lacking_since.map(|since| match previous.behind_since {
                Some(earlier) if index <= previous.index => earlier,
                _ => since,
            }),
            failure: session.failure().map(ToString::to_string),
            last_finished_round_start: match round_state {
                RoundState::Finished => Some(round_start),
                RoundState::Unfinished => previous.last_finished_round_start,
            },
            last_recorded_round_start: Some(round_start),
            stored_ms: summary.stored_ms,
            restorable_from_ms: session.catalog.restorable_from_ms(),
            claim: Some(summary.claim),
            databases: session.catalog.live().count(),
            drill: summary.drill.clone(),
            last_good_drill_ms: summary.last_good_drill_ms,
        };
        self.log_health(progress.failure.as_deref());
        self.progress.send_replace(progress);
    }

    /// Reports that the target as a whole has been failing since `since`.
    pub fn report_target_failure(
        &mut self,
        error: &BackupError,
        since: Instant,
        round_start: Instant,
    ) {
        let why = error.to_string();
        self.log_health(Some(&why));
        self.progress.send_modify(|progress| {
            progress.behind_since.get_or_insert(since);
            progress.failure = Some(why);
            // The failure ends the round, so whoever waits for that round gets the failure as its result.
            progress.last_finished_round_start = Some(round_start);
        });
    }

    /// Logs when the backup begins to fail, again after each [`WARNING_PERIOD`], and when it works again.
    fn log_health(&mut self, failure: Option<&str>) {
        let url = self.url.as_str();
        match failure {
            None if self.failure_logged_at.is_some() => {
                self.failure_logged_at = None;
                tracing::info!(url, "the backup works again");
            }
            Some(why) if self.failure_logged_at.is_none_or(|at| at.elapsed() >= WARNING_PERIOD) => {
                tracing::warn!(url, why, "the backup fails");
                self.failure_logged_at = Some(Instant::now());
            }
            _ => {}
        }
    }
}
