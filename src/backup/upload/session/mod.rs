//! Decides what the Raft leader uploads to one backup *target* (a bucket or a directory), and keeps the target's index,
//! the *catalog*, up to date.
//!
//! The target stores a database in *lines*. A line is a directory with one full copy and the later changes, such as
//! `app.db/2026-11-29T12-00-00.000Z-5f3a9c01/`. An upload usually extends the database's newest line. About once a day,
//! it begins a new one. Ordinary files are stored in a database too, the *tree*, and the content of large files in
//! separate *blocks*.
//!
//! A leader first makes itself the catalog's only writer ([`UploadSession::begin`]). It then runs a *round* about every
//! second. The session makes the decisions, and the caller has the timer and the threads:
//!
//! 1. [`UploadSession::plan`] finds the databases that the target lacks, and drops old lines from the catalog.
//! 2. [`UploadSession::take_moment`] notes the positions of all databases as a restore point, called a *moment*.
//! 3. The caller runs the jobs from [`UploadSession::next_job`], and returns each to [`UploadSession::finish`]. A long
//!    job runs through many rounds, and keeps no other database waiting.
//! 4. [`UploadSession::write_catalog_and_moments`] makes the data that have arrived visible to restores.
//!
//! [`uploads`] tracks the state of each database's upload, and [`catalog_writes`] has the last step.
//!
//! # The life of a line
//!
//! 1. It is *open* while a leader may add files to it. The next leader continues the open lines
//!    ([`succession`]).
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

mod catalog_writes;
mod succession;
mod uploads;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use self::uploads::{BlockRetries, Pending};
use super::claim::{ClaimState, Claimed, Predecessor, check_clock, claim};
use super::copying::Copying;
use super::job::{Job, UploadContext};
use super::line::LineWriter;
use super::pending_moments::PendingMoments;
use super::removals::Removals;
use super::retention::Retention;
use crate::cluster::{Committed, Pause};
use crate::error::BackupError;
use crate::layout::{Catalog, Moment};
use litefs_py_base::DatabaseName;
use litefs_py_blocks::BlockId;
use litefs_py_config::BackupSettings;
use litefs_py_supervision as supervision;

/// A database that changes gets a new full copy, and so a new line, when its last one is this old.
const FULL_COPY_PERIOD_MS: i64 = 24 * 3_600_000;

/// The state of one leader's backup to one target.
pub struct UploadSession {
    pub context: UploadContext,
    pub catalog: Catalog,
    /// Whether the catalog in memory has a change that has to be written at the end of the round, such as a new line.
    must_write_catalog: bool,
    /// Whether the end of the round has to check that no other leader has taken the catalog. Uploads set this, because
    /// their files count only if this leader still owns the backup.
    must_check_claim: bool,
    /// When the catalog was last written.
    catalog_written_ms: i64,

    /// The states that the target should have: the cluster's committed ones, as [`Self::find_pending`] last read them.
    wanted: Committed,
    /// When `wanted` was read.
    wanted_at: Instant,
    /// The databases of which the target lacks the wanted state.
    pending: BTreeMap<DatabaseName, Pending>,
    /// The pending databases whose upload can begin, in order.
    queue: VecDeque<DatabaseName>,
    /// The upload state of each line that this leader extends. A running upload takes its writer out of this map, and
    /// returns it at its end.
    writers: BTreeMap<DatabaseName, LineWriter>,
    /// The last leader, until this one has taken over its lines.
    predecessor: Option<Predecessor>,
    /// The databases whose lines this leader has taken over from the last one, and for which it has no writer yet.
    inherited: BTreeSet<DatabaseName>,
    /// The blocks that a drill could not read. The next line of the tree sends them again.
    damaged_blocks: BTreeSet<BlockId>,
    block_retries: BlockRetries,

    /// The moments that wait for their uploads.
    moments: PendingMoments,
    /// The entry of the log at which the last moment was taken.
    moment_index: u64,
    /// Whether somebody waits for the backup, as `litefs-py backup now` does.
    is_awaited: bool,
    /// Schedules the daily, weekly, monthly and named restore points, which are copied so that they outlive the lines.
    retention: Retention,
    removals: Removals,
    /// Reports the successes and failures of each kind of removing job to the node's supervision of background work.
    removal_statuses: HashMap<Discriminant<Job>, supervision::Job>,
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
            pending: BTreeMap::new(),
            queue: VecDeque::new(),
            removals: Removals::new(&catalog),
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

    /// Compares the cluster with the catalog, and drops what has expired. It makes no request to the target.
    pub fn plan(&mut self, settings: &BackupSettings) -> Result<(), BackupError> {
        let now_ms = check_clock(&self.context, &self.catalog)?;
        self.block_retries.request_if_due(now_ms);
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
        // A pause also waits until the tree has all changes of files that are in the Raft log.
        let needs_pause = extends_lines || self.wanted.tree_is_behind_log;
        let pause = needs_pause.then(|| self.context.cluster.pause());
        let now_ms = self.context.cluster.now_ms();
        // Commits may have come in since `plan`, so the positions are read again, within the pause. Without a pause, an
        // upload may read a later state, and the moment is then recorded as lacking that database.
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
            missing: self.wanted.tree_is_behind_log.then(DatabaseName::tree).into_iter().collect(),
            exclude: settings.exclude.clone(),
            // `PendingMoments` fills in these links to the moment before.
            previous: None,
            previous_until_ms: None,
        };
        let uploads = self.pending.keys().filter(|name| wanted.contains_key(*name));
        self.moments.add(moment, uploads.cloned().collect(), millis(settings.interval));
        pause
    }

    /// Closes the lines that are a day old or damaged, and those whose database was deleted or excluded. A line with a
    /// running upload is left for a later round.
    fn close_lines(&mut self, now_ms: i64) {
        let mut closing = Vec::new();
        for (name, line) in self.catalog.live() {
            let is_gone = !self.wanted.databases.contains_key(name);
            let needs_new_line = line.is_open
                && (line.is_damaged || now_ms - line.full_copy_ms >= FULL_COPY_PERIOD_MS);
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
        self.removals.expire_moments(horizon_ms, self.moments.last_ms());
        let all = self.catalog.databases().iter();
        let expired = all.filter(|(_, history)| history.has_expired_line(horizon_ms));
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
        if let Some(removal) = self.removals.next_job(self.catalog.summary.claim, now_ms) {
            return Some(removal);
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
            (Job::Copying(copying), outcome) => self.finish_copying(*copying, outcome, now_ms),
            (Job::Sweep { .. }, outcome) => self.retention.finish_sweep(outcome, now_ms),
            (Job::MomentRemoval { .. }, Ok(())) => {}
            (Job::MomentRemoval { .. }, Err(error)) => {
                tracing::warn!(%error, "cannot remove old restore points from the backup; retrying in an hour");
            }
            (Job::Removal { database, before_ms, .. }, outcome) => {
                self.removals.finish_lines(&mut self.catalog, database, before_ms, outcome, now_ms);
            }
        }
    }

    /// Copying has to restore a state, so the damage that it meets is recorded like that of a drill.
    fn finish_copying(&mut self, copying: Copying, outcome: Result<(), BackupError>, now_ms: i64) {
        let findings = self.retention.finish_copying(&mut self.catalog, copying, outcome, now_ms);
        self.must_write_catalog = true;
        if let Some(why) = &findings.failure {
            tracing::error!(url = self.context.target.url_of(""), why, "the backup is damaged");
            let unknown_log_index = 0;
            self.note_drill("the leader".to_owned(), unknown_log_index, findings);
        }
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
