//! Decides what the Raft leader uploads to one backup *target* (a bucket or a directory), and keeps the target's
//! *catalog*.
//!
//! The catalog is the backup's index. It lists the *lines* of each database, each a full copy with the later changes. An
//! [`UploadSession`] lasts while this leader has the *claim* on it, which makes it the only writer. It works in *rounds*:
//!
//! 1. [`UploadSession::plan`] compares the databases with the catalog, and lets old lines expire.
//! 2. [`UploadSession::take_moment`] notes the positions of all databases as a *moment*, which is a restore point.
//! 3. The caller runs the jobs from [`UploadSession::next_job`], and returns each to [`UploadSession::finish`]. A long
//!    job runs through many rounds, and keeps no other database waiting.
//! 4. [`UploadSession::commit`] writes the catalog, and then the moments whose data have arrived.
//!
//! The *tree* is the database with the cluster's ordinary files, and *blocks* are the pieces of its large files. A
//! *drill* is a test restore. There is no thread here, so the simulation in the tests takes the same steps.
//!
//! # Rules
//!
//! - **The catalog lists only complete lines.** It lists a line only when its first state is complete. Files are
//!   uploaded in order, and a missing one is an error. Without this, a leader could die between two files, and leave a
//!   newest line that cannot be restored, so that the newest state is a day old.
//! - **The catalog drops a line before it is removed.** Only whole lines are removed, and only after that. Without
//!   this, a delayed removal could delete a part of the next leader's line.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use super::claim::{ClaimState, Claimed, check_clock, claim};
use super::job::{Job, Upload, UploadContext};
use super::line::Line;
use super::pending_moments::PendingMoments;
use super::retention::Retention;
use crate::cluster::{Committed, DatabaseVersion, Pause};
use crate::drill::DrillFindings;
use crate::error::BackupError;
use crate::layout::{Catalog, DrillResult, HOUR_MS, Handover, History, Moment, mark_damaged};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Naming;
use litefs_py_blocks::BlockId;
use litefs_py_config::BackupSettings;
use litefs_py_logic::cluster::BackupClaim;
use litefs_py_supervision as supervision;

/// A database that changes gets a new full copy, and so a new line, when its last one is this old.
const WHOLE_PERIOD_MS: i64 = 24 * 3_600_000;

/// How often the catalog is written while the lines only grow.
const REVISION_PERIOD_MS: i64 = 60_000;

/// The longest delay before an upload is retried, and the delay before a removal is.
const UPLOAD_DELAY_MAX_MS: i64 = 30_000;
const REMOVAL_DELAY_MS: i64 = 10 * 60_000;

/// How often the blocks that were lost are tried again.
const BLOCK_RETRY_PERIOD_MS: i64 = 60_000;

/// A database that cannot be read is reported as a failure after this long.
const BUSY_REPORTED_MS: i64 = 10_000;

/// How far the target lags: it has everything up to the Raft log entry `index`, and has lacked something since `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backlog {
    pub index: u64,
    pub since: Instant,
}

/// A database of which the target lacks something.
struct Pending {
    backlog: Backlog,
    /// This is set while an upload runs, to what the backlog will be if that succeeds.
    running: Option<Backlog>,
    failure: Option<Failure>,
}

/// The last error of a database's uploads, with the time of the first in a row, and of the next attempt.
struct Failure {
    error: BackupError,
    first_ms: i64,
    retry_ms: i64,
}

/// Counts the requests to try the blocks again that the cluster had lost. A job answers only those from before it began.
#[derive(Default)]
struct BlockRetries {
    requested: u64,
    answered: u64,
    /// When the next request is made automatically.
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
    /// The lines that this leader extends. A running upload has taken its line out.
    lines: BTreeMap<DatabaseName, Line>,
    /// The claim of the last leader, until its handover has been found, which names the lines that this one may continue.
    predecessor: Option<BackupClaim>,
    /// The databases whose lines that leader has handed over, and to which this one has added nothing yet.
    handed_over: BTreeSet<DatabaseName>,
    /// The states that the target should have, as the last comparison has found them, and the time of that comparison.
    wanted: Committed,
    planned: Instant,
    moments: PendingMoments,
    /// Schedules the daily, weekly, monthly and named states.
    retention: Retention,
    /// The entry of the log at which the last moment was taken.
    moment_index: u64,
    /// The time before which moments were last removed, and the next such time if a removal is due.
    moments_removed_ms: i64,
    moment_removal_ms: Option<i64>,
    pending: BTreeMap<DatabaseName, Pending>,
    /// The pending databases whose upload can begin, in order.
    queue: VecDeque<DatabaseName>,
    /// The lines that the written catalog has dropped, and whose files are still to be removed.
    removals: Vec<ExpiredLines>,
    /// When the next of those removals may begin. It is `None` while one runs.
    removal_ms: Option<i64>,
    /// The outcomes of the jobs that remove something, by their kind.
    removal_statuses: HashMap<Discriminant<Job>, supervision::Job>,
    /// The blocks that a drill could not read. The next line of the tree sends them again.
    damaged_blocks: BTreeSet<BlockId>,
    block_retries: BlockRetries,
    /// Whether the catalog has a change without which a restore or a job would be wrong.
    must_write: bool,
    /// Whether the next commit has to check that this leader still has the claim, as after sending files.
    must_check: bool,
    /// Whether somebody waits for the backup, and may copy it or rely on it next. The next commits then write the head,
    /// the object that names the newest moment.
    is_awaited: bool,
    /// When the catalog was last written.
    written_ms: i64,
}

impl UploadSession {
    /// Claims the target's catalog.
    pub fn begin(
        context: UploadContext,
        claim_state: &mut ClaimState,
    ) -> Result<Self, BackupError> {
        let moments = PendingMoments::new(&context.target)?;
        let Claimed { catalog, predecessor } = claim(&context, claim_state)?;
        Ok(Self {
            lines: BTreeMap::new(),
            predecessor,
            handed_over: BTreeSet::new(),
            removal_statuses: HashMap::new(),
            wanted: Committed::default(),
            planned: Instant::now(),
            moments,
            retention: Retention::new(&catalog, context.cluster.now_ms()),
            moment_index: 0,
            moments_removed_ms: 0,
            moment_removal_ms: None,
            pending: BTreeMap::new(),
            queue: VecDeque::new(),
            removals: expired_lines(&catalog),
            removal_ms: Some(0),
            damaged_blocks: BTreeSet::new(),
            block_retries: BlockRetries::default(),
            must_write: false,
            must_check: false,
            is_awaited: false,
            written_ms: context.cluster.now_ms(),
            context,
            catalog,
        })
    }

    /// Looks for the last leader's handover, and reopens the lines that it names. Returns false if one may still arrive.
    /// Call it only before the first round.
    pub fn accept_handover(&mut self) -> Result<bool, BackupError> {
        let Some(claim) = self.predecessor else { return Ok(true) };
        let Some(handover) = Handover::read(&self.context.target, claim)? else { return Ok(false) };
        self.predecessor = None;
        if let Some(until_ms) = handover.unchanged_until_ms {
            self.moments.note_unchanged(until_ms);
        }
        let sound = self.catalog.live().filter(|(_, line)| !line.is_stale && !line.is_damaged);
        let ends: BTreeMap<_, _> = sound
            .filter_map(|(name, line)| {
                Some((name.clone(), *handover.lines.get(&line.directory(name))?))
            })
            .collect();
        for (name, position) in &ends {
            self.catalog
                .change_line(name, |line| (line.is_open, line.position) = (true, *position));
        }
        self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(handover.time_ms);
        // The next leader looks for further files only in open lines, so the catalog is written before any is added.
        self.catalog.write(&self.context.target)?;
        self.handed_over = ends.into_keys().collect();
        Ok(true)
    }

    /// Ends the session, and tells the next leader which lines it may continue. A line with a running or a failed
    /// upload is not among them.
    pub fn hand_over(self) -> Result<(), BackupError> {
        let is_complete = |name: &DatabaseName| match self.lines.get(name) {
            Some(line) => !line.has_unconfirmed_file,
            None => {
                self.handed_over.contains(name)
                    && self.pending.get(name).is_none_or(|pending| pending.running.is_none())
            }
        };
        let open = self.catalog.live().filter(|(name, line)| line.is_open && is_complete(name));
        let lines: BTreeMap<_, _> =
            open.map(|(name, line)| (line.directory(name), line.position)).collect();
        let summary = &self.catalog.summary;
        let unchanged_until_ms = self.moments.unchanged_until_ms();
        Handover { claim: summary.claim, lines, time_ms: summary.time_ms, unchanged_until_ms }
            .put(&self.context.target)
    }

    /// Whether a round would find nothing to do, apart from what comes with time.
    pub fn is_idle(&self) -> bool {
        let is_committed = !self.must_write && !self.must_check && self.moments.is_settled();
        let has_maintenance =
            self.moments.is_head_behind() || self.retention.is_due(self.context.cluster.now_ms());
        is_committed
            && !has_maintenance
            && self.pending.is_empty()
            && self.moment_index == self.context.cluster.index()
    }

    /// Takes the place of a round while the session is idle.
    pub fn skip_round(&mut self) {
        self.moments.note_unchanged(self.context.cluster.now_ms());
    }

    /// Whether a job runs without which the target does not have this entry of the log.
    pub fn is_sending(&self, index: u64) -> bool {
        self.pending
            .values()
            .any(|pending| pending.running.is_some() && pending.backlog.index < index)
    }

    /// Compares the cluster with the catalog, and drops what has expired. It makes no request to the target.
    pub fn plan(&mut self, settings: &BackupSettings) -> Result<(), BackupError> {
        let now_ms = check_clock(&self.context, &self.catalog)?;
        let retries = &mut self.block_retries;
        if retries.answered == retries.requested && retries.due_ms <= now_ms {
            retries.requested += 1;
        }
        self.compare(settings, now_ms);
        self.must_write |= self.retention.plan(&self.context, &mut self.catalog, settings);
        let needed_ms = self.retention.oldest_needed_ms(&self.catalog).unwrap_or(i64::MAX);
        self.expire(now_ms.saturating_sub(millis(settings.keep)).min(needed_ms));
        Ok(())
    }

    /// Notes the present positions of all databases as a moment. If lines are to be extended, or the tree lags, it
    /// first pauses new commits, and returns that pause. The jobs that get it read their databases at these positions,
    /// so that a restore does not mix states of different times.
    pub fn take_moment(&mut self, settings: &BackupSettings) -> Option<Pause> {
        let extends = self.queue.iter().any(|name| self.lines.contains_key(name));
        let pause = (extends || self.wanted.lacks_records).then(|| self.context.cluster.pause());
        let now_ms = self.context.cluster.now_ms();
        self.compare(settings, now_ms);
        self.moment_index = self.wanted.index;
        let wanted = &self.wanted.databases;
        let summary = &self.catalog.summary;
        let moment = Moment {
            time_ms: now_ms.max(summary.time_ms).max(summary.moments_since_ms.unwrap_or_default()),
            index: self.wanted.index,
            positions: wanted.iter().map(|(name, at)| (name.clone(), at.position)).collect(),
            missing: self.wanted.lacks_records.then(DatabaseName::tree).into_iter().collect(),
            exclude: settings.exclude.clone(),
            previous: None,
            previous_until_ms: None,
        };
        let uploads = self.pending.keys().filter(|name| wanted.contains_key(*name));
        self.moments.add(moment, uploads.cloned().collect(), millis(settings.interval));
        pause
    }

    /// Reads the committed states into `wanted`, and rebuilds `pending` and `queue` from them.
    fn compare(&mut self, settings: &BackupSettings, now_ms: i64) {
        self.planned = Instant::now();
        let backlog = Backlog { index: self.moment_index, since: self.planned };
        self.wanted = self.context.cluster.committed();
        self.wanted.databases.retain(|name, _| !settings.excludes(name));
        let wanted = &self.wanted.databases;
        self.pending.retain(|name, pending| pending.running.is_some() || wanted.contains_key(name));
        self.close_lines(now_ms);
        for (name, version) in &self.wanted.databases {
            if !self.has(name, version) {
                let pending = Pending { backlog, running: None, failure: None };
                self.pending.entry(name.clone()).or_insert(pending);
            } else if self.pending.get(name).is_some_and(|pending| pending.running.is_none()) {
                self.pending.remove(name);
            }
        }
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
        // Those that only extend their line go first, so that their read transactions begin while the pause lasts.
        self.queue.make_contiguous().sort_by_key(|name| !self.lines.contains_key(name));
    }

    /// Whether the next job only adds to a line.
    pub fn extends_next(&self) -> bool {
        self.queue.front().is_some_and(|name| self.lines.contains_key(name))
    }

    /// Whether a job of the last round still runs.
    pub fn is_round_running(&self) -> bool {
        let mut running = self.pending.values().filter_map(|pending| pending.running);
        running.any(|backlog| backlog.since == self.planned)
    }

    /// Whether the target has this state, or a later one. An unchanged database is never sent again.
    fn has(&self, name: &DatabaseName, version: &DatabaseVersion) -> bool {
        !self.must_retry_blocks(name)
            && self.catalog.live_line(name).is_some_and(|line| {
                let is_further =
                    self.lines.get(name).is_some_and(|line| line.stored.covers(version));
                !line.is_stale
                    && !line.is_damaged
                    && (line.position == version.position || is_further)
            })
    }

    fn must_retry_blocks(&self, name: &DatabaseName) -> bool {
        self.block_retries.answered < self.block_retries.requested
            && self.catalog.live_line(name).is_some_and(|line| line.lacks_blocks)
    }

    /// Ends the lines of databases that are gone, and closes those that are old or damaged.
    fn close_lines(&mut self, now_ms: i64) {
        let mut closing = Vec::new();
        for (name, line) in self.catalog.live() {
            let is_gone = !self.wanted.databases.contains_key(name);
            let is_over =
                line.is_open && (line.is_damaged || now_ms - line.whole_ms >= WHOLE_PERIOD_MS);
            if (is_gone || is_over)
                && self.pending.get(name).is_none_or(|pending| pending.running.is_none())
            {
                closing.push((name.clone(), is_gone));
            }
        }
        let ended_ms = self.context.cluster.now_ms().max(self.catalog.summary.time_ms + 1);
        for (name, is_gone) in closing {
            self.lines.remove(&name);
            self.handed_over.remove(&name);
            self.catalog.change_line(&name, |line| {
                line.is_open = false;
                line.ended_ms = is_gone.then_some(ended_ms);
            });
            self.catalog.summary.time_ms = ended_ms;
            self.must_write |= is_gone;
        }
    }

    /// Drops from the catalog the lines that no restore to `horizon_ms` or later needs, and schedules the removal of
    /// old moments once for each hour.
    fn expire(&mut self, horizon_ms: i64) {
        let removed_hour = self.moments_removed_ms / HOUR_MS;
        if horizon_ms / HOUR_MS > removed_hour && self.moments.last_ms() / HOUR_MS >= removed_hour {
            self.moment_removal_ms = Some(horizon_ms);
        }
        let all = self.catalog.databases().iter();
        let expired = all.filter(|(_, history)| history.has_expired(horizon_ms));
        for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.catalog.change(&name).expire(horizon_ms);
            self.catalog.summary.horizon_ms = self.catalog.summary.horizon_ms.max(horizon_ms);
            self.must_write = true;
        }
    }

    /// Returns the next job that can begin: a removal, an upload, or else one for the kept states. An upload gets a
    /// clone of `pause`.
    pub fn next_job(&mut self, pause: Option<&Pause>) -> Option<Job> {
        let now_ms = self.context.cluster.now_ms();
        if self.removal_ms.is_some_and(|ms| ms <= now_ms)
            && let Some(ExpiredLines { database, before_ms }) = self.removals.pop()
        {
            self.removal_ms = None;
            return Some(Job::Removal { database, before_ms, claim: self.catalog.summary.claim });
        }
        if let Some(horizon_ms) = self.moment_removal_ms.take() {
            self.moments_removed_ms = horizon_ms;
            return Some(Job::MomentRemoval { horizon_ms });
        }
        let Some(database) = self.queue.pop_front() else {
            return if self.must_write {
                None
            } else {
                self.retention.next_job(&self.catalog, now_ms)
            };
        };
        let wanted = *self.wanted.databases.get(&database)?;
        self.pending.get_mut(&database)?.running =
            Some(Backlog { index: self.wanted.index, since: self.planned });
        let before = self.catalog.live_line(&database);
        let before = before
            .filter(|line| !line.is_damaged && now_ms - line.whole_ms < WHOLE_PERIOD_MS)
            .cloned();
        let line = self.lines.remove(&database);
        let floor_ms = self.catalog.summary.time_ms;
        let damaged_blocks =
            if database.is_tree() { self.damaged_blocks.clone() } else { BTreeSet::new() };
        Some(Job::Upload(Box::new(Upload {
            damaged_blocks,
            is_handed_over: self.handed_over.contains(&database),
            block_retry: self.must_retry_blocks(&database).then_some(self.block_retries.requested),
            database,
            wanted,
            line,
            before,
            floor_ms,
            pause: pause.cloned(),
            begun: None,
        })))
    }

    /// Records the result of a job in the catalog in memory.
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
                self.must_write = true;
                // Copying restores a state, so damage that it meets is reported like that of a drill.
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
                self.catalog.change(&database).given_up_ms.take_if(|ms| *ms == before_ms);
                self.removal_ms = Some(0);
            }
            (Job::Removal { database, before_ms, .. }, Err(error)) => {
                tracing::warn!(%database, %error, "cannot remove old lines from the backup; retrying later");
                self.removals.insert(0, ExpiredLines { database, before_ms });
                self.removal_ms = Some(now_ms + REMOVAL_DELAY_MS);
            }
        }
    }

    fn finish_upload(&mut self, upload: Upload, outcome: Result<(), BackupError>, now_ms: i64) {
        let Upload { database, line, begun, damaged_blocks, block_retry, .. } = upload;
        if let Some(request) = block_retry
            && outcome.is_ok()
        {
            self.block_retries.answered = request;
            self.block_retries.due_ms = now_ms + BLOCK_RETRY_PERIOD_MS;
        }
        // Only now does the target have all of a new line's first state, so that the catalog may list it.
        if let Some(info) = begun {
            self.catalog.change(&database).lines.push(info);
            self.damaged_blocks.retain(|id| !damaged_blocks.contains(id));
            self.must_write = true;
        }
        if let Some(line) = line {
            self.handed_over.remove(&database);
            self.catalog.change_line(&database, |info| {
                self.must_write |= info.lacks_blocks != line.lacks_blocks();
                (info.position, info.lacks_blocks) = (line.stored.position, line.lacks_blocks());
            });
            self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(line.time_ms);
            let arrived_ms = outcome.is_ok().then_some(line.time_ms);
            self.catalog.summary.stored_ms = self.catalog.summary.stored_ms.max(arrived_ms);
            self.moments.note_stored(&database, Some(line.stored.position));
            self.lines.insert(database.clone(), line);
        }
        let is_busy = matches!(outcome, Err(BackupError::Busy(_)));
        self.must_check |= !is_busy;
        let is_complete =
            self.wanted.databases.get(&database).is_some_and(|wanted| self.has(&database, wanted));
        let Some(pending) = self.pending.get_mut(&database) else { return };
        let reached = pending.running.take();
        let failure = pending.failure.take();
        match outcome {
            Ok(()) if is_complete => _ = self.pending.remove(&database),
            Ok(()) => pending.backlog = reached.unwrap_or(pending.backlog),
            Err(error) => {
                let first_ms = failure.map_or(now_ms, |failure| failure.first_ms);
                let delay_ms =
                    if is_busy { 0 } else { (now_ms - first_ms).min(UPLOAD_DELAY_MAX_MS) };
                pending.failure = Some(Failure { error, first_ms, retry_ms: now_ms + delay_ms });
            }
        }
    }

    /// Makes the next round try everything that has failed, and look at the target even if nothing is new.
    pub fn expedite(&mut self) {
        self.must_check = true;
        self.is_awaited = true;
        self.block_retries.requested += 1;
        for failure in self.pending.values_mut().filter_map(|pending| pending.failure.as_mut()) {
            failure.retry_ms = 0;
        }
    }

    /// Writes the catalog and the moments as needed, so that restores find what the jobs have sent. Returns the entry
    /// of the Raft log up to which a restore now finds everything, and since when the target has lacked something, if
    /// it does.
    pub fn commit(&mut self) -> Result<(u64, Option<Instant>), BackupError> {
        let now_ms = self.context.cluster.now_ms();
        let addresses = self.context.cluster.addresses();
        self.must_write |= addresses != self.catalog.summary.addresses;
        self.catalog.summary.addresses = addresses;
        if self.must_write || (self.must_check && now_ms - self.written_ms >= REVISION_PERIOD_MS) {
            self.catalog.summary.index = self.wanted.index.max(self.catalog.summary.index);
            self.catalog.write(&self.context.target)?;
            self.written_ms = now_ms;
            // Files are removed only after the written catalog has dropped them.
            self.removals = expired_lines(&self.catalog);
        } else if self.must_check {
            self.catalog.check_claim(&self.context.target)?;
        }
        let is_checked = self.must_write || self.must_check;
        self.must_write = false;
        self.must_check = false;
        self.moments.keep_uploads(|name| self.pending.contains_key(name));
        let is_busy = self.moments.write(&self.context.target, now_ms)? || !self.pending.is_empty();
        // While changes keep coming, the head is written only periodically.
        let is_head_wanted = self.is_awaited || (self.moments.is_head_behind() && !is_busy);
        if is_head_wanted || self.moments.is_head_old(now_ms) {
            if !is_checked {
                self.catalog.check_claim(&self.context.target)?;
            }
            self.moments.write_head(&self.context.target, self.catalog.summary.claim)?;
        }
        self.is_awaited &= self.moments.current().is_none();
        if self.moments.has_written() {
            self.must_write = self.retention.note_midnight(&self.context, &mut self.catalog)?;
        }
        let oldest = self.pending.values().map(|pending| pending.backlog).min();
        let mut index = oldest.map_or(self.moment_index, |backlog| backlog.index);
        // A lost block can turn up without a new entry in the log. Reporting one entry less makes callers wait for the
        // retry.
        if self.must_retry_blocks(&DatabaseName::tree()) {
            index = index.saturating_sub(1);
        }
        Ok((index, oldest.map(|backlog| backlog.since)))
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
        self.must_write = true;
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
            self.moments.renew();
        }
        self.damaged_blocks.extend(findings.damaged_blocks);
        if let Some(cursor) = findings.cursor {
            self.catalog.summary.drill_cursor = cursor;
        }
        if findings.failure.is_none() && findings.is_of_all {
            self.catalog.summary.proven_ms = Some(ended_ms);
        }
        self.catalog.summary.drill =
            Some(DrillResult { ended_ms, index, node, failure: findings.failure });
        self.must_write = true;
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The expired lines whose files may still be in the target.
fn expired_lines(catalog: &Catalog) -> Vec<ExpiredLines> {
    let one = |(name, history): (&DatabaseName, &History)| {
        Some(ExpiredLines { database: name.clone(), before_ms: history.given_up_ms? })
    };
    catalog.databases().iter().filter_map(one).collect()
}
