//! Decides which *kept states* the backup has: the daily, weekly, monthly and named restore points.
//!
//! The continuous backup has a restore point, called a *moment*, for about every second. It expires after
//! `backup.keep`. A kept state is a moment whose data are copied, so that it lasts longer:
//!
//! 1. After a midnight, [`Retention::keep_midnight_if_due`] enters the last moment before it into the *catalog*, the
//!    backup's index, as a *pending* state. [`Retention::keep_named`] does the same for `litefs-py backup keep`.
//! 2. A background job copies the state's data ([`jobs`]).
//! 3. When no rule asks for the state any more ([`expiry`]), [`Retention::update_settings_and_expire`] drops it from
//!    the catalog. Background jobs then remove its data.
//!
//! About every second, the leader calls `update_settings_and_expire`, [`Retention::next_job`] and
//! `keep_midnight_if_due`, in this order.
//!
//! # Rules
//!
//! - **A pending state holds its source.** Nothing expires from the continuous backup while a kept state is still to be
//!   copied from it. Without this, a full disk on the leader would cost a named restore point.

mod expiry;
mod jobs;

use std::collections::BTreeSet;

use self::jobs::KeptStateJobs;
use super::job::{Job, UploadContext};
use crate::error::BackupError;
use crate::layout::{Catalog, KeptState, Moment, MomentSearch, Stage};
use crate::restore::{Candidate, Freshness};
use litefs_py_base::DatabaseName;
use litefs_py_config::BackupSettings;

/// The state of a midnight is looked for after this delay, when its uploads have ended.
const MIDNIGHT_DELAY_MS: i64 = 60_000;

/// One leader's decisions about the kept states.
pub struct Retention {
    /// This is `None` until the first call of [`Self::update_settings_and_expire`].
    settings: Option<BackupSettings>,
    /// The latest midnight whose state the settings ask for.
    latest_midnight_ms: Option<i64>,
    pub jobs: KeptStateJobs,
}

impl Retention {
    /// Continues what the last leader has left.
    pub fn new(catalog: &Catalog, now_ms: i64) -> Self {
        Self { settings: None, latest_midnight_ms: None, jobs: KeptStateJobs::new(catalog, now_ms) }
    }

    /// Stores the present settings, and drops the states that have expired. Returns whether the catalog has changed.
    pub fn update_settings_and_expire(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
        settings: &BackupSettings,
    ) -> bool {
        self.settings = Some(settings.clone());
        let delayed_now_ms = context.cluster.now_ms() - MIDNIGHT_DELAY_MS;
        self.latest_midnight_ms = expiry::retained_midnights(settings, delayed_now_ms).pop_last();
        self.expire(catalog)
    }

    /// Drops the expired states from the catalog, and returns whether there were any. A named state never expires.
    fn expire(&mut self, catalog: &mut Catalog) -> bool {
        let Some(settings) = &self.settings else { return false };
        let times_to_keep = expiry::times_to_keep(settings, catalog);
        let states = &mut catalog.summary.kept;
        let count_before = states.len();
        states.retain(|state| !state.names.is_empty() || times_to_keep.contains(&state.time_ms));
        let has_dropped = states.len() < count_before;
        if has_dropped {
            self.jobs.note_dropped_states();
        }
        has_dropped
    }

    /// From which time on the continuous backup must not expire, if any: that of the oldest pending state, or of a
    /// midnight whose state is still to be looked for.
    pub fn oldest_needed_ms(&self, catalog: &Catalog) -> Option<i64> {
        let pending = catalog.summary.kept.iter().filter(|state| state.stage == Stage::Pending);
        pending.map(|state| state.time_ms).chain(self.unhandled_midnight_ms(catalog)).min()
    }

    /// The latest midnight, unless its state has been looked for already.
    fn unhandled_midnight_ms(&self, catalog: &Catalog) -> Option<i64> {
        self.latest_midnight_ms
            .filter(|ms| catalog.summary.last_handled_midnight_ms.is_none_or(|last| *ms > last))
    }

    /// Adds the state of a midnight that has passed. Returns whether the catalog has changed.
    pub fn keep_midnight_if_due(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
    ) -> Result<bool, BackupError> {
        let Some(midnight_ms) = self.unhandled_midnight_ms(catalog) else { return Ok(false) };
        let search =
            MomentSearch::ignoring_horizon(&context.target, catalog, midnight_ms, &all_databases)?;
        if let Some(moment) = &search.moment {
            let until_ms = current_until_ms(context, catalog, &search, moment, midnight_ms)?;
            self.add(catalog, moment, until_ms);
        }
        expiry::advance_clock(self.settings.as_ref(), catalog, midnight_ms);
        self.expire(catalog);
        Ok(true)
    }

    /// Keeps `moment`, which has to be the newest one, under a name.
    pub fn keep_named(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
        moment: &Moment,
        name: &str,
    ) -> Result<(), BackupError> {
        if catalog.named(name).is_some() {
            return Err(BackupError::NameTaken(name.to_owned()));
        }
        // States can only be appended, so that of a midnight that has just passed goes in first.
        self.keep_midnight_if_due(context, catalog)?;
        // A restore to a time before `horizon_ms` finds no moments any more, and needs a kept state that was current at
        // that time. If the newest moment is older than the horizon, the cluster has been idle since, so this one was.
        let until_ms = moment.time_ms.max(catalog.summary.horizon_ms);
        // The newest moment can be older than a kept state only if the clocks have gone back.
        let state = self.add(catalog, moment, until_ms).ok_or(BackupError::ClocksApart)?;
        state.names.insert(name.to_owned());
        Ok(())
    }

    /// Removes a name. Its state expires unless it has another name, or a midnight needs it.
    pub fn forget(&mut self, catalog: &mut Catalog, name: &str) -> Result<(), BackupError> {
        if !catalog.summary.kept.iter_mut().any(|state| state.names.remove(name)) {
            return Err(BackupError::UnknownRestorePoint(name.to_owned()));
        }
        self.expire(catalog);
        Ok(())
    }

    /// Makes this moment a kept state, which restores may use for any time up to `until_ms`. If the moment is kept
    /// already, only that time is extended. New states can only be appended, so this returns `None` for a new moment
    /// that is older than the last kept state.
    fn add<'a>(
        &mut self,
        catalog: &'a mut Catalog,
        moment: &Moment,
        until_ms: i64,
    ) -> Option<&'a mut KeptState> {
        let Moment { time_ms, index, .. } = *moment;
        let states = &mut catalog.summary.kept;
        if states.last().is_none_or(|last| last.time_ms < time_ms) {
            let exclude = moment.exclude.clone();
            let names = BTreeSet::new();
            states.push(KeptState {
                time_ms,
                until_ms,
                index,
                exclude,
                names,
                stage: Stage::Pending,
            });
            self.jobs.note_new_state();
        }
        let state = states.iter_mut().find(|state| state.time_ms == time_ms)?;
        state.until_ms = state.until_ms.max(until_ms);
        Some(state)
    }

    /// Whether [`Self::next_job`] has a job.
    pub fn is_due(&self, now_ms: i64) -> bool {
        self.settings.is_some() && self.jobs.is_due(now_ms)
    }

    /// Returns the job that is due, if any. The jobs read the catalog from the target, so the caller has to write its
    /// changes first.
    pub fn next_job(&mut self, catalog: &Catalog, now_ms: i64) -> Option<Job> {
        self.is_due(now_ms).then(|| self.jobs.start(catalog.summary.claim, now_ms))
    }
}

/// Until when the cluster had the state of `moment`, which `search` has found as the last one before a midnight.
fn current_until_ms(
    context: &UploadContext,
    catalog: &Catalog,
    search: &MomentSearch,
    moment: &Moment,
    midnight_ms: i64,
) -> Result<i64, BackupError> {
    let Moment { time_ms, positions, .. } = moment.clone();
    let (target, is_needed) = (&context.target, &all_databases);
    let candidate = Candidate { target, catalog, search, is_needed, positions, time_ms };
    Ok(match candidate.check_freshness(Some(midnight_ms))? {
        // The backup shows signs of a later state, such as an outage. So the moment stands only for its own time.
        Freshness::Older(_) => time_ms,
        // It shows none, which includes the case that it has no record of how long the moment was current.
        Freshness::Current | Freshness::Unlinked => midnight_ms,
    })
}

/// The filter for a search that needs every database.
fn all_databases(_: &DatabaseName) -> bool {
    true
}
