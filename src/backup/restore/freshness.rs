//! Checks that the state which a restore has found is the one that the cluster had at the requested time.
//!
//! The backup *target* (a bucket or a directory) has a series of *moments*, restore points with the positions of all
//! databases. A restore takes the last usable moment before the requested time. Its state is the [`Candidate`].
//!
//! Each moment also stores a [`Link`] to the moment before it: that one's path, and the time up to which it was known
//! to be current. The link to the newest moment is in a separate object, the *head*.
//!
//! Suppose that the user asks for 12:30, the candidate is from 12:00, and the next moment from 13:00:
//!
//! | The link in the moment of 13:00       | What has happened                        | Result               |
//! |---------------------------------------|------------------------------------------|----------------------|
//! | moment of 12:00, current until 13:00  | Nothing changed in between.              | `Current`            |
//! | moment of 12:00, current until 12:10  | The backup was down from 12:10 to 13:00. | `Older(Outage)`      |
//! | moment of 12:20, which does not exist | That moment was deleted.                 | `Older(Damaged)`     |

use crate::error::{BackupError, Shortfall};
use crate::layout::{
    Catalog, HEAD_PERIOD_MS, Head, Moment, MomentSearch, Positions, SkipReason, time_of,
};
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// A restore may lack the changes of this long before the time that was asked for. One round of uploads, or a failover,
/// takes less.
pub const TOLERANCE_MS: i64 = 10_000;

/// The state that a restore would give, with the search that has led to it.
pub struct Candidate<'a> {
    pub target: &'a Target,
    /// The target's index.
    pub catalog: &'a Catalog,
    /// The search for the moment. It lists the later moments that it has skipped as unusable.
    pub search: &'a MomentSearch,
    /// Selects the databases that are to be restored.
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
    /// There is no link to tell, as in a backup by an old version. The caller decides whether to trust the candidate.
    Unlinked,
}

/// Says which moment was the newest at the requested time, and how long it stayed current.
struct Link {
    moment_path: Option<String>,
    /// The moment is known to have been current up to this time. `None` means that there is no such limit.
    current_until_ms: Option<i64>,
    /// How far a requested time may be beyond `current_until_ms`.
    margin_ms: i64,
}

impl Candidate<'_> {
    /// Checks the candidate against the requested time. `None` asks for the newest state that has reached the target.
    pub fn check_freshness(&self, requested_ms: Option<i64>) -> Result<Freshness, BackupError> {
        if requested_ms.is_some_and(|ms| ms <= self.time_ms || self.is_proven_unchanged_until(ms)) {
            return Ok(Freshness::Current);
        }
        if let Some(shortfall) = self.shortfall_from_skipped_moments(requested_ms) {
            return Ok(Freshness::Older(shortfall));
        }
        match self.check_link(requested_ms) {
            // The object with the link cannot be read.
            Err(error) if error.is_damage() => {
                Ok(Freshness::Older(Shortfall::Damaged(error.to_string())))
            }
            freshness => freshness,
        }
    }

    /// Whether one of the daily, weekly, monthly and named restore points proves that nothing changed from the
    /// candidate's time to `requested_ms`. Each of them records the span in which the cluster had its state.
    fn is_proven_unchanged_until(&self, requested_ms: i64) -> bool {
        let mut states = self.catalog.summary.kept.iter();
        states.any(|state| state.time_ms <= self.time_ms && state.covers(requested_ms))
    }

    /// The moments between the candidate and the requested time, each with its time and the reason why it was skipped.
    fn skipped_moments(&self) -> impl Iterator<Item = &(i64, SkipReason)> {
        self.search.skipped.iter().filter(|(time_ms, _)| *time_ms > self.time_ms)
    }

    /// The time of the last moment up to the requested time, usable or not.
    fn last_moment_ms(&self) -> i64 {
        self.skipped_moments().map(|(time_ms, _)| *time_ms).max().unwrap_or(self.time_ms)
    }

    /// Says why the candidate is too old, if the skipped moments show that.
    fn shortfall_from_skipped_moments(&self, requested_ms: Option<i64>) -> Option<Shortfall> {
        // A damaged moment may have had a later state.
        for (_, reason) in self.skipped_moments() {
            if let SkipReason::Damaged(why) = reason {
                return Some(Shortfall::Damaged(why.clone()));
            }
        }
        // The others were skipped because their uploads had not ended. That is tolerated only for a short time.
        let since_ms = self.skipped_moments().map(|(time_ms, _)| *time_ms).min()?;
        let until_ms = requested_ms.unwrap_or_else(|| self.last_moment_ms());
        (until_ms > since_ms + TOLERANCE_MS).then_some(Shortfall::Incomplete { since_ms })
    }

    /// Looks for a deleted moment and for an outage, as in the table at the top.
    fn check_link(&self, requested_ms: Option<i64>) -> Result<Freshness, BackupError> {
        let Some(link) = self.read_link(requested_ms)? else { return Ok(Freshness::Unlinked) };
        if let Some(path) = link.moment_path
            && time_of(&path).is_some_and(|linked_ms| linked_ms > self.time_ms)
            && !self.target.has(&path)?
        {
            let why = self.target.damaged(&path, "it is gone").to_string();
            return Ok(Freshness::Older(Shortfall::Damaged(why)));
        }
        if let (Some(requested_ms), Some(current_until_ms)) = (requested_ms, link.current_until_ms)
            && requested_ms > current_until_ms + link.margin_ms
        {
            cov_mark::hit!(restore_time_is_in_an_outage);
            return Ok(Freshness::Older(Shortfall::Outage { since_ms: current_until_ms }));
        }
        Ok(Freshness::Current)
    }

    /// Reads the link from the first moment after the requested time. If there is no such moment, the head has it.
    fn read_link(&self, requested_ms: Option<i64>) -> Result<Option<Link>, BackupError> {
        let Self { target, catalog, .. } = *self;
        if let Some(requested_ms) = requested_ms
            && let Some(next) = Moment::first_after(target, catalog, requested_ms)?
        {
            return Ok(self.link_in_moment(next));
        }
        // A claim identifies a leader. A head that an earlier leader has left says nothing about the present.
        let head = Head::read(target)?.filter(|head| head.claim == catalog.summary.claim);
        Ok(head.map(|head| Link {
            moment_path: Some(head.moment),
            // The head is not rewritten for each moment, so a later moment may show that the backup still worked.
            current_until_ms: Some(head.unchanged_until_ms.max(self.last_moment_ms())),
            // A working backup rewrites the head once in each period. The second period allows for a late write.
            margin_ms: 2 * HEAD_PERIOD_MS,
        }))
    }

    /// The link from the moment `next` to the one before it, if it has one.
    fn link_in_moment(&self, mut next: Moment) -> Option<Link> {
        next.positions.retain(|name, _| (self.is_needed)(name));
        if next.previous.is_none() && next.previous_until_ms.is_none() {
            return None;
        }
        // An outage does not matter if the needed databases were still the same after it.
        let current_until_ms =
            if next.positions == self.positions { None } else { next.previous_until_ms };
        Some(Link { moment_path: next.previous, current_until_ms, margin_ms: TOLERANCE_MS })
    }
}
