//! Decides which *kept states* the backup has: the daily, weekly, monthly and named restore points.
//!
//! The continuous backup consists of *lines*, each a full copy of a database with its later changes, and of *moments*,
//! the restore points of about every second. Both expire after `backup.keep`. After each midnight, [`Retention`] enters
//! the last moment before it into the *catalog*, the backup's index, as a pending state. A [`Copying`] job then copies
//! that out of the lines, and a *sweep* job later removes the files of expired states. One of these jobs runs at a
//! time.
//!
//! # Rules
//!
//! - **A pending state holds its source.** No line or moment expires while a kept state is still to be copied from it.
//!   Without this, a full disk on the leader would cost a named restore point.
//! - **Expiry advances slowly.** At each midnight, the time by which kept states expire advances by at most a day more
//!   than the period of the states. Without this, one start with clocks that are years ahead would remove a year of
//!   backups.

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
use litefs_py_base::date::{civil_time_at, unix_ms_of};
use litefs_py_config::BackupSettings;

const DAY_MS: i64 = 24 * HOUR_MS;

/// The state of a midnight is looked for after this delay, when its uploads have ended.
const MIDNIGHT_DELAY_MS: i64 = 60_000;

/// With daily states, the time by which they expire advances by at most this much for each midnight.
const EXPIRY_STEP_MAX_MS: i64 = 2 * DAY_MS;

/// Files that the catalog has dropped stay for this long, for the restores that are reading them.
const SWEEP_DELAY_MS: i64 = HOUR_MS;

const RETRY_DELAY_MS: i64 = 10 * 60_000;

/// The midnights in UTC whose states the settings keep at this time. A week begins on Monday.
fn midnights(settings: &BackupSettings, now_ms: i64) -> BTreeSet<i64> {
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

/// One leader's schedule for the kept states.
#[derive(Default)]
pub struct Retention {
    /// This is `None` until the first call of [`Self::plan`].
    settings: Option<BackupSettings>,
    /// The last midnight whose state is wanted.
    midnight_ms: Option<i64>,
    /// When the next [`Copying`] job is due, if one is needed.
    copying_ms: Option<i64>,
    /// When the next sweep is due, if one is needed.
    sweep_ms: Option<i64>,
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
            copying_ms: has_work.then_some(0),
            sweep_ms: catalog.summary.expiry_ms.map(|_| now_ms + SWEEP_DELAY_MS),
            ..Self::default()
        }
    }

    /// Takes the present settings and time, drops the states that have expired, and returns whether there were any.
    pub fn plan(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
        settings: &BackupSettings,
    ) -> bool {
        self.settings = Some(settings.clone());
        self.midnight_ms =
            midnights(settings, context.cluster.now_ms() - MIDNIGHT_DELAY_MS).pop_last();
        self.expire(catalog)
    }

    /// Drops from the catalog the unnamed states that no wanted midnight needs, and returns whether there were any. A
    /// midnight needs the last state up to it.
    fn expire(&mut self, catalog: &mut Catalog) -> bool {
        let Some(settings) = &self.settings else { return false };
        let expiry_ms = catalog.summary.expiry_ms.unwrap_or_default();
        let states = &mut catalog.summary.kept;
        let sound =
            || states.iter().filter(|state| state.stage != Stage::Lost).map(|state| state.time_ms);
        let wanted = midnights(settings, expiry_ms.max(0));
        let mut kept: BTreeSet<_> =
            wanted.iter().filter_map(|ms| sound().rfind(|time_ms| time_ms <= ms)).collect();
        // While the expiry catches up, the states of later midnights stay.
        let ahead = expiry_ms..=catalog.summary.midnight_ms.unwrap_or_default();
        kept.extend(sound().filter(|ms| !wanted.is_empty() && ahead.contains(ms)));
        let before = states.len();
        states.retain(|state| !state.names.is_empty() || kept.contains(&state.time_ms));
        let has_dropped = states.len() < before;
        if has_dropped {
            self.copying_ms.get_or_insert(0);
        }
        has_dropped
    }

    /// No line or moment of this time or later may expire, because a state is still to be copied from it.
    pub fn oldest_needed_ms(&self, catalog: &Catalog) -> Option<i64> {
        let pending = catalog.summary.kept.iter().filter(|state| state.stage == Stage::Pending);
        pending.map(|state| state.time_ms).chain(self.new_midnight_ms(catalog)).min()
    }

    /// The wanted midnight, unless its state has been looked for already.
    fn new_midnight_ms(&self, catalog: &Catalog) -> Option<i64> {
        self.midnight_ms.filter(|ms| catalog.summary.midnight_ms.is_none_or(|last| *ms > last))
    }

    /// Adds the state of a midnight that has passed. Returns whether the catalog has changed.
    pub fn note_midnight(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
    ) -> Result<bool, BackupError> {
        let Some(midnight_ms) = self.new_midnight_ms(catalog) else { return Ok(false) };
        let target = &context.target;
        let is_needed = &|_: &_| true;
        let search = MomentSearch::until(target, catalog, midnight_ms, is_needed)?;
        if let Some(moment) = &search.moment {
            let Moment { time_ms, positions, .. } = moment.clone();
            let candidate =
                Candidate { target, catalog, search: &search, is_needed, positions, time_ms };
            // The state counts for the time up to midnight only if the cluster is not known to have had a later one by
            // then.
            let is_older =
                matches!(candidate.check_freshness(Some(midnight_ms))?, Freshness::Older(_));
            self.add(catalog, moment, if is_older { time_ms } else { midnight_ms });
        }
        let summary = &mut catalog.summary;
        // With only weekly or monthly states, more than a day passes between two midnights.
        let period_ms = self.settings.as_ref().map_or(0, |settings| {
            let before = midnights(settings, midnight_ms - 1).pop_last();
            midnight_ms - before.unwrap_or(midnight_ms) - DAY_MS
        });
        let reachable_ms =
            summary.expiry_ms.map_or(i64::MAX, |ms| ms + period_ms + EXPIRY_STEP_MAX_MS);
        summary.expiry_ms = Some(midnight_ms.min(reachable_ms));
        summary.midnight_ms = Some(midnight_ms);
        self.expire(catalog);
        Ok(true)
    }

    /// Makes this moment a kept state that lasted until `until_ms`, or extends the one that it is. Returns `None` if a
    /// later state is kept already, because states can only be added at the end.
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
            self.copying_ms = Some(0);
        }
        let state = states.iter_mut().find(|state| state.time_ms == time_ms)?;
        state.until_ms = state.until_ms.max(until_ms);
        Some(state)
    }

    /// Keeps the newest moment under a name.
    pub fn name(
        &mut self,
        context: &UploadContext,
        catalog: &mut Catalog,
        moment: &Moment,
        name: &str,
    ) -> Result<(), BackupError> {
        if catalog.named(name).is_some() {
            return Err(BackupError::NameTaken(name.to_owned()));
        }
        self.note_midnight(context, catalog)?;
        let until_ms = moment.time_ms.max(catalog.summary.horizon_ms);
        let state = self.add(catalog, moment, until_ms).ok_or(BackupError::ClocksApart)?;
        state.names.insert(name.to_owned());
        Ok(())
    }

    /// Removes a name. Its state expires unless it has another name, or a midnight needs it.
    pub fn forget(&mut self, catalog: &mut Catalog, name: &str) -> Result<(), BackupError> {
        if !catalog.summary.kept.iter_mut().any(|state| state.names.remove(name)) {
            return Err(BackupError::NoName(name.to_owned()));
        }
        self.expire(catalog);
        Ok(())
    }

    /// Whether [`Self::next_job`] has a job.
    pub fn is_due(&self, now_ms: i64) -> bool {
        let is_due = self.copying_ms.into_iter().chain(self.sweep_ms).any(|ms| ms <= now_ms);
        is_due && !self.is_running && self.settings.is_some()
    }

    /// Returns the job that is due, if any. Both read the catalog from the target, so that must have been written first.
    pub fn next_job(&mut self, catalog: &Catalog, now_ms: i64) -> Option<Job> {
        if !self.is_due(now_ms) {
            return None;
        }
        self.is_running = true;
        if self.sweep_ms.take_if(|ms| *ms <= now_ms).is_some() {
            return Some(Job::Sweep { claim: catalog.summary.claim });
        }
        self.copying_ms = None;
        Some(Job::Copying(Box::default()))
    }

    /// Records what the job has done, also if it has failed halfway. Returns the damage that it has met.
    pub fn finish_copying(
        &mut self,
        catalog: &mut Catalog,
        Copying { chains, stages, findings }: Copying,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) -> DrillFindings {
        for (name, mut chain) in chains {
            let copies = &mut catalog.change(&name).copies;
            // A drill may have marked a copy meanwhile.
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
        self.sweep_ms.get_or_insert(now_ms + SWEEP_DELAY_MS);
        self.failure = outcome.err();
        if self.failure.is_some() {
            self.copying_ms = Some(now_ms + RETRY_DELAY_MS);
        }
        findings
    }

    pub fn finish_sweep(&mut self, outcome: Result<(), BackupError>, now_ms: i64) {
        self.is_running = false;
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot remove expired states from the backup; retrying later");
            self.sweep_ms = Some(now_ms + RETRY_DELAY_MS);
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
        let all = midnights(&settings, parse_utc("2028-03-01 23:59").unwrap());
        let all: Vec<_> = all.into_iter().map(|ms| utc(ms).replace(" 00:00:00.000Z", "")).collect();
        assert_eq!(
            all,
            ["2028-01-01", "2028-02-01", "2028-02-21", "2028-02-28", "2028-02-29", "2028-03-01"]
        );
    }
}
