//! Finds the release and the data that a rollback of an application brings back.
//!
//! A *release* is one change of an application's definition (what the machines run) or of its data, and an *operation*,
//! such as an update, makes it. The operation of release 5 saves the data before it starts that release. A rollback to
//! release 4 restores that copy, and calls 5 the *successor*.
//!
//! These functions run in the user's command, on the [`ReleaseHistory`] that the API returns.

use litefs_py_base::releases::{RELEASES_MAX, Release, ReleaseHistory};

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
            Self::Release(number) => {
                history.release_by_number(number).ok_or(NoRollback::NoSuch(number))?
            }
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
