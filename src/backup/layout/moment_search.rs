//! Finds the *moment* that a restore to some time takes.
//!
//! A moment is a restore point with the positions of all databases. It is *partial* if the backup lacks some of those
//! states. The backup's index, the *catalog*, has a *horizon*, before which data may have expired.

use std::collections::BTreeSet;

use super::catalog::Catalog;
use super::moments::{Moment, PARTIAL, hours, moments_of};
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// A search reads at most this many partial moments, and after that only complete ones.
const PARTIAL_READ_MAX: usize = 30;

/// Why a search has skipped a moment.
#[derive(Debug)]
pub enum SkipReason {
    /// The target lacks its states of these databases.
    Lacks(BTreeSet<DatabaseName>),
    /// Its name shows that it is partial, and the search has not downloaded it.
    PartialAndUnread,
    Damaged(String),
}

/// The result of a search for the last moment up to some time that lacks none of the needed databases.
#[derive(Debug, Default)]
pub struct MomentSearch {
    pub moment: Option<Moment>,
    /// The later moments up to that time, with their times. The newest comes first.
    pub skipped: Vec<(i64, SkipReason)>,
}

impl MomentSearch {
    /// Searches for a restore to `at_ms`, or to the newest state. It finds nothing for a time whose data may have
    /// expired.
    pub fn for_restore(
        target: &Target,
        catalog: &Catalog,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        match at_ms.unwrap_or(i64::MAX) {
            ms if ms < catalog.summary.horizon_ms => Ok(Self::default()),
            ms => Self::ignoring_horizon(target, catalog, ms, is_needed),
        }
    }

    /// Searches backwards from `until_ms`, whether or not the data of that time have expired.
    pub fn ignoring_horizon(
        target: &Target,
        catalog: &Catalog,
        until_ms: i64,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Self, BackupError> {
        let mut skipped = Vec::new();
        let Some(since_ms) = catalog.summary.moments_since_ms else { return Ok(Self::default()) };
        let times = since_ms..=until_ms;
        for hour in hours(target, &times)?.iter().rev() {
            for (time_ms, path) in moments_of(target, hour, &times)?.into_iter().rev() {
                // After a long run of partial moments, they are skipped by their names, without a download.
                if path.ends_with(PARTIAL) && skipped.len() >= PARTIAL_READ_MAX {
                    skipped.push((time_ms, SkipReason::PartialAndUnread));
                    continue;
                }
                let why = match Moment::read(target, catalog, &path) {
                    Ok(moment) if moment.missing.iter().any(is_needed) => {
                        SkipReason::Lacks(moment.missing)
                    }
                    Ok(moment) => return Ok(Self { moment: Some(moment), skipped }),
                    Err(error) if error.is_damage() => SkipReason::Damaged(error.to_string()),
                    Err(error) => return Err(error),
                };
                skipped.push((time_ms, why));
            }
        }
        Ok(Self { moment: None, skipped })
    }
}
