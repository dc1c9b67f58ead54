//! Schedules the two background jobs for *kept states*, the daily, weekly, monthly and named restore points.
//!
//! - A [`Copying`] job makes a copy of each database for the new states. It also drops from the *catalog*, the backup's
//!   index, the copies that only expired states needed.
//! - An hour later, a *sweep* removes the files of the dropped copies.
//!
//! Only one of these jobs runs at a time.

use crate::drill::DrillFindings;
use crate::error::BackupError;
use crate::layout::{Catalog, HOUR_MS, Stage, find_unneeded, mark_damaged};
use crate::upload::copying::Copying;
use crate::upload::job::Job;
use litefs_py_logic::cluster::BackupClaim;

/// Files that the catalog has dropped stay for this long, for the restores that are reading them.
const SWEEP_DELAY_MS: i64 = HOUR_MS;

const RETRY_DELAY_MS: i64 = 10 * 60_000;

/// One leader's schedule for those jobs.
pub struct KeptStateJobs {
    /// When the next [`Copying`] job is due, if one is needed. 0 means at once.
    copying_due_ms: Option<i64>,
    /// When the next sweep is due, if one is needed.
    sweep_due_ms: Option<i64>,
    /// Whether one of the two jobs is running.
    is_running: bool,
    /// Why the last [`Copying`] job has failed.
    pub failure: Option<BackupError>,
}

impl KeptStateJobs {
    /// Continues what the last leader has left.
    pub fn new(catalog: &Catalog, now_ms: i64) -> Self {
        let states = &catalog.summary.kept;
        let mut databases = catalog.databases().values();
        let has_work = states.iter().any(|state| state.stage == Stage::Pending)
            || databases.any(|database| find_unneeded(&database.copies, states).is_some());
        Self {
            copying_due_ms: has_work.then_some(0),
            // If states have ever been kept, the last leader may have left files to remove.
            sweep_due_ms: catalog.summary.retention_clock_ms.map(|_| now_ms + SWEEP_DELAY_MS),
            is_running: false,
            failure: None,
        }
    }

    pub fn note_new_state(&mut self) {
        self.copying_due_ms = Some(0);
    }

    /// Schedules a [`Copying`] job, but does not cut short the delay after a failed one.
    pub fn note_dropped_states(&mut self) {
        self.copying_due_ms.get_or_insert(0);
    }

    pub fn is_due(&self, now_ms: i64) -> bool {
        let is_due =
            self.copying_due_ms.into_iter().chain(self.sweep_due_ms).any(|ms| ms <= now_ms);
        is_due && !self.is_running
    }

    /// Returns the job that [`Self::is_due`] has announced. `claim` is the token of this leader.
    pub fn start(&mut self, claim: BackupClaim, now_ms: i64) -> Job {
        self.is_running = true;
        if self.sweep_due_ms.take_if(|ms| *ms <= now_ms).is_some() {
            return Job::SweepKeptFiles { claim };
        }
        self.copying_due_ms = None;
        Job::CopyKeptStates(Box::default())
    }

    /// Enters into the catalog what a [`Copying`] job has done, also if it has failed halfway. Returns the damage that
    /// the job has found in the backup.
    pub fn finish_copying(
        &mut self,
        catalog: &mut Catalog,
        Copying { chains, stages, findings }: Copying,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) -> DrillFindings {
        // A chain is the list of one database's copies.
        for (name, mut chain) in chains {
            let copies = &mut catalog.change(&name).copies;
            // A test restore may have marked a copy as damaged while the job ran. That mark must not be overwritten.
            for content in copies.iter().filter_map(|copy| copy.content.as_ref()) {
                if content.is_damaged {
                    mark_damaged(&mut chain, &content.pages_stem);
                }
            }
            *copies = chain;
        }
        for state in &mut catalog.summary.kept {
            state.stage = stages.get(&state.time_ms).copied().unwrap_or(state.stage);
        }
        self.is_running = false;
        self.sweep_due_ms.get_or_insert(now_ms + SWEEP_DELAY_MS);
        self.failure = outcome.err();
        if self.failure.is_some() {
            self.copying_due_ms = Some(now_ms + RETRY_DELAY_MS);
        }
        findings
    }

    pub fn finish_sweep(&mut self, outcome: Result<(), BackupError>, now_ms: i64) {
        self.is_running = false;
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot remove expired states from the backup; retrying later");
            self.sweep_due_ms = Some(now_ms + RETRY_DELAY_MS);
        }
    }
}
