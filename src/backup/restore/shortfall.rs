//! Finds out whether the cluster had a later state at the time that was asked for than the one that the backup offers
//! (Rule 171).

use crate::error::{BackupError, Shortfall};
use crate::layout::{Catalog, HEAD_PERIOD_MS, Head, Moment, Passed, Positions, Search, time_of};
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// A restore may lack the changes of this long before the time that was asked for. A round, or a failover, takes less.
pub const TOLERANCE_MS: i64 = 10_000;

/// The state that a restore would give.
pub struct Offer<'a> {
    pub target: &'a Target,
    pub catalog: &'a Catalog,
    pub search: &'a Search,
    pub is_needed: &'a dyn Fn(&DatabaseName) -> bool,
    pub positions: Positions,
    pub time_ms: i64,
}

/// What the backup says of the time after an offer.
pub enum Verdict {
    Current,
    Older(Shortfall),
    /// Its writer has left no link to the moment.
    Unlinked,
}

impl Offer<'_> {
    /// `None` asks for the newest state that has reached the target.
    pub fn judge(&self, at_ms: Option<i64>) -> Result<Verdict, BackupError> {
        let is_kept = |ms| {
            let mut states = self.catalog.summary.kept.iter();
            states.any(|state| state.time_ms <= self.time_ms && state.covers(ms))
        };
        if at_ms.is_some_and(|ms| ms <= self.time_ms || is_kept(ms)) {
            return Ok(Verdict::Current);
        }
        let later = || self.search.passed.iter().filter(|(ms, _)| *ms > self.time_ms);
        if let Some((_, Passed::Damaged(why))) =
            later().find(|(_, why)| matches!(why, Passed::Damaged(_)))
        {
            return Ok(Verdict::Older(Shortfall::Damaged(why.clone())));
        }
        let newest_ms = later().map(|(ms, _)| *ms).max().unwrap_or(self.time_ms);
        if let Some(since_ms) = later().map(|(ms, _)| *ms).min()
            && at_ms.unwrap_or(newest_ms) > since_ms + TOLERANCE_MS
        {
            return Ok(Verdict::Older(Shortfall::Incomplete { since_ms }));
        }
        match self.judge_by_link(at_ms, newest_ms) {
            Err(error) if error.is_damage() => {
                Ok(Verdict::Older(Shortfall::Damaged(error.to_string())))
            }
            verdict => verdict,
        }
    }

    /// The next moment, or else the head, says what came before it. `newest_ms` is the time of the last moment until then.
    fn judge_by_link(&self, at_ms: Option<i64>, newest_ms: i64) -> Result<Verdict, BackupError> {
        let Self { target, catalog, .. } = *self;
        let next = at_ms.map(|ms| Moment::first_after(target, catalog, ms)).transpose()?.flatten();
        let (previous, since_ms, margin_ms) = if let Some(mut next) = next {
            next.positions.retain(|name, _| (self.is_needed)(name));
            if next.previous.is_none() && next.previous_until_ms.is_none() {
                return Ok(Verdict::Unlinked);
            }
            let since_ms = next.previous_until_ms.filter(|_| next.positions != self.positions);
            (next.previous, since_ms, TOLERANCE_MS)
        } else {
            let head = Head::read(target)?.filter(|head| head.claim == catalog.summary.claim);
            let Some(head) = head else { return Ok(Verdict::Unlinked) };
            (Some(head.moment), Some(head.time_ms.max(newest_ms)), 2 * HEAD_PERIOD_MS)
        };
        if let Some(path) = previous.filter(|path| time_of(path) > Some(self.time_ms))
            && !target.has(&path)?
        {
            return Err(target.damaged(&path, "it is gone"));
        }
        Ok(match since_ms.zip(at_ms) {
            Some((since_ms, at_ms)) if at_ms > since_ms + margin_ms => {
                cov_mark::hit!(restore_time_is_in_an_outage);
                Verdict::Older(Shortfall::Outage { since_ms })
            }
            _ => Verdict::Current,
        })
    }
}
