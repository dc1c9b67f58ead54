//! Which release and which data a rollback brings back, and which releases are too old for one.

use litefs_py_base::releases::{RELEASES_MAX, Release, ReleaseHistory};

/// Where the user wants to go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    Previous,
    Release(u64),
    Time { unix_ms: i64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollback<'a> {
    pub release: &'a Release,
    /// The time at which the backup has its data. It is `None` if they were not saved.
    pub data_ms: Option<i64>,
    /// The release at whose stop those data were saved. A time between two operations has none.
    pub successor: Option<u64>,
}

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
    /// A release comes back with the data as it has left them, so a rollback is undone like any other release.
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

/// The number of the oldest release that is kept. That is the one that ran at `horizon_ms`, which is the earliest time
/// that the backup has. The present one is always kept, so that its code can come back after the next update.
pub fn oldest_kept(history: &ReleaseHistory, horizon_ms: i64) -> u64 {
    let of_time = history.release_at(horizon_ms);
    // The next release would displace an older one, without anybody to remove what that has in the backup.
    let of_count = history.releases.iter().nth_back(RELEASES_MAX - 2);
    of_time.into_iter().chain(of_count).map(|release| release.number).max().unwrap_or(0)
}
