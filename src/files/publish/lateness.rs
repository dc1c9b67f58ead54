//! Decides whether a *draft*, the writes to an open file that only this node has, is *late*.
//!
//! A late draft should have been committed long ago. It must not replace a version that came after its first change. It
//! is late in four cases:
//!
//! 1. An earlier attempt to commit it has failed.
//! 2. The periodic writeback gets to it only [`LATE_WRITEBACK_NS`] after its first change.
//! 3. One of its programs was killed, and the draft is that old too, or is from the previous daemon.
//! 4. Its transaction runs [`LATE_TRANSACTION_NS`] after its last change.
//!
//! The first three are checked when an attempt begins. The last is checked in the transaction, because the node may be
//! paused in between.

use super::Cause;
use crate::open::{DraftState, OpenFile};
use crate::process::is_killed;
use crate::tables::now_ns;

/// The writeback comes this late only if the node was paused, or had no daemon.
const LATE_WRITEBACK_NS: i64 = 5_000_000_000;
const LATE_TRANSACTION_NS: i64 = 30_000_000_000;

/// Whether one of the first three cases holds.
pub(super) fn is_late_at_start(open: &OpenFile, state: &DraftState, cause: Cause) -> bool {
    let has_failed_before = state.stage.is_overdue();
    let is_old = now_ns() - state.edits.first_ns > LATE_WRITEBACK_NS;
    let is_from_previous_daemon = || open.draft.lock().changed_at.is_none();
    // A program that was killed while its node had no daemon closes its files only now, and nobody waits for that.
    let is_abandoned = (is_old || is_from_previous_daemon())
        && state.handle_details.openers.values().any(|opener| is_killed(opener.pid));
    has_failed_before || is_abandoned || (is_old && cause == Cause::Writeback)
}

/// Whether the last case holds, for a transaction that runs at `transaction_ns`.
pub(super) fn is_late_in_transaction(state: &DraftState, transaction_ns: i64) -> bool {
    transaction_ns - state.edits.last_ns > LATE_TRANSACTION_NS
}
