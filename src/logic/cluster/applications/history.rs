//! The release history of one application, and which of its releases a rollback can bring back.
//!
//! A *release* is one change of an application's definition (what the machines run) or of its data. An [`Operation`],
//! such as an update or a restore, makes one: it stops the application, saves the data, and starts the new release. A
//! release *takes effect* when its operation ends, unless it has failed and the release before it was brought back. The
//! *present* release is the last one that has taken effect.
//!
//! So the data as release 4 left them are those that the operation of release 5 saved. A rollback to 4 restores them,
//! and calls 5 the *successor*.
//!
//! [`History`] is the replicated state. The rollback functions run in the user's command, and work on
//! [`ReleaseHistory`], the copy of that state which the API returns.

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
    /// The operation that is under way, if any.
    pub operation: Option<Operation>,
    /// The revision of the last definition that an operation has approved for running, or 0. Each approval raises it. A
    /// machine that still has an earlier revision may not run the application.
    pub(super) revision: u64,
    /// The index of the last log entry that changed this history.
    pub index: u64,
    /// The log position and checksums of the data that each release's operation saved, by the release's number. The
    /// encoding of the cluster's state stores this field separately, at its end, so that older states still decode.
    #[serde(skip)]
    pub saved: BTreeMap<u64, SavedState>,
}

impl History {
    /// Returns the releases, including that of the operation once it has begun to affect the application.
    pub fn all_releases(&self) -> impl DoubleEndedIterator<Item = &Release> {
        let under_way =
            self.operation.iter().filter(|operation| operation.phase != OperationPhase::Preparing);
        self.releases.iter().chain(under_way.map(|operation| &operation.release))
    }

    /// Returns the last release that has ended and has taken effect.
    pub(super) fn present(&self) -> Option<&Release> {
        self.releases.iter().rfind(|release| release.has_taken_effect())
    }

    /// Returns the release whose definition the machines are meant to run now. That is the operation's release from
    /// its approval until it passes or fails its health check, and the present one at all other times.
    pub(super) fn approved_release(&self) -> Option<&Release> {
        match &self.operation {
            Some(operation) if operation.awaits_verdict() => Some(&operation.release),
            _ => self.present(),
        }
    }

    /// Drops the releases whose numbers are below `kept_from`, but never the present one.
    pub(super) fn expire(&mut self, kept_from: u64) {
        let kept_from = self.present().map_or(kept_from, |present| present.number.min(kept_from));
        self.releases.retain(|release| release.number >= kept_from);
    }

    /// Drops the saved states of the releases that have left the history.
    pub(super) fn drop_unused_saved_states(&mut self) {
        let numbers: Vec<_> = self.all_releases().map(|release| release.number).collect();
        self.saved.retain(|number, _| numbers.contains(number));
    }

    /// Appends a release that has ended, and drops the oldest one if there are too many.
    pub(super) fn record(&mut self, release: Release) {
        self.releases.push(release);
        if self.releases.len() > RELEASES_MAX {
            // If the oldest release is the present one, all later ones have failed. Keep it, and drop the next.
            let is_oldest_present = self.present() == self.releases.first();
            self.releases.remove(usize::from(is_oldest_present));
        }
    }
}

/// The point to which the user wants to roll back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The release that was in effect before the present one.
    Previous,
    /// The release with this number.
    Release(u64),
    /// The release and the data of this time.
    Time { unix_ms: i64 },
}

/// The release and the data that a rollback brings back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollback<'a> {
    pub release: &'a Release,
    /// The time to which the data have to be restored from the backup. It is `None` if they were not saved there.
    pub data_ms: Option<i64>,
    /// The number of the release whose operation saved those data. It is `None` for a [`Destination::Time`] at which no
    /// operation was under way.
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
            Self::Time { unix_ms } => return rollback_to_time(history, unix_ms),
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

/// Finds the release and the data for a [`Destination::Time`].
fn rollback_to_time(history: &ReleaseHistory, unix_ms: i64) -> Result<Rollback<'_>, NoRollback> {
    let release = history.release_at(unix_ms).ok_or(NoRollback::TooEarly)?;
    let was_under_way = |other: &&Release| {
        other.began_ms <= unix_ms && other.ended_ms.is_none_or(|ended_ms| unix_ms < ended_ms)
    };
    Ok(match history.releases.iter().find(was_under_way) {
        // While an operation is under way, its new release may already have changed the data. So take the data that
        // the operation saved when it began.
        Some(successor) => Rollback {
            release,
            data_ms: successor.data_before_ms,
            successor: Some(successor.number),
        },
        None => Rollback { release, data_ms: Some(unix_ms), successor: None },
    })
}

/// Returns the number of the oldest release to keep, or 0 to keep all. That is the release that ran at `horizon_ms`,
/// the earliest time that the backup has, or a later one if the history is nearly full. The caller removes the older
/// releases together with their saved data.
pub fn oldest_kept(history: &ReleaseHistory, horizon_ms: i64) -> u64 {
    let by_time = history.release_at(horizon_ms);
    // Keep at most `RELEASES_MAX - 1`, to leave room for the next release. Otherwise `History::record` would drop a
    // release, and nobody would remove that release's data from the backup.
    let by_count = history.releases.iter().nth_back(RELEASES_MAX - 2);
    by_time.into_iter().chain(by_count).map(|release| release.number).max().unwrap_or(0)
}
