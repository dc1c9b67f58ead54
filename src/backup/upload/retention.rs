//! Decides which *kept states* the backup has: the daily, weekly, monthly and named restore points.
//!
//! The continuous backup has a restore point, called a *moment*, for about every second. Its data are in *lines*, each
//! a full copy of a database with the later changes. Moments and lines expire after `backup.keep`. A kept state is a
//! moment whose data are copied, so that it lasts longer:
//!
//! 1. After a midnight, [`Retention::note_midnight`] enters the last moment before it into the *catalog*, the backup's
//!    index, as a *pending* state. [`Retention::keep_named`] does the same for `litefs-py backup keep`.
//! 2. A [`Copying`] job copies the state's data out of the lines.
//! 3. When the settings no longer ask for the state's midnight, [`Retention::plan`] drops it from the catalog, and a
//!    [`Copying`] job drops the copies that only it needed.
//! 4. An hour later, a *sweep* job removes the files of those copies.
//!
//! Only one of these jobs runs at a time.
//!
//! # Rules
//!
//! - **A pending state holds its source.** No line or moment expires while a kept state is still to be copied from it.
//!   Without this, a full disk on the leader would cost a named restore point.
//! - **Expiry advances slowly.** States do not expire by the wall clock, but by the *retention clock* in the catalog.
//!   That is normally the last midnight, and catches up with a jump of the wall clock by only one day at each midnight.
//!   Without this, one start with clocks that are years ahead would remove a year of backups.

use std::collections::BTreeSet;

use jiff::ToSpan;
use jiff::tz::Offset;

use super::copying::Copying;
use super::job::{Job, UploadContext};
use crate::drill::DrillFindings;
use crate::error::BackupError;
use crate::layout::{
    Catalog, HOUR_MS, KeptState, Moment, MomentSearch, Stage, find_unneeded, mark_damaged,
};
use crate::restore::{Candidate, Freshness};
use litefs_py_base::DatabaseName;
use litefs_py_base::date::{civil_time_at, unix_ms_of};
use litefs_py_config::BackupSettings;

const DAY_MS: i64 = 24 * HOUR_MS;

/// The state of a midnight is looked for after this delay, when its uploads have ended.
const MIDNIGHT_DELAY_MS: i64 = 60_000;

/// At each midnight, the retention clock advances by at most this much more than the regular step.
const CATCH_UP_MAX_MS: i64 = DAY_MS;

/// Files that the catalog has dropped stay for this long, for the restores that are reading them.
const SWEEP_DELAY_MS: i64 = HOUR_MS;

const RETRY_DELAY_MS: i64 = 10 * 60_000;

/// The midnights in UTC whose states the settings keep at this time: those that began the last `keep_daily` days, the
/// last `keep_weekly` weeks and the last `keep_monthly` months. A week begins on Monday.
fn retained_midnights(settings: &BackupSettings, now_ms: i64) -> BTreeSet<i64> {
    let today = civil_time_at(now_ms, Offset::UTC).start_of_day();
    let monday = today.saturating_sub(i64::from(today.weekday().to_monday_zero_offset()).days());
    let periods = [
        (today, 1.day(), settings.keep_daily),
        (monday, 1.week(), settings.keep_weekly),
        (today.first_of_month(), 1.month(), settings.keep_monthly),
    ];
    let all = periods
        .into_iter()
        .flat_map(|(last, period, count)| last.series(-period).take(count.into()));
    all.map(unix_ms_of).collect()
}

/// Until when the cluster had the state of `moment`, which `search` has found as the last one before a midnight. That is
/// the midnight, unless the backup shows that there was, or may have been, a later state, as during an outage.
fn valid_until_ms(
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
        Freshness::Older(_) => time_ms,
        Freshness::Current | Freshness::Unlinked => midnight_ms,
    })
}

/// The filter for a search that needs every database.
fn all_databases(_: &DatabaseName) -> bool {
    true
}

/// One leader's schedule for the kept states.
#[derive(Default)]
pub struct Retention {
    /// This is `None` until the first call of [`Self::plan`].
    settings: Option<BackupSettings>,
    /// The latest midnight whose state the settings ask for.
    latest_midnight_ms: Option<i64>,
    /// When the next [`Copying`] job is due, if one is needed. 0 means at once.
    copying_due_ms: Option<i64>,
    /// When the next sweep is due, if one is needed.
    sweep_due_ms: Option<i64>,
    /// Whether one of the two jobs is running.
    is_running: bool,
    /// Why the last [`Copying`] job has failed.
    pub failure: Option<BackupError>,
}

impl Retention {
    /// Continues what the last leader has left.
    pub fn new(catalog: &Catalog, now_ms: i64) -> Self {
        let states = &catalog.summary.kept;
        let mut histories = catalog.databases().values();
        let has_work = states.iter().any(|state| state.stage == Stage::Pending)
            || histories.any(|history| find_unneeded(&history.copies, states).is_some());
        Self {
            copying_due_ms: has_work.then_some(0),
            // If states have ever been kept, the last leader may have left files to remove.
            sweep_due_ms: catalog.summary.retention_clock_ms.map(|_| now_ms + SWEEP_DELAY_MS),
            ..Self::default()
        }
    }

    /// Stores the present settings and the latest wanted midnight, and drops the states that have expired. Returns
    /// whether the catalog has changed.
    pub fn plan(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
        settings: &BackupSettings,
    ) -> bool {
        self.settings = Some(settings.clone());
        self.latest_midnight_ms =
            retained_midnights(settings, context.cluster.now_ms() - MIDNIGHT_DELAY_MS).pop_last();
        self.expire(catalog)
    }

    /// Drops from the catalog the unnamed states that no retained midnight needs, and returns whether there were any. A
    /// midnight needs the last state up to it.
    fn expire(&mut self, catalog: &mut Catalog) -> bool {
        let Some(settings) = &self.settings else { return false };
        let clock_ms = catalog.summary.retention_clock_ms.unwrap_or_default();
        let states = &mut catalog.summary.kept;
        // A state is lost if its moment could not be read for copying. It then serves no midnight.
        let usable_times =
            || states.iter().filter(|state| state.stage != Stage::Lost).map(|state| state.time_ms);
        let midnights = retained_midnights(settings, clock_ms.max(0));
        let mut times_to_keep: BTreeSet<_> = midnights
            .iter()
            .filter_map(|midnight_ms| usable_times().rfind(|time_ms| time_ms <= midnight_ms))
            .collect();
        // After a jump of the wall clock, the retention clock lags behind the last midnight. The states in between stay,
        // unless the settings keep none at all.
        let not_reached = clock_ms..=catalog.summary.last_handled_midnight_ms.unwrap_or_default();
        if !midnights.is_empty() {
            times_to_keep.extend(usable_times().filter(|ms| not_reached.contains(ms)));
        }
        let count_before = states.len();
        states.retain(|state| !state.names.is_empty() || times_to_keep.contains(&state.time_ms));
        let has_dropped = states.len() < count_before;
        if has_dropped {
            self.copying_due_ms.get_or_insert(0);
        }
        has_dropped
    }

    /// The time of the oldest state that is still to be copied, if any. No line or moment of that time or later may
    /// expire.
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
    pub fn note_midnight(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
    ) -> Result<bool, BackupError> {
        let Some(midnight_ms) = self.unhandled_midnight_ms(catalog) else { return Ok(false) };
        let search = MomentSearch::until(&context.target, catalog, midnight_ms, &all_databases)?;
        if let Some(moment) = &search.moment {
            let until_ms = valid_until_ms(context, catalog, &search, moment, midnight_ms)?;
            self.add(catalog, moment, until_ms);
        }
        let summary = &mut catalog.summary;
        summary.retention_clock_ms =
            Some(self.next_clock_ms(summary.retention_clock_ms, midnight_ms));
        summary.last_handled_midnight_ms = Some(midnight_ms);
        self.expire(catalog);
        Ok(true)
    }

    /// Advances the retention clock from `clock_ms` towards a midnight that has passed. With daily states, and a wall
    /// clock that has jumped from 1 March to 1 June, it goes to 3 March, a day later to 5 March, and so on.
    fn next_clock_ms(&self, clock_ms: Option<i64>, midnight_ms: i64) -> i64 {
        let Some(clock_ms) = clock_ms else { return midnight_ms };
        // With only weekly or monthly states, the regular step is longer than a day.
        let step_ms = self.settings.as_ref().map_or(DAY_MS, |settings| {
            let previous_midnight_ms = retained_midnights(settings, midnight_ms - 1).pop_last();
            midnight_ms - previous_midnight_ms.unwrap_or(midnight_ms)
        });
        midnight_ms.min(clock_ms + step_ms + CATCH_UP_MAX_MS)
    }

    /// Makes this moment a kept state, which the cluster had until `until_ms`. If the moment is kept already, only that
    /// time is extended. New states can only be appended, so this returns `None` for a new moment that is older than
    /// the last kept state.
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
            self.copying_due_ms = Some(0);
        }
        let state = states.iter_mut().find(|state| state.time_ms == time_ms)?;
        state.until_ms = state.until_ms.max(until_ms);
        Some(state)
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
        self.note_midnight(context, catalog)?;
        // Before `horizon_ms`, lines may have expired, and restores rely on kept states. If the cluster has been idle for
        // long, the newest moment is older than that, and was the cluster's state all the time.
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

    /// Whether [`Self::next_job`] has a job.
    pub fn is_due(&self, now_ms: i64) -> bool {
        let is_due =
            self.copying_due_ms.into_iter().chain(self.sweep_due_ms).any(|ms| ms <= now_ms);
        is_due && !self.is_running && self.settings.is_some()
    }

    /// Returns the job that is due, if any. Both kinds of job read the catalog from the target, so the caller has to
    /// write its changes first.
    pub fn next_job(&mut self, catalog: &Catalog, now_ms: i64) -> Option<Job> {
        if !self.is_due(now_ms) {
            return None;
        }
        self.is_running = true;
        if self.sweep_due_ms.take_if(|ms| *ms <= now_ms).is_some() {
            return Some(Job::Sweep { claim: catalog.summary.claim });
        }
        self.copying_due_ms = None;
        Some(Job::Copying(Box::default()))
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
                    mark_damaged(&mut chain, &content.file);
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

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::date::{parse_utc, utc};

    #[test]
    fn days_weeks_and_months_begin_at_midnight_in_utc() {
        let settings = BackupSettings {
            keep_daily: 2,
            keep_weekly: 2,
            keep_monthly: 3,
            ..BackupSettings::default()
        };
        let all = retained_midnights(&settings, parse_utc("2028-03-01 23:59").unwrap());
        let all: Vec<_> = all.into_iter().map(|ms| utc(ms).replace(" 00:00:00.000Z", "")).collect();
        assert_eq!(
            all,
            ["2028-01-01", "2028-02-01", "2028-02-21", "2028-02-28", "2028-02-29", "2028-03-01"]
        );
    }
}
