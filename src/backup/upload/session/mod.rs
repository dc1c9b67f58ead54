//! Decides what the Raft leader uploads to one backup *target* (a bucket or a directory), and keeps the target's index,
//! the *catalog*, up to date.
//!
//! The target stores a database in *lines*. A line is a directory with one full copy and the later changes, such as
//! `app.db/2026-11-29T12-00-00.000Z-5f3a9c01/`. An upload usually extends the database's newest line. About once a day,
//! it begins a new one. Ordinary files are stored in a database too, the *tree*, and the content of large files in
//! separate *blocks*.
//!
//! A leader first *claims* the catalog, which makes it the only writer ([`UploadSession::begin`]). It then runs a
//! *round* about every second. The session makes the decisions, and the caller has the timer and the threads:
//!
//! 1. [`UploadSession::plan`] finds the databases that the target lacks ([`uploads`]), and drops old lines from the
//!    catalog ([`line_expiry`]).
//! 2. [`UploadSession::take_moment`] notes the positions of all databases as a restore point, called a *moment*.
//! 3. The caller runs the jobs from [`UploadSession::next_job`], and returns each to [`UploadSession::finish`]. A long
//!    job runs through many rounds, and keeps no other database waiting.
//! 4. [`UploadSession::write_catalog_and_moments`] makes the data that have arrived visible to restores
//!    ([`catalog_writes`]).
//!
//! Lines and moments expire after `backup.keep`. The daily, weekly, monthly and named moments are copied so that they
//! last longer, and are then called *kept states*.
//!
//! # Rules
//!
//! - **The catalog lists only complete lines.** A line can begin with several files, such as a reused full copy and the
//!   changes since. The catalog lists it only when all have arrived. Without this, a leader could die between two of
//!   them. The newest line could not be restored, and a user would have to go back to a state that may be a day old.

mod block_retries;
mod catalog_writes;
mod damage;
mod line_expiry;
mod pending;
mod succession;
mod uploads;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use self::block_retries::BlockRetries;
pub use self::catalog_writes::Coverage;
use self::pending::PendingDatabases;
use super::claim::{ClaimState, Claimed, check_clock, claim};
use super::job::{Job, UploadContext};
use super::line::LineWriter;
use super::pending_moments::PendingMoments;
use super::predecessor::Predecessor;
use super::removals::Removals;
use super::retention::Retention;
use crate::cluster::{CommittedVersions, PauseGuard};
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
    wanted: CommittedVersions,
    /// When `wanted` was read. It identifies the latest round.
    round_began: Instant,
    /// The databases of which the target lacks the wanted state.
    pending: PendingDatabases,
    /// The upload state of each line that this leader extends. A running upload takes its writer out of this map, and
    /// returns it at its end.
    writers: BTreeMap<DatabaseName, LineWriter>,
    /// The last leader, until [`succession`] has decided which of its lines this one continues.
    predecessor: Option<Predecessor>,
    /// The databases whose lines this leader continues from the last one, and for which it has no writer yet.
    inherited: BTreeSet<DatabaseName>,
    /// The blocks that a test restore could not read. The next line of the tree sends them again.
    damaged_blocks: BTreeSet<BlockId>,
    /// Schedules the retries of blocks that no node could provide.
    block_retries: BlockRetries,

    /// The moments that wait for their uploads.
    moments: PendingMoments,
    /// The entry of the log at which the last moment was taken.
    last_moment_index: u64,
    /// Whether somebody waits for the backup, as `litefs-py backup now` does.
    is_awaited: bool,
    /// Decides which kept states the backup has.
    retention: Retention,
    /// Schedules the removal of expired lines and moments.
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
            wanted: CommittedVersions::default(),
            round_began: Instant::now(),
            moments,
            retention: Retention::new(&catalog, context.cluster.now_ms()),
            last_moment_index: 0,
            pending: PendingDatabases::default(),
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
            !self.must_write_catalog && !self.must_check_claim && self.moments.is_idle();
        // The head is a small object in the target that names the newest moment.
        let has_maintenance = self.moments.written().head_lacks_newest_moment()
            || self.retention.is_due(self.context.cluster.now_ms());
        is_all_written
            && !has_maintenance
            && self.pending.is_empty()
            && self.last_moment_index == self.context.cluster.index()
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
        self.must_write_catalog |=
            self.retention.update_settings_and_expire(&self.context, &mut self.catalog, settings);
        // Lines stay for `backup.keep`, and longer if a kept state still has to be copied from them.
        let needed_ms = self.retention.oldest_needed_ms(&self.catalog).unwrap_or(i64::MAX);
        let horizon_ms = now_ms.saturating_sub(millis(settings.keep)).min(needed_ms);
        self.expire_lines_and_moments(horizon_ms);
        Ok(())
    }

    /// Notes the present positions of all databases as a moment.
    ///
    /// The moment can be restored only if the uploads read the databases at exactly these positions. So this may first
    /// pause the cluster's commits, and return the guard of that pause, which the caller passes to [`Self::next_job`].
    ///
    /// Only an upload that extends a line reads at once. One that begins a line first makes requests to the target, for
    /// which commits must not wait. If its database changes meanwhile, the moment is recorded as lacking that database.
    pub fn take_moment(&mut self, settings: &BackupSettings) -> Option<PauseGuard> {
        let extends_lines = self.pending.queued().any(|name| self.writers.contains_key(name));
        // A pause also waits until the tree has all changes of files that are in the Raft log.
        let needs_pause = extends_lines || self.wanted.tree_is_behind_log;
        let pause = needs_pause.then(|| self.context.cluster.pause());
        let now_ms = self.context.cluster.now_ms();
        // Commits may have come in since `plan`, so the positions are read again, within the pause.
        self.find_pending(settings, now_ms);
        self.last_moment_index = self.wanted.index;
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
        let uploads = self.pending.names().filter(|name| wanted.contains_key(*name));
        self.moments.add(moment, uploads.cloned().collect(), millis(settings.interval));
        pause
    }

    /// Returns the next job that can begin: a removal, an upload, or else one for the kept states. An upload gets a
    /// clone of `pause`.
    pub fn next_job(&mut self, pause: Option<&PauseGuard>) -> Option<Job> {
        let now_ms = self.context.cluster.now_ms();
        if let Some(removal) = self.removals.next_job(self.catalog.summary.claim, now_ms) {
            return Some(removal);
        }
        let Some(database) = self.pending.pop_queued() else {
            // The jobs for kept states read the catalog from the target, so they wait until it is written.
            return if self.must_write_catalog {
                None
            } else {
                self.retention.next_job(&self.catalog, now_ms)
            };
        };
        self.start_upload(database, pause, now_ms)
    }

    /// Records the result of a job in the catalog in memory.
    pub fn finish(&mut self, job: Job, outcome: Result<(), BackupError>) {
        if matches!(
            job,
            Job::SweepKeptFiles { .. } | Job::RemoveMoments { .. } | Job::RemoveLines { .. }
        ) {
            let name = "removing what has expired from the backup";
            let status = self.removal_statuses.entry(discriminant(&job));
            status
                .or_insert_with(|| supervision::Job::new(name, std::time::Duration::ZERO))
                .record(&outcome);
        }
        let now_ms = self.context.cluster.now_ms();
        match (job, outcome) {
            (Job::Upload(upload), outcome) => self.finish_upload(*upload, outcome, now_ms),
            (Job::CopyKeptStates(copying), outcome) => {
                let findings = self.retention.jobs.finish_copying(
                    &mut self.catalog,
                    *copying,
                    outcome,
                    now_ms,
                );
                self.must_write_catalog = true;
                self.note_damage_from_copying(findings);
            }
            (Job::SweepKeptFiles { .. }, outcome) => {
                self.retention.jobs.finish_sweep(outcome, now_ms);
            }
            (Job::RemoveMoments { .. }, Ok(())) => {}
            (Job::RemoveMoments { .. }, Err(error)) => {
                tracing::warn!(%error, "cannot remove old restore points from the backup; retrying in an hour");
            }
            (Job::RemoveLines { database, before_ms, .. }, outcome) => {
                self.removals.finish_lines(&mut self.catalog, database, before_ms, outcome, now_ms);
            }
        }
    }

    /// For somebody who waits for the backup: makes the next round retry everything that has failed, and contact the
    /// target even if nothing is new.
    pub fn expedite(&mut self) {
        self.must_check_claim = true;
        self.is_awaited = true;
        self.block_retries.request();
        self.pending.cancel_back_offs();
    }

    /// Whether the target cannot reach the log entry `index` before some running upload has ended.
    pub fn has_upload_needed_for(&self, index: u64) -> bool {
        self.pending.has_upload_needed_for(index)
    }

    /// Whether an upload that the latest round has started still runs.
    pub fn has_upload_of_latest_round(&self) -> bool {
        self.pending.has_upload_of_round(self.round_began)
    }

    /// Whether the next upload only extends a line, and so needs no full copy.
    pub fn is_next_upload_incremental(&self) -> bool {
        self.pending.queued().next().is_some_and(|name| self.writers.contains_key(name))
    }

    /// Why a database does not get to the target, or a kept state is not copied.
    pub fn failure(&self) -> Option<&BackupError> {
        self.pending.failure(self.context.cluster.now_ms()).or(self.retention.jobs.failure.as_ref())
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
