//! The release history of one application, and which of its releases a rollback can bring back.
//!
//! A *release* is one change of an application's definition (what the machines run) or of its data. An [`Operation`],
//! such as an update or a restore, makes one. [`History`] is the part of the replicated state that has both. The
//! rollback functions work on [`ReleaseHistory`], the copy of it that the API returns.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operation::Operation;
use litefs_py_base::releases::{OperationPhase, RELEASES_MAX, Release, ReleaseHistory, SavedState};

/// The releases of one application, with the operation that is making the next one.
// The order of the fields is part of the format of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct History {
    /// The releases whose operations have ended, the oldest one first.
    pub releases: Vec<Release>,
    pub operation: Option<Operation>,
    /// The revision of the last definition that an operation has approved, or 0. A machine that still has an earlier
    /// one may not run the application.
    pub(super) revision: u64,
    /// The index of the last log entry that changed this history.
    pub index: u64,
    /// The state of the data that each release found when it stopped the application, by the release's number. The
    /// cluster's state stores these at its end, because its format 7 has none.
    #[serde(skip)]
    pub saved: BTreeMap<u64, SavedState>,
}

impl History {
    /// The releases, including the one that is under way once it has begun to affect the application.
    pub fn all_releases(&self) -> impl DoubleEndedIterator<Item = &Release> {
        let begun = self.operation.iter().filter(|it| it.phase != OperationPhase::Preparing);
        self.releases.iter().chain(begun.map(|operation| &operation.release))
    }

    /// Returns the last release that has ended and has taken effect.
    pub(super) fn present(&self) -> Option<&Release> {
        self.releases.iter().rfind(|release| release.has_taken_effect())
    }

    /// Returns the release whose definition is the approved one. It may still be on trial, or being rolled out.
    pub(super) fn in_effect(&self) -> Option<&Release> {
        let tried = self.operation.as_ref().filter(|operation| operation.awaits_verdict());
        tried.map(|operation| &operation.release).or_else(|| self.present())
    }

    /// Drops the releases whose numbers are below `kept_from`, but never the present one.
    pub(super) fn expire(&mut self, kept_from: u64) {
        let kept_from = self.present().map_or(kept_from, |present| present.number.min(kept_from));
        self.releases.retain(|release| release.number >= kept_from);
    }

    /// Drops the saved states of the releases that have left the history.
    pub(super) fn forget_saved(&mut self) {
        let numbers: Vec<_> = self.all_releases().map(|release| release.number).collect();
        self.saved.retain(|number, _| numbers.contains(number));
    }

    /// Appends a release that has ended, and drops the oldest one if there are too many.
    pub(super) fn record(&mut self, release: Release) {
        self.releases.push(release);
        if self.releases.len() > RELEASES_MAX {
            // A long row of failures must not displace the release that runs.
            let is_present = self.present() == self.releases.first();
            self.releases.remove(usize::from(is_present));
        }
    }
}

/// The point to which the user wants to roll back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    Previous,
    Release(u64),
    Time { unix_ms: i64 },
}

/// The release and the data that a rollback brings back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollback<'a> {
    pub release: &'a Release,
    /// The time at which the backup has the release's data. It is `None` if they were not saved.
    pub data_ms: Option<i64>,
    /// The number of the release whose operation saved those data. A time between two operations has none.
    pub successor: Option<u64>,
}

/// Why there is nothing to roll back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoRollback {
    #[error("it has no earlier release")]
    NoEarlier,
    #[error("it has no release {0}, or that has expired")]
    NoSuch(u64),
    #[error("release {0} has never taken effect")]
    NeverEffective(u64),
    #[error("release {0} is the present one")]
    Present(u64),
    #[error("none of its releases ran at that time")]
    TooEarly,
}

impl Destination {
    /// Finds the release and the data for this destination. A release comes back with the data as it left them, so a
    /// rollback can be undone like any other release.
    pub fn find(self, history: &ReleaseHistory) -> Result<Rollback<'_>, NoRollback> {
        let release = match self {
            Self::Previous => history.effective().nth_back(1).ok_or(NoRollback::NoEarlier)?,
            Self::Release(number) => history.numbered(number).ok_or(NoRollback::NoSuch(number))?,
            Self::Time { unix_ms } => {
                let release = history.release_at(unix_ms).ok_or(NoRollback::TooEarly)?;
                // During an operation, the data may be those of a release that has not passed.
                let is_during = |other: &&Release| {
                    other.began_ms <= unix_ms && other.ended_ms.is_none_or(|ms| unix_ms < ms)
                };
                let during = history.releases.iter().find(is_during);
                let data_ms = during.map_or(Some(unix_ms), |other| other.data_before_ms);
                let successor = during.map(|other| other.number);
                return Ok(Rollback { release, data_ms, successor });
            }
        };
        if !release.has_taken_effect() {
            return Err(NoRollback::NeverEffective(release.number));
        }
        let successor = history.effective().find(|later| later.number > release.number);
        let successor = successor.ok_or(NoRollback::Present(release.number))?;
        Ok(Rollback {
            release,
            data_ms: successor.data_before_ms,
            successor: Some(successor.number),
        })
    }
}

/// Returns the number of the oldest release to keep. That is the one that ran at `horizon_ms`, the earliest time that
/// the backup has. The present one is always kept, so that its code can come back after the next update.
pub fn oldest_kept(history: &ReleaseHistory, horizon_ms: i64) -> u64 {
    let by_time = history.release_at(horizon_ms);
    // Leave room for the next release. If that displaced an older one, nobody would remove its part of the backup.
    let by_count = history.releases.iter().nth_back(RELEASES_MAX - 2);
    by_time.into_iter().chain(by_count).map(|release| release.number).max().unwrap_or(0)
}
