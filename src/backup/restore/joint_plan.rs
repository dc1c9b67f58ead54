//! Which states a restore of several databases takes: those of one moment, so that no restored row names a missing file
//! (Rule 51).

use std::collections::BTreeMap;

use super::plan::{Plan, Wanted};
use crate::error::BackupError;
use crate::layout::{Catalog, Moment};
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// At most this many moments are skipped because the target lacks their states. A leader that was replaced may have
/// written them.
const MOMENTS_TRIED_MAX: usize = 16;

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
    /// The needed databases as they were last before `at_ms`; without that, their newest common state.
    pub fn new(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        at_ms.map_or(Ok(()), |ms| catalog.check_horizon(ms))?;
        let mut until_ms = at_ms.unwrap_or(i64::MAX);
        for _ in 0..MOMENTS_TRIED_MAX {
            let Some(moment) = Moment::last(target, catalog, until_ms, is_needed)? else { break };
            until_ms = moment.time_ms - 1;
            match Self::of_moment(target, catalog, moment, is_needed) {
                Err(BackupError::NoPosition { .. } | BackupError::NoBackup(_)) => {}
                plan => return plan,
            }
        }
        Self::one_by_one(target, catalog, at_ms, is_needed)
    }

    fn of_moment(
        target: &Target,
        catalog: &Catalog,
        Moment { time_ms, index, positions, exclude, .. }: Moment,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut plans = BTreeMap::new();
        for (name, position) in positions.into_iter().filter(|(name, _)| is_needed(name)) {
            let wanted = Wanted::Position(position.txid, Some(position.checksum));
            let plan = Plan::new(target, catalog, &name, wanted)?;
            plans.insert(name, Plan { time_ms, ..plan });
        }
        Ok(Self { plans, time_ms, index: Some(index), exclude })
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
}
