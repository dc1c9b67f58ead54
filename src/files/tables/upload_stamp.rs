//! The value of the column `expires_ns` that marks a piece as uploaded for a file that does not use it yet.
//!
//! The nodes' clocks may differ, so the column is never compared with a clock ([`super::expiry`]). Only the form of its
//! value matters: an upload writes a whole number of seconds, and all other writers of pieces write an odd number.

use std::time::Duration;

/// How long an uploaded piece stays while no file uses it.
pub(super) const UPLOAD_LIFETIME: Duration = Duration::from_hours(1);

const SECOND_NS: i64 = 1_000_000_000;

pub(super) fn upload_stamp(now_ns: i64) -> i64 {
    (now_ns / SECOND_NS + UPLOAD_LIFETIME.as_secs().cast_signed()) * SECOND_NS
}

pub(super) fn is_upload_stamp(expires_ns: i64) -> bool {
    expires_ns % SECOND_NS == 0
}
