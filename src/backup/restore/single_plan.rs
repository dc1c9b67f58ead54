//! Plans the restore of a single database as of a time.
//!
//! The backup *target* (a bucket or a directory) stores the database in *lines*, each a full copy with the later
//! changes. A single database need not fit any other, so each upload in its lines can be restored, and the times of the
//! files choose the state. Two kinds of restore points correct that choice:
//!
//! - A *moment* lists the positions that all databases had at one time. It is dated a little before the files with
//!   those states, so it may know of a later state than the times of the files suggest.
//! - A *kept state* is a daily, weekly, monthly or named moment that was copied. It serves when the lines have expired.

use super::basis::{Basis, expired_error, is_before_horizon};
use super::freshness::{Candidate, Freshness};
use super::plan::{Plan, Wanted};
use crate::error::BackupError;
use crate::layout::{Catalog, Moment, MomentSearch};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;

impl Plan {
    /// Plans one database as it was at `at_ms`, or for `None` in its newest state. Fails with [`BackupError::Older`] if
    /// the backup has only an earlier state, for example after an outage of the target.
    pub fn at_time(
        target: &Target,
        catalog: &Catalog,
        name: &DatabaseName,
        at_ms: Option<i64>,
    ) -> Result<Self, BackupError> {
        let is_needed = &|other: &DatabaseName| other == name;
        let search = MomentSearch::for_restore(target, catalog, at_ms, is_needed)?;
        let by_file_times =
            Self::new(target, catalog, name, at_ms.map_or(Wanted::Newest, Wanted::At));
        let no_backup = || BackupError::NoBackup(name.clone());
        let plan = match Basis::new(catalog, &search, at_ms) {
            Basis::Moment(moment) => {
                correct_by_moment(target, catalog, name, by_file_times, moment)?
            }
            Basis::CoveringKeptState(state) => {
                return Self::for_kept_state(target, catalog, name, state)?.ok_or_else(no_backup);
            }
            // If the earlier kept state has the database, then it had a line, which has expired.
            Basis::Lines { earlier_kept_state: Some(state) } if has_no_line(&by_file_times) => {
                let had_line = Self::for_kept_state(target, catalog, name, state)?.is_some();
                return Err(if had_line { expired_error(state) } else { no_backup() });
            }
            // The moments of that time have expired, and the check below needs them.
            Basis::Lines { .. } if is_before_horizon(catalog, at_ms) => return by_file_times,
            Basis::Lines { .. } => by_file_times?,
        };

        // Check that the cluster had no later state. The plan is known to be current at its own time and at the
        // moment's.
        let time_ms = match &search.moment {
            Some(moment) => plan.time_ms.max(moment.time_ms),
            None => plan.time_ms,
        };
        let positions = [(name.clone(), plan.position)].into();
        let candidate =
            Candidate { target, catalog, search: &search, is_needed, positions, time_ms };
        match candidate.check_freshness(at_ms)? {
            Freshness::Older(why) => Err(BackupError::OnlyOlderState { time_ms, why }),
            Freshness::Current | Freshness::Unlinked => Ok(plan),
        }
    }
}

/// Whether planning has failed because no line of the database had begun by the requested time.
fn has_no_line(planned: &Result<Plan, BackupError>) -> bool {
    matches!(planned, Err(BackupError::NoBackup(_) | BackupError::TooEarly { .. }))
}

/// Replaces the plan `by_file_times` if `moment`, the last one before the requested time, has a later state.
///
/// For example, a moment of 12:00:00.0 names transaction 8, whose file is dated 12:00:00.3. For a restore to
/// 12:00:00.1, the times of the files give transaction 7, and the moment corrects that to 8.
fn correct_by_moment(
    target: &Target,
    catalog: &Catalog,
    name: &DatabaseName,
    by_file_times: Result<Plan, BackupError>,
    moment: &Moment,
) -> Result<Plan, BackupError> {
    let Some(&position) = moment.positions.get(name) else {
        return match by_file_times {
            // The database was deleted between its last file and the moment.
            Ok(plan) if plan.time_ms < moment.time_ms => {
                Err(BackupError::Deleted { name: name.clone(), at: utc(moment.time_ms) })
            }
            planned => planned,
        };
    };
    if has_no_line(&by_file_times) {
        let by_moment = Plan::for_moment(target, catalog, name, position)?;
        return Ok(Plan { time_ms: moment.time_ms, ..by_moment });
    }
    let by_file_times = by_file_times?;
    if by_file_times.time_ms > moment.time_ms || by_file_times.position == position {
        return Ok(by_file_times);
    }
    // The two name different states, and the one that was uploaded later wins. At this point, each plan's `time_ms` is
    // the time of its last file.
    let by_moment = Plan::for_moment(target, catalog, name, position)?;
    if by_file_times.time_ms > by_moment.time_ms {
        Ok(by_file_times)
    } else {
        Ok(Plan { time_ms: moment.time_ms, ..by_moment })
    }
}
