//! Which states a restore by time takes: those of one moment, so that no restored row names a missing file (Rule 51),
//! or those of a kept state if the lines of that time have expired.

use std::collections::BTreeMap;

use super::plan::{Plan, Wanted};
use super::shortfall::{Offer, Verdict};
use crate::error::{BackupError, Shortfall};
use crate::layout::{Catalog, KeptState, Moment, Passed, Search};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;

/// Without a link, a moment counts as outdated if a line has a state that is this much later.
const LATER_STATE_MS: i64 = 60_000;

#[derive(Debug, Clone)]
pub struct JointPlan {
    pub plans: BTreeMap<DatabaseName, Plan>,
    /// When the cluster had this state: milliseconds since 1970.
    pub time_ms: i64,
    /// The entry of the log. `None`: the backup has no moment for that time, so each database is as of its own time.
    pub index: Option<u64>,
    /// `backup.exclude` at that time.
    pub exclude: Vec<String>,
}

impl JointPlan {
    /// The needed databases as they were at `at_ms`; without that, their newest common state. Fails with
    /// [`BackupError::Older`] if the backup has only an earlier state.
    pub fn new(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let search = Search::new(target, catalog, at_ms, is_needed)?;
        let joint =
            match (&search.moment, at_ms.and_then(|ms| Some((ms, catalog.kept_before(ms)?)))) {
                (Some(moment), _) => {
                    cov_mark::hit!(restore_takes_one_moment);
                    Self::of_moment(target, catalog, moment, is_needed)?
                }
                (None, Some((ms, state))) if state.covers(ms) => {
                    return Self::of_kept(target, catalog, state, is_needed);
                }
                (None, Some((ms, state))) if ms < catalog.summary.horizon_ms => {
                    return Err(expired(state));
                }
                (None, _) => Self::without_moment(target, catalog, &search, at_ms, is_needed)?,
            };
        let positions = joint.plans.iter().map(|(name, plan)| (name.clone(), plan.position));
        let time_ms = joint.time_ms;
        let offer = Offer {
            target,
            catalog,
            search: &search,
            is_needed,
            positions: positions.collect(),
            time_ms,
        };
        let why = match offer.judge(at_ms)? {
            Verdict::Current => None,
            Verdict::Older(why) => Some(why),
            Verdict::Unlinked => joint.find_later_state(target, catalog, at_ms)?,
        };
        why.map_or(Ok(joint), |why| Err(BackupError::Older { time_ms, why }))
    }

    /// The needed databases exactly as this moment has them.
    pub fn of_moment(
        target: &Target,
        catalog: &Catalog,
        moment: &Moment,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for (name, position) in moment.positions.iter().filter(|(name, _)| is_needed(name)) {
            let plan = Plan::of_moment(target, catalog, name, *position)?;
            plans.insert(name.clone(), Plan { time_ms: moment.time_ms, ..plan });
        }
        let exclude = moment.exclude.clone();
        Ok(Self { plans, time_ms: moment.time_ms, index: Some(moment.index), exclude })
    }

    fn of_kept(
        target: &Target,
        catalog: &Catalog,
        state: &KeptState,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for name in catalog.databases().keys().filter(|name| is_needed(name)) {
            let plan = Plan::of_kept(target, catalog, name, state)?;
            plans.extend(plan.map(|plan| (name.clone(), plan)));
        }
        let exclude = state.exclude.clone();
        Ok(Self { plans, time_ms: state.time_ms, index: Some(state.index), exclude })
    }

    /// A database whose first upload had not ended must not be taken for an empty file.
    fn without_moment(
        target: &Target,
        catalog: &Catalog,
        search: &Search,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        at_ms.map_or(Ok(()), |ms| catalog.check_horizon(ms))?;
        let joint = Self::one_by_one(target, catalog, at_ms, is_needed)?;
        let is_absent = |name: &&DatabaseName| is_needed(name) && !joint.plans.contains_key(*name);
        match search.passed.first() {
            Some((_, Passed::Damaged(why))) => Err(BackupError::NoMoment(why.clone())),
            Some((_, Passed::Lacks(names))) => match names.iter().find(is_absent) {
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

    fn find_later_state(
        &self,
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
    ) -> Result<Option<Shortfall>, BackupError> {
        let limit_ms = self.time_ms + LATER_STATE_MS;
        if catalog.summary.stored_ms.min(at_ms.or(Some(i64::MAX))) <= Some(limit_ms) {
            return Ok(None);
        }
        let own = Self::one_by_one(target, catalog, at_ms, &|name| self.plans.contains_key(name))?;
        let is_later = |(name, plan): &(DatabaseName, Plan)| {
            plan.time_ms > limit_ms
                && self.plans.get(name).is_some_and(|common| common.position != plan.position)
        };
        let later = own.plans.into_iter().find(is_later);
        Ok(later.map(|(name, plan)| Shortfall::LaterAlone { name, time_ms: plan.time_ms }))
    }

    /// One database as it was at `at_ms`. It needs no moment, so more of its states can be restored. Fails as
    /// [`JointPlan::new`] does.
    pub fn of_database(
        target: &Target,
        catalog: &Catalog,
        name: &DatabaseName,
        at_ms: Option<i64>,
    ) -> Result<Plan, BackupError> {
        let is_needed = &|other: &DatabaseName| other == name;
        let search = Search::new(target, catalog, at_ms, is_needed)?;
        let own = Plan::new(target, catalog, name, at_ms.map_or(Wanted::Newest, Wanted::At));
        let has_no_line =
            matches!(own, Err(BackupError::NoBackup(_) | BackupError::TooEarly { .. }));
        let plan = match (&search.moment, at_ms.and_then(|ms| Some((ms, catalog.kept_before(ms)?))))
        {
            (Some(moment), _) => later_of(target, catalog, name, own, moment)?,
            (None, Some((ms, state))) if state.covers(ms) || has_no_line => {
                return match Plan::of_kept(target, catalog, name, state)? {
                    Some(plan) if state.covers(ms) => Ok(plan),
                    Some(_) => Err(expired(state)),
                    None => Err(BackupError::NoBackup(name.clone())),
                };
            }
            // The moments of that time have expired, and with them what they knew of outages.
            (None, _) if at_ms.is_some_and(|ms| ms < catalog.summary.horizon_ms) => return own,
            (None, _) => own?,
        };
        let time_ms =
            search.moment.iter().map(|moment| moment.time_ms).fold(plan.time_ms, i64::max);
        let positions = [(name.clone(), plan.position)].into();
        match (Offer { target, catalog, search: &search, is_needed, positions, time_ms })
            .judge(at_ms)?
        {
            Verdict::Older(why) => Err(BackupError::Older { time_ms, why }),
            Verdict::Current | Verdict::Unlinked => Ok(plan),
        }
    }
}

/// The state that the lines have for a time, unless the moment before that time knows a later one. Its file may be gone,
/// or have a time a little after the moment's.
fn later_of(
    target: &Target,
    catalog: &Catalog,
    name: &DatabaseName,
    own: Result<Plan, BackupError>,
    moment: &Moment,
) -> Result<Plan, BackupError> {
    let (own, position) = match (own, moment.positions.get(name).copied()) {
        (Ok(own), None) if own.time_ms < moment.time_ms => {
            return Err(BackupError::Deleted { name: name.clone(), at: utc(moment.time_ms) });
        }
        (Ok(own), Some(position)) if own.time_ms <= moment.time_ms && own.position != position => {
            (Some(own), position)
        }
        (Err(BackupError::NoBackup(_) | BackupError::TooEarly { .. }), Some(position)) => {
            (None, position)
        }
        (own, _) => return own,
    };
    let named = Plan::of_moment(target, catalog, name, position)?;
    let own = own.filter(|own| own.time_ms > named.time_ms);
    Ok(own.unwrap_or(Plan { time_ms: moment.time_ms, ..named }))
}

fn expired(state: &KeptState) -> BackupError {
    BackupError::Older { time_ms: state.time_ms, why: Shortfall::Expired }
}
