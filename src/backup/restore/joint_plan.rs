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
//! Suppose that the user asks for 12:30, and the last moment before that is from 12:00. Perhaps nothing changed in
//! between. But the target may also have been unreachable, or a moment may have been deleted. [`Candidate`] tells these
//! cases apart by the *link* in the first moment after 12:30. The link names the moment before, and says until when the
//! cluster had that moment's state. For the newest moment, a separate object, the *head*, has the link. So an outage or
//! a lost object gives an error, and never silently an older state.

use std::collections::BTreeMap;

use super::plan::{Plan, Wanted};
use crate::error::{BackupError, Shortfall};
use crate::layout::{
    Catalog, HEAD_PERIOD_MS, Head, KeptState, Moment, MomentSearch, Positions, SkipReason, time_of,
};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;

/// If no link tells how long a moment lasted, it counts as outdated when a line has a state that is this much later.
const LATER_STATE_MS: i64 = 60_000;

/// The plans for restoring several databases as of one time.
#[derive(Debug, Clone)]
pub struct JointPlan {
    pub plans: BTreeMap<DatabaseName, Plan>,
    /// When the cluster had this state, in milliseconds since 1970.
    pub time_ms: i64,
    /// The entry of the Raft log. It is `None` if the backup has no moment for that time, so that each database is as
    /// of its own.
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
        // The last kept state up to the requested time, paired with that time.
        let kept = at_ms.and_then(|ms| Some((ms, catalog.kept_before(ms)?)));
        let joint = match (&search.moment, kept) {
            (Some(moment), _) => {
                cov_mark::hit!(restore_takes_one_moment);
                Self::for_moment(target, catalog, moment, is_needed)?
            }
            // The cluster is known to have had the kept state at that time, so no further check is needed.
            (None, Some((ms, state))) if state.covers(ms) => {
                return Self::for_kept_state(target, catalog, state, is_needed);
            }
            (None, Some((ms, state))) if ms < catalog.summary.horizon_ms => {
                return Err(expired(state));
            }
            (None, _) => Self::without_moment(target, catalog, &search, at_ms, is_needed)?,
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

    /// Plans each database by itself, because no moment was usable. Fails if the newest skipped moment is damaged. Also
    /// fails if that moment names a needed database whose first upload had not ended, which must not be restored as an
    /// empty file.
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
        // The last kept state up to the requested time, paired with that time.
        let kept = at_ms.and_then(|ms| Some((ms, catalog.kept_before(ms)?)));
        let plan = match (&search.moment, kept) {
            (Some(moment), _) => reconcile_with_moment(target, catalog, name, from_lines, moment)?,
            (None, Some((ms, state))) if state.covers(ms) || has_no_line => {
                return match Plan::for_kept_state(target, catalog, name, state)? {
                    Some(plan) if state.covers(ms) => Ok(plan),
                    Some(_) => Err(expired(state)),
                    None => Err(BackupError::NoBackup(name.clone())),
                };
            }
            // The moments of that time have expired, so there are no links to check.
            (None, _) if at_ms.is_some_and(|ms| ms < catalog.summary.horizon_ms) => {
                return from_lines;
            }
            (None, _) => from_lines?,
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
    let (from_lines, position) = match (from_lines, moment.positions.get(name).copied()) {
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
    match from_lines {
        Some(plan) if plan.time_ms > from_moment.time_ms => Ok(plan),
        _ => Ok(Plan { time_ms: moment.time_ms, ..from_moment }),
    }
}

/// The error for a time between two kept states, whose lines have expired.
fn expired(state: &KeptState) -> BackupError {
    BackupError::Older { time_ms: state.time_ms, why: Shortfall::Expired }
}

/// A restore may lack the changes of this long before the time that was asked for. One round of uploads, or a failover,
/// takes less.
pub const TOLERANCE_MS: i64 = 10_000;

/// The state that a restore would give, with the search that has led to it.
pub struct Candidate<'a> {
    pub target: &'a Target,
    pub catalog: &'a Catalog,
    pub search: &'a MomentSearch,
    pub is_needed: &'a dyn Fn(&DatabaseName) -> bool,
    /// The positions that the restore would give the needed databases.
    pub positions: Positions,
    /// When the cluster had those positions.
    pub time_ms: i64,
}

/// Whether the cluster still had a candidate's state at the time that was asked for.
pub enum Freshness {
    Current,
    /// The cluster had, or may have had, a later state.
    Older(Shortfall),
    /// The backup does not say, because neither a later moment nor the head has a link.
    Unlinked,
}

impl Candidate<'_> {
    /// Checks the state against the time `at_ms`. `None` asks for the newest state that has reached the target.
    pub fn check_freshness(&self, at_ms: Option<i64>) -> Result<Freshness, BackupError> {
        // The state is current if it is not older than `at_ms`, or if a kept state shows that nothing changed up to
        // then.
        let is_kept = |ms| {
            let mut states = self.catalog.summary.kept.iter();
            states.any(|state| state.time_ms <= self.time_ms && state.covers(ms))
        };
        if at_ms.is_some_and(|ms| ms <= self.time_ms || is_kept(ms)) {
            return Ok(Freshness::Current);
        }
        // Look at the later moments that the search has skipped. A damaged one may have had a later state.
        let later = || self.search.skipped.iter().filter(|(ms, _)| *ms > self.time_ms);
        for (_, reason) in later() {
            if let SkipReason::Damaged(why) = reason {
                return Ok(Freshness::Older(Shortfall::Damaged(why.clone())));
            }
        }
        // The others were skipped because uploads had not ended. That is tolerated only for a short time.
        let newest_ms = later().map(|(ms, _)| *ms).max().unwrap_or(self.time_ms);
        if let Some(since_ms) = later().map(|(ms, _)| *ms).min()
            && at_ms.unwrap_or(newest_ms) > since_ms + TOLERANCE_MS
        {
            return Ok(Freshness::Older(Shortfall::Incomplete { since_ms }));
        }
        match self.check_link(at_ms, newest_ms) {
            Err(error) if error.is_damage() => {
                Ok(Freshness::Older(Shortfall::Damaged(error.to_string())))
            }
            freshness => freshness,
        }
    }

    /// Checks the link of the first moment after `at_ms`, or else of the head. `newest_ms` is the time of the last
    /// moment up to `at_ms`, even if the search has skipped that.
    fn check_link(&self, at_ms: Option<i64>, newest_ms: i64) -> Result<Freshness, BackupError> {
        let Self { target, catalog, .. } = *self;
        let next = match at_ms {
            Some(ms) => Moment::first_after(target, catalog, ms)?,
            None => None,
        };
        // The link gives the path of the `previous` moment, and the time `since_ms` after which the backup knows
        // nothing. `at_ms` may be up to `margin_ms` beyond that time.
        let (previous, since_ms, margin_ms) = if let Some(mut next) = next {
            next.positions.retain(|name, _| (self.is_needed)(name));
            if next.previous.is_none() && next.previous_until_ms.is_none() {
                return Ok(Freshness::Unlinked);
            }
            // An outage does not matter if the needed databases were still the same after it.
            let since_ms =
                if next.positions == self.positions { None } else { next.previous_until_ms };
            (next.previous, since_ms, TOLERANCE_MS)
        } else {
            // A head that an earlier leader has left, with another claim than the catalog's, says nothing about the
            // present.
            let head = Head::read(target)?.filter(|head| head.claim == catalog.summary.claim);
            let Some(head) = head else { return Ok(Freshness::Unlinked) };
            // The head is rewritten only once in each `HEAD_PERIOD_MS`, so it needs a wider margin.
            (Some(head.moment), Some(head.time_ms.max(newest_ms)), 2 * HEAD_PERIOD_MS)
        };
        // If the link names a later moment than the candidate, and that does not exist, it was deleted.
        if let Some(path) = previous
            && time_of(&path).is_some_and(|ms| ms > self.time_ms)
            && !target.has(&path)?
        {
            return Err(target.damaged(&path, "it is gone"));
        }
        Ok(match (since_ms, at_ms) {
            (Some(since_ms), Some(at_ms)) if at_ms > since_ms + margin_ms => {
                cov_mark::hit!(restore_time_is_in_an_outage);
                Freshness::Older(Shortfall::Outage { since_ms })
            }
            _ => Freshness::Current,
        })
    }
}
