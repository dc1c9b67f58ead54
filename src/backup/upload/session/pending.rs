//! Lists the databases whose present state a backup *target* (a bucket or a directory) lacks, and orders their uploads.
//!
//! In each *round*, about every second, the leader adds the databases that have changed, and rebuilds the queue. A
//! *pending* database is queued, is being uploaded, or waits for a retry. It leaves the list when an upload succeeds,
//! unless it has changed again meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use crate::error::BackupError;
use litefs_py_base::DatabaseName;

/// The longest delay before an upload is retried.
const UPLOAD_DELAY_MAX_MS: i64 = 30_000;

/// A database that cannot be read is reported as a failure after this long.
const BUSY_REPORTED_MS: i64 = 10_000;

/// How far the target lags: it has everything up to the Raft log entry `index`, and has lacked something since `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backlog {
    pub index: u64,
    pub since: Instant,
}

/// A database whose present state the target does not have yet.
struct Pending {
    backlog: Backlog,
    running: Option<RunningUpload>,
    failure: Option<Failure>,
}

/// An upload that has begun and not ended.
#[derive(Clone, Copy)]
pub struct RunningUpload {
    /// Identifies the round that has started it.
    pub round_began: Instant,
    /// The entry of the Raft log that the target will have if it succeeds.
    pub index: u64,
}

/// The last error of a database's uploads, with the time of the first in a row, and of the next attempt.
struct Failure {
    error: BackupError,
    first_ms: i64,
    retry_ms: i64,
}

/// All pending databases.
#[derive(Default)]
pub struct PendingDatabases {
    by_name: BTreeMap<DatabaseName, Pending>,
    /// Those whose upload can begin, in order.
    queue: VecDeque<DatabaseName>,
}

impl PendingDatabases {
    /// Adds a database. One that is pending already keeps its older backlog.
    pub fn add(&mut self, name: &DatabaseName, backlog: Backlog) {
        let pending = Pending { backlog, running: None, failure: None };
        self.by_name.entry(name.clone()).or_insert(pending);
    }

    pub fn remove_unless_uploading(&mut self, name: &DatabaseName) {
        if !self.is_uploading(name) {
            self.by_name.remove(name);
        }
    }

    /// Removes the databases that the backup no longer wants, unless they are being uploaded.
    pub fn remove_unwanted(&mut self, is_wanted: impl Fn(&DatabaseName) -> bool) {
        self.by_name.retain(|name, pending| pending.running.is_some() || is_wanted(name));
    }

    /// Queues the databases that have no running upload, and do not wait for a retry. `is_incremental` tells whether
    /// the upload of a database will send only its changes.
    pub fn rebuild_queue(&mut self, now_ms: i64, is_incremental: impl Fn(&DatabaseName) -> bool) {
        let is_due = |pending: &Pending| {
            pending.running.is_none()
                && pending.failure.as_ref().is_none_or(|failure| failure.retry_ms <= now_ms)
        };
        let mut due: Vec<_> = self.by_name.iter().filter(|(_, pending)| is_due(pending)).collect();
        // The database that has waited longest goes next, and those that keep failing go last.
        due.sort_by_key(|(_, pending)| {
            (pending.failure.as_ref().map(|failure| failure.retry_ms), pending.backlog)
        });
        self.queue = due.into_iter().map(|(name, _)| name.clone()).collect();
        // The leader pauses commits briefly, so that incremental uploads read all databases as of one log entry. A
        // second, stable sort puts those in front, so that they begin within the pause.
        self.queue.make_contiguous().sort_by_key(|name| !is_incremental(name));
    }

    pub fn queued(&self) -> impl Iterator<Item = &DatabaseName> {
        self.queue.iter()
    }

    pub fn pop_queued(&mut self) -> Option<DatabaseName> {
        self.queue.pop_front()
    }

    /// Records the start of an upload. Returns false if the database is not pending.
    pub fn note_start(&mut self, name: &DatabaseName, upload: RunningUpload) -> bool {
        let Some(pending) = self.by_name.get_mut(name) else { return false };
        pending.running = Some(upload);
        true
    }

    /// Records the end of an upload. `is_up_to_date` says whether the target has the state that the latest round wants.
    pub fn note_end(
        &mut self,
        name: &DatabaseName,
        outcome: Result<(), BackupError>,
        is_up_to_date: bool,
        now_ms: i64,
    ) {
        let Some(pending) = self.by_name.get_mut(name) else { return };
        let ended_upload = pending.running.take();
        let failure = pending.failure.take();
        match outcome {
            Ok(()) if is_up_to_date => _ = self.by_name.remove(name),
            Ok(()) => {
                if let Some(RunningUpload { round_began, index }) = ended_upload {
                    pending.backlog = Backlog { index, since: round_began };
                }
            }
            Err(error) => {
                let first_ms = failure.map_or(now_ms, |failure| failure.first_ms);
                // Exponential back-off: the delay is as long as the uploads have been failing, so it doubles each time.
                let delay_ms =
                    if is_busy(&error) { 0 } else { (now_ms - first_ms).min(UPLOAD_DELAY_MAX_MS) };
                pending.failure = Some(Failure { error, first_ms, retry_ms: now_ms + delay_ms });
            }
        }
    }

    /// Lets the next round retry the failed uploads, whatever their back-off.
    pub fn cancel_back_offs(&mut self) {
        for failure in self.by_name.values_mut().filter_map(|pending| pending.failure.as_mut()) {
            failure.retry_ms = 0;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn contains(&self, name: &DatabaseName) -> bool {
        self.by_name.contains_key(name)
    }

    pub fn names(&self) -> impl Iterator<Item = &DatabaseName> {
        self.by_name.keys()
    }

    /// The backlog of the database that lags most.
    pub fn oldest_backlog(&self) -> Option<Backlog> {
        self.by_name.values().map(|pending| pending.backlog).min()
    }

    pub fn is_uploading(&self, name: &DatabaseName) -> bool {
        self.by_name.get(name).is_some_and(|pending| pending.running.is_some())
    }

    /// Whether the target cannot reach the log entry `index` before some running upload has ended.
    pub fn has_upload_needed_for(&self, index: u64) -> bool {
        self.by_name
            .values()
            .any(|pending| pending.running.is_some() && pending.backlog.index < index)
    }

    /// Whether an upload that this round has started still runs.
    pub fn has_upload_of_round(&self, round_began: Instant) -> bool {
        let mut running = self.by_name.values().filter_map(|pending| pending.running);
        running.any(|upload| upload.round_began == round_began)
    }

    /// Why some database does not get to the target.
    pub fn failure(&self, now_ms: i64) -> Option<&BackupError> {
        let mut failures = self.by_name.values().filter_map(|pending| pending.failure.as_ref());
        let reported = failures.find(|failure| {
            !is_busy(&failure.error) || now_ms - failure.first_ms >= BUSY_REPORTED_MS
        });
        reported.map(|failure| &failure.error)
    }
}

/// Whether the database could not be read on this node, which is no failure of the target.
pub fn is_busy(error: &BackupError) -> bool {
    matches!(error, BackupError::Busy(_))
}
