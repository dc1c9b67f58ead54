//! Decides what the Raft leader uploads to one backup *target* (a bucket or a directory), and keeps the target's index,
//! the *catalog*, up to date.
//!
//! The target stores a database in *lines*. A line is a directory with one full copy and the later changes, such as
//! `app.db/2026-11-29T12-00-00.000Z-5f3a9c01/`. An upload usually extends the database's newest line. About once a day,
//! it begins a new one. Ordinary files are stored in a database too, the *tree*, and the content of large files in
//! separate *blocks*.
//!
//! A leader first makes itself the catalog's only writer ([`UploadSession::begin`]). It then runs a *round* about every
//! second. This file makes the decisions, and the caller has the timer and the threads:
//!
//! 1. [`UploadSession::plan`] finds the databases that the target lacks, and drops old lines from the catalog.
//! 2. [`UploadSession::take_moment`] notes the positions of all databases as a restore point, called a *moment*.
//! 3. The caller runs the jobs from [`UploadSession::next_job`], and returns each to [`UploadSession::finish`]. A long
//!    job runs through many rounds, and keeps no other database waiting.
//! 4. [`UploadSession::commit`] writes the catalog, and then the moments whose data have arrived.
//!
//! # The life of a line
//!
//! 1. It is *open* while a leader may add files to it. The next leader continues the open lines
//!    ([`UploadSession::inherit_lines`]).
//! 2. It is *closed* when its full copy is a day old, or when a test restore (a *drill*) has found it damaged. The
//!    database's next upload then begins a new line. The newest line, open or closed, is the *live* one, unless the
//!    database was deleted.
//! 3. It *expires* when no restore within `backup.keep` needs it. The catalog drops it, and a job removes its files.
//!
//! # Rules
//!
//! - **The catalog lists only complete lines.** It lists a line only when its first state is complete. Files are
//!   uploaded in order, and a missing one is an error. Without this, a leader could die between two files, and leave a
//!   newest line that cannot be restored, so that the newest state is a day old.
//! - **The catalog drops a line before its files are removed.** Lines are only ever removed as a whole. Without this, a
//!   delayed removal could delete a part of the next leader's line.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use super::claim::{ClaimState, Claimed, Predecessor, check_clock, claim};
use super::job::{Job, Upload, UploadContext};
use super::line::LineWriter;
use super::pending_moments::PendingMoments;
use super::retention::Retention;
use crate::cluster::{Committed, DatabaseVersion, Pause};
use crate::drill::DrillFindings;
use crate::error::BackupError;
use crate::layout::{
    Catalog, DrillResult, HOUR_MS, Handover, History, LineInfo, Moment, mark_damaged,
};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Naming;
use litefs_py_blocks::BlockId;
use litefs_py_config::BackupSettings;
use litefs_py_supervision as supervision;

/// A database that changes gets a new full copy, and so a new line, when its last one is this old.
const FULL_COPY_PERIOD_MS: i64 = 24 * 3_600_000;

/// How often the catalog is written while uploads only extend lines. Restores find such files without the catalog.
const REVISION_PERIOD_MS: i64 = 60_000;

/// The longest delay before an upload is retried, and the delay before a removal is.
const UPLOAD_DELAY_MAX_MS: i64 = 30_000;
const REMOVAL_DELAY_MS: i64 = 10 * 60_000;

/// If no node could provide a block for its upload, the block is *lost*. Lost blocks are looked for again this often.
const BLOCK_RETRY_PERIOD_MS: i64 = 60_000;

/// How often a new leader looks for the last leader's handover.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// `None` unless an upload runs. It then has the backlog that will be left if the upload succeeds, because the
    /// database may change again meanwhile.
    running: Option<Backlog>,
    failure: Option<Failure>,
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
struct BlockRetries {
    /// The number of the last request, from the timer or from [`UploadSession::expedite`].
    requested: u64,
    /// The value that `requested` had when the last successful retry began.
    answered: u64,
    /// When the timer makes the next request.
    due_ms: i64,
}

/// The lines of a database that began before a time, and that the catalog has dropped.
struct ExpiredLines {
    database: DatabaseName,
    before_ms: i64,
}

/// The state of one leader's backup to one target.
pub struct UploadSession {
    pub context: UploadContext,
    pub catalog: Catalog,
    /// The upload state of each line that this leader extends. A running upload takes its writer out of this map, and
    /// returns it at its end.
    writers: BTreeMap<DatabaseName, LineWriter>,
    /// The last leader, until this one has taken over its lines.
    predecessor: Option<Predecessor>,
    /// The databases whose lines this leader has taken over from the last one, and for which it has no writer yet.
    inherited: BTreeSet<DatabaseName>,
    /// The states that the target should have: the cluster's committed ones, as [`Self::find_pending`] last read them.
    wanted: Committed,
    /// When `wanted` was read.
    wanted_at: Instant,
    /// The moments that wait for their uploads.
    moments: PendingMoments,
    /// Schedules the daily, weekly, monthly and named restore points, which are copied so that they outlive the lines.
    retention: Retention,
    /// The entry of the log at which the last moment was taken.
    moment_index: u64,
    /// The last removal of moments was for those before this time.
    moments_removed_before_ms: i64,
    /// If a removal of moments is due, it is for those before this time.
    remove_moments_before_ms: Option<i64>,
    pending: BTreeMap<DatabaseName, Pending>,
    /// The pending databases whose upload can begin, in order.
    queue: VecDeque<DatabaseName>,
    /// The lines that the written catalog has dropped, and whose files are still to be removed.
    removals: Vec<ExpiredLines>,
    /// When the next of those removals may begin, where 0 means at once. It is `None` while one runs.
    next_removal_ms: Option<i64>,
    /// Reports the successes and failures of each kind of removing job to the node's supervision of background work.
    removal_statuses: HashMap<Discriminant<Job>, supervision::Job>,
    /// The blocks that a drill could not read. The next line of the tree sends them again.
    damaged_blocks: BTreeSet<BlockId>,
    block_retries: BlockRetries,
    /// Whether the catalog in memory has a change that the next [`Self::commit`] has to write, such as a new line.
    must_write_catalog: bool,
    /// Whether the next [`Self::commit`] has to check that no other leader has taken the catalog. Uploads set this,
    /// because their files count only if this leader still owns the backup.
    must_check_claim: bool,
    /// Whether somebody waits for the backup, as `litefs-py backup now` does.
    is_awaited: bool,
    /// When the catalog was last written.
    catalog_written_ms: i64,
}

impl UploadSession {
    /// Makes this leader the only writer of the target's catalog, and starts with nothing pending.
    pub fn begin(
        context: UploadContext,
        claim_state: &mut ClaimState,
    ) -> Result<Self, BackupError> {
        let moments = PendingMoments::new(&context.target)?;
        let Claimed { catalog, predecessor } = claim(&context, claim_state)?;
        Ok(Self {
            writers: BTreeMap::new(),
            predecessor,
            inherited: BTreeSet::new(),
            removal_statuses: HashMap::new(),
            wanted: Committed::default(),
            wanted_at: Instant::now(),
            moments,
            retention: Retention::new(&catalog, context.cluster.now_ms()),
            moment_index: 0,
            moments_removed_before_ms: 0,
            remove_moments_before_ms: None,
            pending: BTreeMap::new(),
            queue: VecDeque::new(),
            removals: expired_lines(&catalog),
            next_removal_ms: Some(0),
            damaged_blocks: BTreeSet::new(),
            block_retries: BlockRetries::default(),
            must_write_catalog: false,
            must_check_claim: false,
            is_awaited: false,
            catalog_written_ms: context.cluster.now_ms(),
            context,
            catalog,
        })
    }

    /// Takes over the last leader's open lines, so that they need no new full copy. Call this before the first round.
    ///
    /// A leader that stops in order writes a handover, which names the lines in which none of its uploads can still
    /// arrive. This waits for that until `deadline`. Any other line first needs a bridge over such late uploads
    /// ([`crate::layout::BRIDGE_LEVEL`]), unless it already has all that was committed in the last leader's time.
    pub fn inherit_lines(&mut self, deadline: Instant) -> Result<(), BackupError> {
        let Some(Predecessor { claim, open_lines }) = self.predecessor.take() else {
            return Ok(());
        };
        let mut handover = Handover::read(&self.context.target, claim)?;
        while handover.is_none() && Instant::now() < deadline {
            std::thread::sleep(HANDOVER_POLL_INTERVAL);
            handover = Handover::read(&self.context.target, claim)?;
        }
        let mut handed_over = BTreeMap::new();
        if let Some(handover) = handover {
            if let Some(until_ms) = handover.unchanged_until_ms {
                self.moments.note_unchanged(until_ms);
            }
            self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(handover.time_ms);
            handed_over = handover.lines;
        }

        let at_election = self.context.cluster.inherited_from(claim.term);
        let mut reopened = Vec::new();
        // A line is stale if it may hold the history of another cluster, from which this one has taken the backup.
        for (name, line) in
            self.catalog.live().filter(|(_, line)| !line.is_stale && !line.is_damaged)
        {
            let mut line = LineInfo { is_open: true, needs_bridge: false, ..line.clone() };
            if let Some(position) = handed_over.get(&line.directory(name)) {
                line.position = *position;
            } else if open_lines.contains(name)
                && let Some(version) = at_election.as_ref().and_then(|all| all.get(name))
                && version.incarnation == line.incarnation
            {
                line.needs_bridge = version.position != line.position;
            } else {
                continue;
            }
            reopened.push((name.clone(), line));
        }
        if reopened.is_empty() {
            return Ok(());
        }
        for (name, reopened_line) in reopened {
            self.catalog.change_line(&name, |line| *line = reopened_line);
            self.inherited.insert(name);
        }
        // The next leader looks for further files only in open lines, so the catalog is written before any is added.
        self.catalog.write(&self.context.target)
    }

    /// Ends the session, and tells the next leader which lines it may continue. A line with a running or a failed
    /// upload is not among them, because a file of this leader could still arrive there. Nor is one that needs a bridge
    /// over the files of the leader before.
    pub fn hand_over(self) -> Result<(), BackupError> {
        let has_no_file_in_flight = |name: &DatabaseName| match self.writers.get(name) {
            Some(writer) => !writer.has_unconfirmed_file,
            // Either an upload has the writer, or this leader has not touched a line that it has inherited.
            None => self.inherited.contains(name) && !self.is_uploading(name),
        };
        let open = self.catalog.live().filter(|(name, line)| {
            line.is_open && !line.needs_bridge && has_no_file_in_flight(name)
        });
        let lines: BTreeMap<_, _> =
            open.map(|(name, line)| (line.directory(name), line.position)).collect();
        let summary = &self.catalog.summary;
        let unchanged_until_ms = self.moments.unchanged_until_ms();
        Handover { claim: summary.claim, lines, time_ms: summary.time_ms, unchanged_until_ms }
            .put(&self.context.target)
    }

    /// Whether a round would find nothing to upload or write. Lines expire all the same, so the caller still has to run
    /// a round now and then.
    pub fn is_idle(&self) -> bool {
        let is_all_written =
            !self.must_write_catalog && !self.must_check_claim && self.moments.is_all_written();
        let has_maintenance =
            self.moments.is_head_behind() || self.retention.is_due(self.context.cluster.now_ms());
        is_all_written
            && !has_maintenance
            && self.pending.is_empty()
            && self.moment_index == self.context.cluster.index()
    }

    /// Takes the place of a round while the session is idle. It only notes that the last moment is still current.
    pub fn skip_round(&mut self) {
        self.moments.note_unchanged(self.context.cluster.now_ms());
    }

    /// Whether an upload is running for a database that the target does not have yet as of the log entry `index`.
    pub fn is_sending(&self, index: u64) -> bool {
        self.pending
            .values()
            .any(|pending| pending.running.is_some() && pending.backlog.index < index)
    }

    /// Whether an upload of this database is running.
    fn is_uploading(&self, name: &DatabaseName) -> bool {
        self.pending.get(name).is_some_and(|pending| pending.running.is_some())
    }

    /// Compares the cluster with the catalog, and drops what has expired. It makes no request to the target.
    pub fn plan(&mut self, settings: &BackupSettings) -> Result<(), BackupError> {
        let now_ms = check_clock(&self.context, &self.catalog)?;
        let retries = &mut self.block_retries;
        if retries.answered == retries.requested && retries.due_ms <= now_ms {
            retries.requested += 1;
        }
        self.find_pending(settings, now_ms);
        self.must_write_catalog |= self.retention.plan(&self.context, &mut self.catalog, settings);
        // Lines stay for `backup.keep`, and longer if a long-term restore point still has to be copied from them.
        let needed_ms = self.retention.oldest_needed_ms(&self.catalog).unwrap_or(i64::MAX);
        let horizon_ms = now_ms.saturating_sub(millis(settings.keep)).min(needed_ms);
        self.expire(horizon_ms);
        Ok(())
    }

    /// Notes the present positions of all databases as a moment.
    ///
    /// The moment can be restored only if the uploads read the databases at exactly these positions. So this may first
    /// pause the cluster's commits, and return the guard of that pause, which the caller passes to [`Self::next_job`].
    pub fn take_moment(&mut self, settings: &BackupSettings) -> Option<Pause> {
        let extends_lines = self.queue.iter().any(|name| self.writers.contains_key(name));
        // `lacks_records` means that the Raft log has changes of files that are not in the tree yet. A pause also waits
        // until they are.
        let needs_pause = extends_lines || self.wanted.lacks_records;
        let pause = needs_pause.then(|| self.context.cluster.pause());
        let now_ms = self.context.cluster.now_ms();
        self.find_pending(settings, now_ms);
        self.moment_index = self.wanted.index;
        let wanted = &self.wanted.databases;
        let summary = &self.catalog.summary;
        let moment = Moment {
            // A moment is never dated before what the catalog has, even if the clock is behind.
            time_ms: now_ms.max(summary.time_ms).max(summary.moments_since_ms.unwrap_or_default()),
            index: self.wanted.index,
            positions: wanted.iter().map(|(name, state)| (name.clone(), state.position)).collect(),
            // If the tree still lacks changes, the moment must not be used to restore files.
            missing: self.wanted.lacks_records.then(DatabaseName::tree).into_iter().collect(),
            exclude: settings.exclude.clone(),
            // `PendingMoments` fills in these links to the moment before.
            previous: None,
            previous_until_ms: None,
        };
        let uploads = self.pending.keys().filter(|name| wanted.contains_key(*name));
        self.moments.add(moment, uploads.cloned().collect(), millis(settings.interval));
        pause
    }

    /// Reads the committed states into `wanted`, and rebuilds `pending` and `queue` from them.
    fn find_pending(&mut self, settings: &BackupSettings, now_ms: i64) {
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
        // Queue the pending databases that have no running upload, and do not wait for a retry.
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

    /// Whether the next upload only extends a line, and so needs no full copy.
    pub fn extends_next(&self) -> bool {
        self.queue.front().is_some_and(|name| self.writers.contains_key(name))
    }

    /// Whether an upload that the last round has started still runs.
    pub fn is_round_running(&self) -> bool {
        // `next_job` stamps each upload with `wanted_at`, so an equal time identifies the uploads of the last round.
        let mut running = self.pending.values().filter_map(|pending| pending.running);
        running.any(|backlog| backlog.since == self.wanted_at)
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
    fn must_retry_blocks(&self, name: &DatabaseName) -> bool {
        self.block_retries.answered < self.block_retries.requested
            && self.catalog.live_line(name).is_some_and(|line| line.lacks_blocks)
    }

    /// Closes the lines that are a day old or damaged, and those whose database was deleted or excluded. A line with a
    /// running upload is left for a later round.
    fn close_lines(&mut self, now_ms: i64) {
        let mut closing = Vec::new();
        for (name, line) in self.catalog.live() {
            let is_gone = !self.wanted.databases.contains_key(name);
            let needs_new_line =
                line.is_open && (line.is_damaged || now_ms - line.whole_ms >= FULL_COPY_PERIOD_MS);
            if (is_gone || needs_new_line) && !self.is_uploading(name) {
                closing.push((name.clone(), is_gone));
            }
        }
        let ended_ms = self.context.cluster.now_ms().max(self.catalog.summary.time_ms + 1);
        for (name, is_gone) in closing {
            self.writers.remove(&name);
            self.inherited.remove(&name);
            self.catalog.change_line(&name, |line| {
                line.is_open = false;
                line.ended_ms = is_gone.then_some(ended_ms);
            });
            self.catalog.summary.time_ms = ended_ms;
            // Until the catalog records the deletion, a restore would bring the database back.
            self.must_write_catalog |= is_gone;
        }
    }

    /// Drops from the catalog the lines that no restore to `horizon_ms` or later needs, and schedules the removal of
    /// old moments.
    fn expire(&mut self, horizon_ms: i64) {
        // Moments are stored in one directory for each hour. So a removal is of use only when the horizon has reached
        // another hour, and not if even the last moment is from before the hour of the last removal.
        let removed_hour = self.moments_removed_before_ms / HOUR_MS;
        if horizon_ms / HOUR_MS > removed_hour && self.moments.last_ms() / HOUR_MS >= removed_hour {
            self.remove_moments_before_ms = Some(horizon_ms);
        }
        let all = self.catalog.databases().iter();
        let expired = all.filter(|(_, history)| history.has_expired(horizon_ms));
        for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.catalog.change(&name).expire(horizon_ms);
            self.catalog.summary.horizon_ms = self.catalog.summary.horizon_ms.max(horizon_ms);
            self.must_write_catalog = true;
        }
    }

    /// Returns the next job that can begin: a removal, an upload, or else one for the long-term restore points. An
    /// upload gets a clone of `pause`.
    pub fn next_job(&mut self, pause: Option<&Pause>) -> Option<Job> {
        let now_ms = self.context.cluster.now_ms();
        if self.next_removal_ms.is_some_and(|ms| ms <= now_ms)
            && let Some(ExpiredLines { database, before_ms }) = self.removals.pop()
        {
            self.next_removal_ms = None;
            return Some(Job::Removal { database, before_ms, claim: self.catalog.summary.claim });
        }
        if let Some(horizon_ms) = self.remove_moments_before_ms.take() {
            self.moments_removed_before_ms = horizon_ms;
            return Some(Job::MomentRemoval { horizon_ms });
        }
        let Some(database) = self.queue.pop_front() else {
            // The jobs for long-term restore points read the catalog from the target, so they wait until it is written.
            return if self.must_write_catalog {
                None
            } else {
                self.retention.next_job(&self.catalog, now_ms)
            };
        };
        self.start_upload(database, pause, now_ms)
    }

    /// Marks a pending database as being uploaded, and returns the job for that.
    fn start_upload(
        &mut self,
        database: DatabaseName,
        pause: Option<&Pause>,
        now_ms: i64,
    ) -> Option<Job> {
        let wanted = *self.wanted.databases.get(&database)?;
        self.pending.get_mut(&database)?.running =
            Some(Backlog { index: self.wanted.index, since: self.wanted_at });
        // The job may build on the live line only if its full copy is intact, and less than a day old.
        let previous_line = self
            .catalog
            .live_line(&database)
            .filter(|line| !line.is_damaged && now_ms - line.whole_ms < FULL_COPY_PERIOD_MS)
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

    /// Records the result of a job in the catalog in memory. `Copying` and `Sweep` are the jobs that write and remove
    /// the files of long-term restore points.
    pub fn finish(&mut self, job: Job, outcome: Result<(), BackupError>) {
        if matches!(job, Job::Sweep { .. } | Job::MomentRemoval { .. } | Job::Removal { .. }) {
            let name = "removing what has expired from the backup";
            let status = self.removal_statuses.entry(discriminant(&job));
            status
                .or_insert_with(|| supervision::Job::new(name, std::time::Duration::ZERO))
                .record(&outcome);
        }
        let now_ms = self.context.cluster.now_ms();
        match (job, outcome) {
            (Job::Upload(upload), outcome) => self.finish_upload(*upload, outcome, now_ms),
            (Job::Copying(copying), outcome) => {
                let findings =
                    self.retention.finish_copying(&mut self.catalog, *copying, outcome, now_ms);
                self.must_write_catalog = true;
                // Copying restores a state, so damage that it meets is reported like that of a drill, with 0 as its log
                // entry.
                if let Some(why) = &findings.failure {
                    tracing::error!(
                        url = self.context.target.url_of(""),
                        why,
                        "the backup is damaged"
                    );
                    self.note_drill("the leader".to_owned(), 0, findings);
                }
            }
            (Job::Sweep { .. }, outcome) => self.retention.finish_sweep(outcome, now_ms),
            (Job::MomentRemoval { .. }, Ok(())) => {}
            (Job::MomentRemoval { .. }, Err(error)) => {
                tracing::warn!(%error, "cannot remove old restore points from the backup; retrying in an hour");
            }
            (Job::Removal { database, before_ms, .. }, Ok(())) => {
                // Clear the catalog's note that files are left to remove, unless more lines have expired meanwhile.
                self.catalog.change(&database).given_up_ms.take_if(|ms| *ms == before_ms);
                self.next_removal_ms = Some(0);
            }
            (Job::Removal { database, before_ms, .. }, Err(error)) => {
                tracing::warn!(%database, %error, "cannot remove old lines from the backup; retrying later");
                self.removals.insert(0, ExpiredLines { database, before_ms });
                self.next_removal_ms = Some(now_ms + REMOVAL_DELAY_MS);
            }
        }
    }

    /// Records how far an upload has come, which may be part of the way even if it has failed.
    fn finish_upload(&mut self, upload: Upload, outcome: Result<(), BackupError>, now_ms: i64) {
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
            self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(writer.time_ms);
            let arrived_ms = outcome.is_ok().then_some(writer.time_ms);
            self.catalog.summary.stored_ms = self.catalog.summary.stored_ms.max(arrived_ms);
            self.moments.note_stored(&database, Some(writer.stored.position));
            self.writers.insert(database.clone(), writer);
        }
        // `Busy` means that the database could not be read on this node, which is no failure of the target.
        let is_busy = matches!(outcome, Err(BackupError::Busy(_)));
        self.must_check_claim |= !is_busy;
        // The database stays pending if the upload has failed, or if a later round wants a newer state by now.
        let wanted = self.wanted.databases.get(&database);
        let is_complete = wanted.is_some_and(|version| self.is_backed_up(&database, version));
        let Some(pending) = self.pending.get_mut(&database) else { return };
        let remaining_backlog = pending.running.take();
        let failure = pending.failure.take();
        match outcome {
            Ok(()) if is_complete => _ = self.pending.remove(&database),
            Ok(()) => pending.backlog = remaining_backlog.unwrap_or(pending.backlog),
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

    /// Writes the catalog and the moments as needed, so that restores find what the jobs have sent. Returns two things:
    ///
    /// 1. The entry of the Raft log up to which a restore now finds everything.
    /// 2. Since when the target has lacked something, or `None` if it lacks nothing.
    pub fn commit(&mut self) -> Result<(u64, Option<Instant>), BackupError> {
        let now_ms = self.context.cluster.now_ms();
        // The catalog comes first, because the moments refer to its lines.
        let is_claim_checked = self.write_or_check_catalog(now_ms)?;
        self.write_moments(now_ms, is_claim_checked)?;
        if self.moments.has_written() {
            // After midnight, this adds the daily restore point to the catalog, which the next commit then writes.
            self.must_write_catalog =
                self.retention.note_midnight(&self.context, &mut self.catalog)?;
        }
        let oldest_backlog = self.pending.values().map(|pending| pending.backlog).min();
        let mut complete_index = oldest_backlog.map_or(self.moment_index, |backlog| backlog.index);
        // Somebody who waits for the backup waits until this index reaches the end of the log. A retry of lost blocks
        // adds no entry to the log, so one entry less is reported until the retry is done.
        if self.must_retry_blocks(&DatabaseName::tree()) {
            complete_index = complete_index.saturating_sub(1);
        }
        Ok((complete_index, oldest_backlog.map(|backlog| backlog.since)))
    }

    /// Writes the catalog if that is necessary or periodically due, or else checks the claim if that is necessary.
    /// Returns whether it has done either. Both prove that this leader still owns the backup.
    fn write_or_check_catalog(&mut self, now_ms: i64) -> Result<bool, BackupError> {
        let addresses = self.context.cluster.addresses();
        self.must_write_catalog |= addresses != self.catalog.summary.addresses;
        self.catalog.summary.addresses = addresses;
        if !self.must_write_catalog && !self.must_check_claim {
            return Ok(false);
        }
        if self.must_write_catalog || now_ms - self.catalog_written_ms >= REVISION_PERIOD_MS {
            self.catalog.summary.index = self.wanted.index.max(self.catalog.summary.index);
            self.catalog.write(&self.context.target)?;
            self.catalog_written_ms = now_ms;
            // Files are removed only after the written catalog has dropped them.
            self.removals = expired_lines(&self.catalog);
        } else {
            self.catalog.check_claim(&self.context.target)?;
        }
        self.must_write_catalog = false;
        self.must_check_claim = false;
        Ok(true)
    }

    /// Writes the moments that are ready, and then the *head* if that is due. The head is a small object that names the
    /// newest moment, so that a restore notices if that moment is missing.
    fn write_moments(&mut self, now_ms: i64, is_claim_checked: bool) -> Result<(), BackupError> {
        self.moments.stop_waiting_unless(|name| self.pending.contains_key(name));
        let has_written_moment = self.moments.write(&self.context.target, now_ms)?;
        // While changes keep coming, the head is written only periodically, or for somebody who waits.
        let are_changes_coming = has_written_moment || !self.pending.is_empty();
        let is_head_wanted =
            self.is_awaited || (self.moments.is_head_behind() && !are_changes_coming);
        if is_head_wanted || self.moments.is_head_old(now_ms) {
            // All leaders write the same object, so a deposed one must not overwrite its successor's.
            if !is_claim_checked {
                self.catalog.check_claim(&self.context.target)?;
            }
            self.moments.write_head(&self.context.target, self.catalog.summary.claim)?;
        }
        // The wait is over once the target has a complete moment of the present state.
        if self.has_current_moment() {
            self.is_awaited = false;
        }
        Ok(())
    }

    /// Whether the target has a complete moment of what the cluster had at the last round.
    pub fn has_current_moment(&self) -> bool {
        self.moments.current().is_some()
    }

    /// Keeps the current moment under a name, or forgets a name, and writes the catalog.
    pub fn change_name(&mut self, naming: &Naming) -> Result<(), BackupError> {
        match naming {
            Naming::Keep(name) => {
                let moment =
                    self.moments.current().ok_or(BackupError::Busy(DatabaseName::tree()))?;
                self.retention.name(&self.context, &mut self.catalog, moment, name.as_str())?;
            }
            Naming::Forget(name) => self.retention.forget(&mut self.catalog, name.as_str())?,
        }
        self.must_write_catalog = true;
        self.commit().map(drop)
    }

    /// Why a database does not get to the target, or a kept state is not copied.
    pub fn failure(&self) -> Option<&BackupError> {
        let failures = self.pending.values().filter_map(|pending| pending.failure.as_ref());
        let now_ms = self.context.cluster.now_ms();
        let mut reported = failures.filter(|failure| {
            !matches!(failure.error, BackupError::Busy(_))
                || now_ms - failure.first_ms >= BUSY_REPORTED_MS
        });
        reported.next().map(|failure| &failure.error).or(self.retention.failure.as_ref())
    }

    /// Records a drill that `node` began when the target had the log entry `index`. The databases and blocks that it
    /// could not restore are uploaded again.
    pub fn note_drill(&mut self, node: String, index: u64, findings: DrillFindings) {
        let ended_ms = self.context.cluster.now_ms();
        // Mark what is damaged. A database with a damaged line becomes pending in the next round. The "copies" are the
        // files of long-term restore points, which cannot be uploaded again.
        for name in &findings.damaged {
            self.catalog.change_line(name, |line| line.is_damaged = true);
        }
        for (name, file) in &findings.damaged_copies {
            mark_damaged(&mut self.catalog.change(name).copies, file);
        }
        for file in &findings.incomplete_copies {
            let copies = self.catalog.change(&DatabaseName::tree()).copies.iter_mut();
            for content in copies.filter_map(|copy| copy.content.as_mut()) {
                content.lacks_blocks |= content.file == *file;
            }
        }
        if findings.failure.is_some() {
            // The damage may be in a moment or in the head.
            self.moments.rewrite_in_next_round();
        }
        self.damaged_blocks.extend(findings.damaged_blocks);
        // Record where the next drill continues to read blocks, and the result for the backup's status.
        if let Some(cursor) = findings.cursor {
            self.catalog.summary.drill_cursor = cursor;
        }
        // `proven_ms` is when a drill of all databases last succeeded.
        if findings.failure.is_none() && findings.is_of_all {
            self.catalog.summary.proven_ms = Some(ended_ms);
        }
        self.catalog.summary.drill =
            Some(DrillResult { ended_ms, index, node, failure: findings.failure });
        self.must_write_catalog = true;
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The expired lines whose files may still be in the target.
fn expired_lines(catalog: &Catalog) -> Vec<ExpiredLines> {
    let expired_of = |(name, history): (&DatabaseName, &History)| {
        // `given_up_ms` is the catalog's note that the lines from before that time have expired.
        Some(ExpiredLines { database: name.clone(), before_ms: history.given_up_ms? })
    };
    catalog.databases().iter().filter_map(expired_of).collect()
}
