//! Chooses the states that a restore by time takes, and makes sure that the cluster had no later ones at that time.
//!
//! The backup *target* (a bucket or a directory) stores each database in *lines*, each a full copy with the later
//! changes. Its *catalog* lists them. Lines from before the catalog's `horizon_ms` may have expired. A [`JointPlan`]
//! takes the states from the first of these that exists:
//!
//! 1. A *moment*, a restore point with the positions of all databases at one entry of the Raft log. The databases then
//!    fit together, so that no restored row names a missing file.
//! 2. A *kept state*, a daily, weekly, monthly or named moment that was copied in order to outlive the lines.
//! 3. The last upload of each database by itself.
//!
//! The result may be too old, for example after an outage of the target. So [`Candidate::check_freshness`] checks it
//! against the *link* in the next moment, which says how long the cluster had the state before.

use std::collections::BTreeMap;

use super::freshness::{Candidate, Freshness};
use super::plan::{Plan, Wanted};
use crate::error::{BackupError, Shortfall};
use crate::layout::{Catalog, KeptState, Moment, MomentSearch, SkipReason};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;

/// If no link tells how long a moment lasted, it counts as outdated when a line has a state that is this much later.
const LATER_STATE_MS: i64 = 60_000;

/// What a restore to some time can be based on.
enum Source<'a> {
    /// The last moment up to that time that is intact and has the needed databases.
    Moment(&'a Moment),
    /// There is no such moment, but the cluster is known to have had this kept state at that time.
    CoveringKeptState(&'a KeptState),
    /// There are only the lines. The last kept state before that time, if any, may have ended earlier.
    Lines { earlier_kept_state: Option<&'a KeptState> },
}

impl<'a> Source<'a> {
    fn new(catalog: &'a Catalog, search: &'a MomentSearch, at_ms: Option<i64>) -> Self {
        if let Some(moment) = &search.moment {
            return Self::Moment(moment);
        }
        let Some(ms) = at_ms else { return Self::Lines { earlier_kept_state: None } };
        match catalog.kept_before(ms) {
            Some(state) if state.covers(ms) => Self::CoveringKeptState(state),
            earlier_kept_state => Self::Lines { earlier_kept_state },
        }
    }
}

/// Whether the moments and lines of that time may have expired.
fn is_before_horizon(catalog: &Catalog, at_ms: Option<i64>) -> bool {
    at_ms.is_some_and(|ms| ms < catalog.summary.horizon_ms)
}

/// The plans for restoring several databases as of one time.
#[derive(Debug, Clone)]
pub struct JointPlan {
    pub plans: BTreeMap<DatabaseName, Plan>,
    /// When the cluster had this state, in milliseconds since 1970.
    pub time_ms: i64,
    /// The entry of the Raft log. It is `None` if the backup has no moment for that time, so that each database is as
    /// of its own last upload.
    pub index: Option<u64>,
    /// The setting `backup.exclude` at that time.
    pub exclude: Vec<String>,
}

impl JointPlan {
    /// Plans the needed databases as they were at `at_ms`, or for `None` in their newest common state. Fails with
    /// [`BackupError::Older`] if the backup has only an earlier state.
    pub fn new(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let search = MomentSearch::new(target, catalog, at_ms, is_needed)?;
        let joint = match Source::new(catalog, &search, at_ms) {
            Source::Moment(moment) => {
                cov_mark::hit!(restore_takes_one_moment);
                Self::for_moment(target, catalog, moment, is_needed)?
            }
            Source::CoveringKeptState(state) => {
                return Self::for_kept_state(target, catalog, state, is_needed);
            }
            Source::Lines { earlier_kept_state: Some(state) }
                if is_before_horizon(catalog, at_ms) =>
            {
                return Err(expired(state));
            }
            Source::Lines { .. } => {
                Self::without_moment(target, catalog, &search, at_ms, is_needed)?
            }
        };
        // Check that the cluster had no later state at the requested time.
        let positions = joint.plans.iter().map(|(name, plan)| (name.clone(), plan.position));
        let time_ms = joint.time_ms;
        let candidate = Candidate {
            target,
            catalog,
            search: &search,
            is_needed,
            positions: positions.collect(),
            time_ms,
        };
        let why = match candidate.check_freshness(at_ms)? {
            Freshness::Current => None,
            Freshness::Older(why) => Some(why),
            Freshness::Unlinked => joint.find_later_state(target, catalog, at_ms)?,
        };
        why.map_or(Ok(joint), |why| Err(BackupError::Older { time_ms, why }))
    }

    /// The needed databases exactly as this moment has them.
    pub fn for_moment(
        target: &Target,
        catalog: &Catalog,
        moment: &Moment,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for (name, position) in moment.positions.iter().filter(|(name, _)| is_needed(name)) {
            let plan = Plan::for_moment(target, catalog, name, *position)?;
            plans.insert(name.clone(), Plan { time_ms: moment.time_ms, ..plan });
        }
        let exclude = moment.exclude.clone();
        Ok(Self { plans, time_ms: moment.time_ms, index: Some(moment.index), exclude })
    }

    /// The needed databases as this kept state has them.
    fn for_kept_state(
        target: &Target,
        catalog: &Catalog,
        state: &KeptState,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for name in catalog.databases().keys().filter(|name| is_needed(name)) {
            let plan = Plan::for_kept_state(target, catalog, name, state)?;
            plans.extend(plan.map(|plan| (name.clone(), plan)));
        }
        let exclude = state.exclude.clone();
        Ok(Self { plans, time_ms: state.time_ms, index: Some(state.index), exclude })
    }

    /// Plans each database by itself, because the search has skipped all moments. Fails if the newest of those is
    /// damaged. Also fails if it names a needed database whose first upload had not ended, which must not be restored as
    /// an empty file.
    fn without_moment(
        target: &Target,
        catalog: &Catalog,
        search: &MomentSearch,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        at_ms.map_or(Ok(()), |ms| catalog.check_horizon(ms))?;
        let joint = Self::one_by_one(target, catalog, at_ms, is_needed)?;
        let is_absent = |name: &&DatabaseName| is_needed(name) && !joint.plans.contains_key(*name);
        match search.skipped.first() {
            Some((_, SkipReason::Damaged(why))) => Err(BackupError::NoMoment(why.clone())),
            Some((_, SkipReason::Lacks(names))) => match names.iter().find(is_absent) {
                Some(name) => Err(BackupError::NoBackup(name.clone())),
                None => Ok(joint),
            },
            None => Ok(joint),
        }
    }

    /// Each needed database in its last state before `at_ms`. The cluster may never have had these states at the same
    /// time.
    pub fn one_by_one(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for name in catalog.databases().keys().filter(|name| is_needed(name)) {
            match Plan::new(target, catalog, name, at_ms.map_or(Wanted::Newest, Wanted::At)) {
                Err(error) if error.is_absence() => {}
                plan => _ = plans.insert(name.clone(), plan?),
            }
        }
        let time_ms = plans.values().map(|plan: &Plan| plan.time_ms).max().unwrap_or_default();
        Ok(Self { plans, time_ms, index: None, exclude: Vec::new() })
    }

    /// The fallback for a moment without a link: looks for a database whose lines have a much later state up to `at_ms`
    /// than this plan has.
    fn find_later_state(
        &self,
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
    ) -> Result<Option<Shortfall>, BackupError> {
        let limit_ms = self.time_ms + LATER_STATE_MS;
        // `stored_ms` is the time of the newest upload. If even that is not much later, no line needs to be read.
        let Some(stored_ms) = catalog.summary.stored_ms else { return Ok(None) };
        if stored_ms.min(at_ms.unwrap_or(i64::MAX)) <= limit_ms {
            return Ok(None);
        }
        let is_planned = |name: &DatabaseName| self.plans.contains_key(name);
        let separate = Self::one_by_one(target, catalog, at_ms, &is_planned)?;
        let is_later = |(name, plan): &(DatabaseName, Plan)| {
            plan.time_ms > limit_ms
                && self.plans.get(name).is_some_and(|common| common.position != plan.position)
        };
        let later = separate.plans.into_iter().find(is_later);
        Ok(later.map(|(name, plan)| Shortfall::LaterAlone { name, time_ms: plan.time_ms }))
    }

    /// Plans one database as it was at `at_ms`. That needs no moment, so more of its states can be restored. Fails as
    /// [`JointPlan::new`] does.
    pub fn for_database(
        target: &Target,
        catalog: &Catalog,
        name: &DatabaseName,
        at_ms: Option<i64>,
    ) -> Result<Plan, BackupError> {
        let is_needed = &|other: &DatabaseName| other == name;
        let search = MomentSearch::new(target, catalog, at_ms, is_needed)?;
        let from_lines = Plan::new(target, catalog, name, at_ms.map_or(Wanted::Newest, Wanted::At));
        let has_no_line =
            matches!(from_lines, Err(BackupError::NoBackup(_) | BackupError::TooEarly { .. }));
        let from_kept_state = |state: &KeptState| {
            Plan::for_kept_state(target, catalog, name, state)?
                .ok_or_else(|| BackupError::NoBackup(name.clone()))
        };
        let plan = match Source::new(catalog, &search, at_ms) {
            Source::Moment(moment) => {
                reconcile_with_moment(target, catalog, name, from_lines, moment)?
            }
            Source::CoveringKeptState(state) => return from_kept_state(state),
            // If the earlier kept state has the database, then it had a line, which has expired.
            Source::Lines { earlier_kept_state: Some(state) } if has_no_line => {
                from_kept_state(state)?;
                return Err(expired(state));
            }
            // The moments of that time have expired, so there are no links to check.
            Source::Lines { .. } if is_before_horizon(catalog, at_ms) => return from_lines,
            Source::Lines { .. } => from_lines?,
        };
        // Check that the cluster had no later state. The plan is known to be current at its own time and at the
        // moment's.
        let time_ms =
            search.moment.iter().map(|moment| moment.time_ms).fold(plan.time_ms, i64::max);
        let positions = [(name.clone(), plan.position)].into();
        match (Candidate { target, catalog, search: &search, is_needed, positions, time_ms })
            .check_freshness(at_ms)?
        {
            Freshness::Older(why) => Err(BackupError::Older { time_ms, why }),
            Freshness::Current | Freshness::Unlinked => Ok(plan),
        }
    }
}

/// Chooses between two answers for one database at a time: `from_lines`, which goes by the times of its files, and the
/// position in the last `moment` before that time. The later one wins.
///
/// The moment can be the later one, because the file with its state may be dated a little after it. That file may also
/// be gone, which is an error.
fn reconcile_with_moment(
    target: &Target,
    catalog: &Catalog,
    name: &DatabaseName,
    from_lines: Result<Plan, BackupError>,
    moment: &Moment,
) -> Result<Plan, BackupError> {
    let (rival_plan, position) = match (from_lines, moment.positions.get(name).copied()) {
        // The moment is later than the last file, and no longer has the database.
        (Ok(plan), None) if plan.time_ms < moment.time_ms => {
            return Err(BackupError::Deleted { name: name.clone(), at: utc(moment.time_ms) });
        }
        // The moment is not earlier than the last file, and names another state.
        (Ok(plan), Some(position))
            if plan.time_ms <= moment.time_ms && plan.position != position =>
        {
            (Some(plan), position)
        }
        // No line had begun by that time, but the moment has the database.
        (Err(BackupError::NoBackup(_) | BackupError::TooEarly { .. }), Some(position)) => {
            (None, position)
        }
        // The moment adds nothing.
        (from_lines, _) => return from_lines,
    };
    let from_moment = Plan::for_moment(target, catalog, name, position)?;
    // Both plans have the time of their last file here, so this finds the state that was uploaded later.
    match rival_plan {
        Some(plan) if plan.time_ms > from_moment.time_ms => Ok(plan),
        _ => Ok(Plan { time_ms: moment.time_ms, ..from_moment }),
    }
}

/// The error for a time between two kept states, whose lines have expired.
fn expired(state: &KeptState) -> BackupError {
    BackupError::Older { time_ms: state.time_ms, why: Shortfall::Expired }
}
