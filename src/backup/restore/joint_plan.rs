//! Plans the restore of several databases as of one time.
//!
//! The backup *target* (a bucket or a directory) stores each database in *lines*, each a full copy with the later
//! changes, and lists them in its *catalog*. A [`Plan`] names the files that give one state of one database, and a
//! [`JointPlan`] has one for each database. [`JointPlan::new`] takes the states from the first [`Basis`] that exists:
//!
//! 1. `for_moment` uses the last intact *moment* up to the requested time. A moment is a restore point with the
//!    positions of all databases at one entry of the Raft log, so that no restored row names a missing file.
//! 2. `for_kept_state` uses a *kept state* that the cluster is known to have had at that time. That is a daily, weekly,
//!    monthly or named moment that was copied in order to outlive the lines.
//! 3. `without_moment` uses the last upload of each database by itself. This fails for a time before the catalog's
//!    *horizon*, because the lines of that time may have expired.
//!
//! In cases 1 and 3, `check_is_current` then makes sure that the state is not outdated. Suppose that the user asks for
//! 12:30, the last moment is from 12:00, and the target was down from 12:10 to 13:00. The restore then fails with a
//! [`Shortfall`], the reason why the backup has only an older state, and the error names 12:00 as the time to ask for.

use std::collections::BTreeMap;

use super::basis::{Basis, expired_error, is_before_horizon};
use super::freshness::{Candidate, Freshness};
use super::plan::{Plan, Wanted};
use crate::error::{BackupError, Shortfall};
use crate::layout::{Catalog, KeptState, Moment, MomentSearch, SkipReason};
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// Where the backup does not record how long a moment was current, the moment counts as outdated if a line has a state
/// that is this much later.
const LATER_STATE_MS: i64 = 60_000;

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
    /// [`BackupError::OnlyOlderState`] if the backup has only an earlier state.
    pub fn new(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let search = MomentSearch::for_restore(target, catalog, at_ms, is_needed)?;
        let joint_plan = match Basis::new(catalog, &search, at_ms) {
            Basis::Moment(moment) => {
                cov_mark::hit!(restore_takes_one_moment);
                Self::for_moment(target, catalog, moment, is_needed)?
            }
            // This state is known to be that of the requested time, so it needs no check.
            Basis::CoveringKeptState(state) => {
                return Self::for_kept_state(target, catalog, state, is_needed);
            }
            // The lines of that time may have expired. The error offers the last kept state before it instead.
            Basis::Lines { earlier_kept_state: Some(state) }
                if is_before_horizon(catalog, at_ms) =>
            {
                return Err(expired_error(state));
            }
            Basis::Lines { .. } => {
                Self::without_moment(target, catalog, &search, at_ms, is_needed)?
            }
        };
        joint_plan.check_is_current(target, catalog, &search, at_ms, is_needed)?;
        Ok(joint_plan)
    }

    /// Whether all databases are as of one entry of the Raft log.
    pub fn is_one_moment(&self) -> bool {
        self.index.is_some()
    }

    /// Fails if the cluster had a later state at `at_ms` than this plan restores.
    fn check_is_current(
        &self,
        target: &Target,
        catalog: &Catalog,
        search: &MomentSearch,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<(), BackupError> {
        let positions =
            self.plans.iter().map(|(name, plan)| (name.clone(), plan.position)).collect();
        let time_ms = self.time_ms;
        let candidate = Candidate { target, catalog, search, is_needed, positions, time_ms };
        let shortfall = match candidate.check_freshness(at_ms)? {
            Freshness::Current => None,
            Freshness::Older(shortfall) => Some(shortfall),
            // Each moment says until when the one before it was current. That link is missing, as in the backup of an
            // old release, so only the lines can show a later state.
            Freshness::Unlinked => self.find_later_state_in_lines(target, catalog, at_ms)?,
        };
        match shortfall {
            Some(why) => Err(BackupError::OnlyOlderState { time_ms, why }),
            None => Ok(()),
        }
    }

    /// The needed databases exactly as this moment has them. Each plan gets the time of the moment.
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

    /// Plans each database by itself, because `search` has found no usable moment.
    fn without_moment(
        target: &Target,
        catalog: &Catalog,
        search: &MomentSearch,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        if let Some(at_ms) = at_ms {
            catalog.check_horizon(at_ms)?;
        }
        let joint_plan = Self::one_by_one(target, catalog, at_ms, is_needed)?;
        // `skipped` has the moments that the search could not use, newest first. If the newest is damaged, nothing says
        // which databases the cluster had. If the target only lacks some of its states, it names those databases.
        let newest_unusable = search.skipped.first().map(|(_, reason)| reason);
        match newest_unusable {
            Some(SkipReason::Damaged(why)) => Err(BackupError::NoMoment(why.clone())),
            Some(SkipReason::Lacks(names)) => {
                // A database whose first upload had not ended has no plan, and must not be restored as an empty file.
                let has_no_plan =
                    |name: &&DatabaseName| is_needed(name) && !joint_plan.plans.contains_key(*name);
                match names.iter().find(has_no_plan) {
                    Some(name) => Err(BackupError::NoBackup(name.clone())),
                    None => Ok(joint_plan),
                }
            }
            // The search has skipped an incomplete moment without downloading it, or has met no moment at all.
            Some(SkipReason::PartialAndUnread) | None => Ok(joint_plan),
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

    /// Looks for a database whose lines have a much later state up to `at_ms` than this plan has.
    fn find_later_state_in_lines(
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
        Ok(later
            .map(|(name, plan)| Shortfall::LaterStateOfOneDatabase { name, time_ms: plan.time_ms }))
    }
}
