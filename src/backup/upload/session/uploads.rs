//! Tracks the databases whose present state a backup *target* (a bucket or a directory) lacks, and their uploads.
//!
//! The target stores a database in *lines*, each a full copy with the later changes, and lists them in its index, the
//! *catalog*. A database goes through these steps:
//!
//! 1. In each *round*, about every second, [`UploadSession::find_pending`] compares the cluster with the catalog. A
//!    database that has changed becomes [`Pending`], and is queued.
//! 2. [`UploadSession::start_upload`] makes a job for it. The job takes the line's writer along, if there is one.
//! 3. [`UploadSession::finish_upload`] takes the writer back, and records how far the line reaches. The database stays
//!    pending if the upload has failed, or if it has changed again.
//!
//! One database, the *tree*, stores the ordinary files, and refers to *blocks*, the pieces of large files. A block is
//! *lost* if no node could provide it for the upload. The tree becomes pending again for each retry of such blocks.

use std::collections::BTreeSet;
use std::time::Instant;

use super::{FULL_COPY_PERIOD_MS, UploadSession};
use crate::cluster::{DatabaseVersion, Pause};
use crate::error::BackupError;
use crate::upload::job::{Job, Upload};
use litefs_py_base::DatabaseName;
use litefs_py_config::BackupSettings;

/// The longest delay before an upload is retried.
const UPLOAD_DELAY_MAX_MS: i64 = 30_000;

/// Lost blocks are looked for again this often.
const BLOCK_RETRY_PERIOD_MS: i64 = 60_000;

/// A database that cannot be read is reported as a failure after this long.
const BUSY_REPORTED_MS: i64 = 10_000;

/// How far the target lags: it has everything up to the Raft log entry `index`, and has lacked something since `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backlog {
    pub index: u64,
    pub since: Instant,
}

/// A database whose present state the target does not have yet.
pub struct Pending {
    backlog: Backlog,
    running: Option<RunningUpload>,
    failure: Option<Failure>,
}

#[derive(Clone, Copy)]
struct RunningUpload {
    /// The `wanted_at` of the round that has started it.
    round: Instant,
    /// The entry of the Raft log that the target will have if it succeeds.
    index: u64,
}

/// The last error of a database's uploads, with the time of the first in a row, and of the next attempt.
struct Failure {
    error: BackupError,
    first_ms: i64,
    retry_ms: i64,
}

/// Tracks the retries of lost blocks. A retry is outstanding while `answered < requested`, and the next upload of the
/// tree carries it out. These are counters and not a flag, so that a request that arrives during an upload gets a retry
/// of its own.
#[derive(Default)]
pub struct BlockRetries {
    /// The number of the last request, from the timer or from [`UploadSession::expedite`].
    requested: u64,
    /// The value that `requested` had when the last successful retry began.
    answered: u64,
    /// When the timer makes the next request.
    due_ms: i64,
}

impl BlockRetries {
    /// Requests a retry if the timer has run out, and none is outstanding.
    pub fn request_if_due(&mut self, now_ms: i64) {
        if self.answered == self.requested && self.due_ms <= now_ms {
            self.requested += 1;
        }
    }
}

impl UploadSession {
    /// Reads the committed states into `wanted`, and rebuilds `pending` and `queue` from them.
    pub(super) fn find_pending(&mut self, settings: &BackupSettings, now_ms: i64) {
        self.wanted_at = Instant::now();
        // A database that becomes pending now was still up to date at the last moment.
        let backlog = Backlog { index: self.moment_index, since: self.wanted_at };
        self.wanted = self.context.cluster.committed();
        self.wanted.databases.retain(|name, _| !settings.excludes(name));
        let wanted = &self.wanted.databases;
        self.pending.retain(|name, pending| pending.running.is_some() || wanted.contains_key(name));
        self.close_lines(now_ms);
        for (name, version) in &self.wanted.databases {
            if !self.is_backed_up(name, version) {
                let pending = Pending { backlog, running: None, failure: None };
                self.pending.entry(name.clone()).or_insert(pending);
            } else if self.pending.get(name).is_some_and(|pending| pending.running.is_none()) {
                self.pending.remove(name);
            }
        }
        self.rebuild_queue(now_ms);
    }

    /// Queues the pending databases that have no running upload, and do not wait for a retry.
    fn rebuild_queue(&mut self, now_ms: i64) {
        let is_due = |pending: &Pending| {
            pending.running.is_none()
                && pending.failure.as_ref().is_none_or(|failure| failure.retry_ms <= now_ms)
        };
        let mut due: Vec<_> = self.pending.iter().filter(|(_, pending)| is_due(pending)).collect();
        // The database that has waited longest goes next, and those that keep failing go last.
        due.sort_by_key(|(_, pending)| {
            (pending.failure.as_ref().map(|failure| failure.retry_ms), pending.backlog)
        });
        self.queue = due.into_iter().map(|(name, _)| name.clone()).collect();
        // A second, stable sort puts the databases that only extend their line in front, so that their read
        // transactions begin while commits are still paused.
        self.queue.make_contiguous().sort_by_key(|name| !self.writers.contains_key(name));
    }

    /// Whether the target has this state of the database, or a later one, in a line that can be trusted.
    fn is_backed_up(&self, name: &DatabaseName, version: &DatabaseVersion) -> bool {
        if self.must_retry_blocks(name) {
            return false;
        }
        let Some(line) = self.catalog.live_line(name) else { return false };
        // An upload reads the database as it is by then, so it may have sent a later state than was asked for.
        let has_sent_this_or_later =
            self.writers.get(name).is_some_and(|writer| writer.stored.covers(version));
        !line.is_stale
            && !line.is_damaged
            && (line.position == version.position || has_sent_this_or_later)
    }

    /// Whether this database's line lacks lost blocks, and a retry for those is outstanding. Only the tree has blocks.
    pub(super) fn must_retry_blocks(&self, name: &DatabaseName) -> bool {
        self.block_retries.answered < self.block_retries.requested
            && self.catalog.live_line(name).is_some_and(|line| line.lacks_blocks)
    }

    /// Marks a pending database as being uploaded, and returns the job for that.
    pub(super) fn start_upload(
        &mut self,
        database: DatabaseName,
        pause: Option<&Pause>,
        now_ms: i64,
    ) -> Option<Job> {
        let wanted = *self.wanted.databases.get(&database)?;
        self.pending.get_mut(&database)?.running =
            Some(RunningUpload { round: self.wanted_at, index: self.wanted.index });
        // The job may build on the live line only if its full copy is intact, and less than a day old.
        let previous_line = self
            .catalog
            .live_line(&database)
            .filter(|line| !line.is_damaged && now_ms - line.full_copy_ms < FULL_COPY_PERIOD_MS)
            .cloned();
        let writer = self.writers.remove(&database);
        let latest_catalog_ms = self.catalog.summary.time_ms;
        let damaged_blocks =
            if database.is_tree() { self.damaged_blocks.clone() } else { BTreeSet::new() };
        Some(Job::Upload(Box::new(Upload {
            damaged_blocks,
            is_inherited: self.inherited.contains(&database),
            block_retry: self.must_retry_blocks(&database).then_some(self.block_retries.requested),
            database,
            wanted,
            writer,
            previous_line,
            latest_catalog_ms,
            pause: pause.cloned(),
            new_line: None,
        })))
    }

    /// Records how far an upload has come, which may be part of the way even if it has failed.
    pub(super) fn finish_upload(
        &mut self,
        upload: Upload,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) {
        let Upload {
            database, writer, is_inherited, new_line, damaged_blocks, block_retry, ..
        } = upload;
        if !is_inherited {
            self.inherited.remove(&database);
        }
        if let Some(request) = block_retry
            && outcome.is_ok()
        {
            self.block_retries.answered = request;
            self.block_retries.due_ms = now_ms + BLOCK_RETRY_PERIOD_MS;
        }
        // Only now does the target have all of a new line's first state, so that the catalog may list it.
        if let Some(info) = new_line {
            self.catalog.change(&database).lines.push(info);
            self.damaged_blocks.retain(|id| !damaged_blocks.contains(id));
            self.must_write_catalog = true;
        }
        // Take the writer back, and copy its progress into the catalog.
        if let Some(writer) = writer {
            self.catalog.change_line(&database, |line| {
                self.must_write_catalog |= line.lacks_blocks != writer.lacks_blocks();
                self.must_write_catalog |= line.needs_bridge != writer.needs_bridge();
                line.needs_bridge = writer.needs_bridge();
                line.position = writer.stored.position;
                line.lacks_blocks = writer.lacks_blocks();
            });
            // `time_ms` covers every file that may have arrived, and `stored_ms` only those that certainly have.
            self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(writer.time_ms);
            let arrived_ms = outcome.is_ok().then_some(writer.time_ms);
            self.catalog.summary.stored_ms = self.catalog.summary.stored_ms.max(arrived_ms);
            self.moments.note_stored(&database, Some(writer.stored.position));
            self.writers.insert(database.clone(), writer);
        }
        self.update_pending(&database, outcome, now_ms);
    }

    /// Ends the running upload of a pending database. It stays pending if the upload has failed, or if a later round
    /// wants a newer state by now.
    fn update_pending(
        &mut self,
        database: &DatabaseName,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) {
        // `Busy` means that the database could not be read on this node, which is no failure of the target.
        let is_busy = matches!(outcome, Err(BackupError::Busy(_)));
        self.must_check_claim |= !is_busy;
        let wanted = self.wanted.databases.get(database);
        let is_complete = wanted.is_some_and(|version| self.is_backed_up(database, version));
        let Some(pending) = self.pending.get_mut(database) else { return };
        let ended_upload = pending.running.take();
        let failure = pending.failure.take();
        match outcome {
            Ok(()) if is_complete => _ = self.pending.remove(database),
            Ok(()) => {
                if let Some(RunningUpload { round, index }) = ended_upload {
                    pending.backlog = Backlog { index, since: round };
                }
            }
            Err(error) => {
                let first_ms = failure.map_or(now_ms, |failure| failure.first_ms);
                // Exponential back-off: the delay is as long as the uploads have been failing, so it doubles each time.
                let delay_ms =
                    if is_busy { 0 } else { (now_ms - first_ms).min(UPLOAD_DELAY_MAX_MS) };
                pending.failure = Some(Failure { error, first_ms, retry_ms: now_ms + delay_ms });
            }
        }
    }

    /// For somebody who waits for the backup: makes the next round retry everything that has failed, and contact the
    /// target even if nothing is new.
    pub fn expedite(&mut self) {
        self.must_check_claim = true;
        self.is_awaited = true;
        self.block_retries.requested += 1;
        for failure in self.pending.values_mut().filter_map(|pending| pending.failure.as_mut()) {
            failure.retry_ms = 0;
        }
    }

    /// The backlog of the database that lags most.
    pub(super) fn oldest_backlog(&self) -> Option<Backlog> {
        self.pending.values().map(|pending| pending.backlog).min()
    }

    /// Whether the target cannot reach the log entry `index` before some running upload has ended.
    pub fn is_sending(&self, index: u64) -> bool {
        self.pending
            .values()
            .any(|pending| pending.running.is_some() && pending.backlog.index < index)
    }

    /// Whether an upload of this database is running.
    pub(super) fn is_uploading(&self, name: &DatabaseName) -> bool {
        self.pending.get(name).is_some_and(|pending| pending.running.is_some())
    }

    /// Whether the next upload only extends a line, and so needs no full copy.
    pub fn extends_next(&self) -> bool {
        self.queue.front().is_some_and(|name| self.writers.contains_key(name))
    }

    /// Whether an upload that the last round has started still runs.
    pub fn is_round_running(&self) -> bool {
        let mut running = self.pending.values().filter_map(|pending| pending.running);
        running.any(|upload| upload.round == self.wanted_at)
    }

    /// Why a database does not get to the target, or a long-term restore point is not copied.
    pub fn failure(&self) -> Option<&BackupError> {
        let failures = self.pending.values().filter_map(|pending| pending.failure.as_ref());
        let now_ms = self.context.cluster.now_ms();
        let mut reported = failures.filter(|failure| {
            !matches!(failure.error, BackupError::Busy(_))
                || now_ms - failure.first_ms >= BUSY_REPORTED_MS
        });
        reported.next().map(|failure| &failure.error).or(self.retention.failure.as_ref())
    }
}
