//! Checks that the state which a restore has found is the one that the cluster had at the requested time.
//!
//! A restore takes the last usable *moment* before that time. A moment is a restore point with the positions of all
//! databases. The [`MomentSearch`] for it skips those that are damaged, or whose uploads had not ended.
//!
//! Suppose that the user asks for 12:30, and the last moment before that is from 12:00. Perhaps nothing changed in
//! between. But the *target*, the bucket or directory, may also have been unreachable, or a moment may have been
//! deleted. The [`Link`] in the first moment after 12:30 tells these cases apart. For the newest moment, a separate
//! object, the *head*, has the link. So an outage or a lost object gives an error, and never silently an older state.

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

/// What the backup says about the moment that was the newest at some time.
struct Link {
    /// The path of that moment.
    moment_path: Option<String>,
    /// The backup knows nothing about the cluster after this time. `None` means that there is no such limit.
    known_until_ms: Option<i64>,
    /// How far a requested time may be beyond `known_until_ms`.
    margin_ms: i64,
}

impl Candidate<'_> {
    /// Checks the state against the time `at_ms`. `None` asks for the newest state that has reached the target.
    pub fn check_freshness(&self, at_ms: Option<i64>) -> Result<Freshness, BackupError> {
        // The state is current if it is not older than `at_ms`, or if a daily, weekly, monthly or named restore point
        // shows that nothing changed up to then.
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
        if let Some(first_skipped_ms) = later().map(|(ms, _)| *ms).min()
            && at_ms.unwrap_or(newest_ms) > first_skipped_ms + TOLERANCE_MS
        {
            return Ok(Freshness::Older(Shortfall::Incomplete { since_ms: first_skipped_ms }));
        }
        match self.check_link(at_ms, newest_ms) {
            Err(error) if error.is_damage() => {
                Ok(Freshness::Older(Shortfall::Damaged(error.to_string())))
            }
            freshness => freshness,
        }
    }

    /// Checks the link for `at_ms`. `newest_ms` is the time of the last moment up to then, even if the search has
    /// skipped that.
    fn check_link(&self, at_ms: Option<i64>, newest_ms: i64) -> Result<Freshness, BackupError> {
        let Some(link) = self.read_link(at_ms, newest_ms)? else { return Ok(Freshness::Unlinked) };
        // If the link names a later moment than the candidate, and that does not exist, it was deleted.
        if let Some(path) = link.moment_path
            && time_of(&path).is_some_and(|ms| ms > self.time_ms)
            && !self.target.has(&path)?
        {
            return Err(self.target.damaged(&path, "it is gone"));
        }
        Ok(match (link.known_until_ms, at_ms) {
            (Some(known_until_ms), Some(at_ms)) if at_ms > known_until_ms + link.margin_ms => {
                cov_mark::hit!(restore_time_is_in_an_outage);
                Freshness::Older(Shortfall::Outage { since_ms: known_until_ms })
            }
            _ => Freshness::Current,
        })
    }

    /// Reads the link of the first moment after `at_ms`, or else that of the head.
    fn read_link(&self, at_ms: Option<i64>, newest_ms: i64) -> Result<Option<Link>, BackupError> {
        let Self { target, catalog, .. } = *self;
        if let Some(ms) = at_ms
            && let Some(next) = Moment::first_after(target, catalog, ms)?
        {
            return Ok(self.link_in(next));
        }
        // A head that an earlier leader has left, with another claim than the catalog's, says nothing about the
        // present.
        let head = Head::read(target)?.filter(|head| head.claim == catalog.summary.claim);
        Ok(head.map(|head| Link {
            moment_path: Some(head.moment),
            known_until_ms: Some(head.time_ms.max(newest_ms)),
            // The head is rewritten only once in each `HEAD_PERIOD_MS`, so it needs a wider margin.
            margin_ms: 2 * HEAD_PERIOD_MS,
        }))
    }

    /// The link with which the moment `next` describes the one before it, if it has one.
    fn link_in(&self, mut next: Moment) -> Option<Link> {
        next.positions.retain(|name, _| (self.is_needed)(name));
        if next.previous.is_none() && next.previous_until_ms.is_none() {
            return None;
        }
        // An outage does not matter if the needed databases were still the same after it.
        let known_until_ms =
            if next.positions == self.positions { None } else { next.previous_until_ms };
        Some(Link { moment_path: next.previous, known_until_ms, margin_ms: TOLERANCE_MS })
    }
}
