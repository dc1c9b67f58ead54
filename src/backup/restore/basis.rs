//! Says which part of a backup has the state of a given time.
//!
//! A backup stores each database in *lines*, each a full copy with the later changes. A *moment* is a restore point in
//! the lines, with the positions of all databases. Both may have expired before the *horizon*, a time in the backup's
//! catalog. A *kept state* is a daily, weekly, monthly or named moment that was copied in order to outlive them.

use crate::error::{BackupError, Shortfall};
use crate::layout::{Catalog, KeptState, Moment, MomentSearch};

/// What a restore to some time can be based on, from the best to the worst.
pub enum Basis<'a> {
    /// The last moment up to that time that is intact and has the needed databases.
    Moment(&'a Moment),
    /// There is no such moment, but the cluster is known to have had this kept state at that time.
    CoveringKeptState(&'a KeptState),
    /// There are only the lines. The last kept state before that time, if any, may have ended earlier.
    Lines { earlier_kept_state: Option<&'a KeptState> },
}

impl<'a> Basis<'a> {
    pub fn new(catalog: &'a Catalog, search: &'a MomentSearch, at_ms: Option<i64>) -> Self {
        if let Some(moment) = &search.moment {
            return Self::Moment(moment);
        }
        let Some(ms) = at_ms else { return Self::Lines { earlier_kept_state: None } };
        match catalog.kept_before(ms) {
            Some(state) if state.covers(ms) => Self::CoveringKeptState(state),
            earlier_kept_state => Self::Lines { earlier_kept_state },
        }
    }
}

/// Whether the moments and lines of that time may have expired.
pub fn is_before_horizon(catalog: &Catalog, at_ms: Option<i64>) -> bool {
    at_ms.is_some_and(|ms| ms < catalog.summary.horizon_ms)
}

/// The error for a time after this kept state, of which the lines have expired.
pub fn expired_error(state: &KeptState) -> BackupError {
    BackupError::OnlyOlderState { time_ms: state.time_ms, why: Shortfall::Expired }
}
