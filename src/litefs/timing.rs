//! The timeouts of the lease that makes a node LiteFS's primary. They are derived from its time to live (`litefs.ttl`),
//! so that an old primary has stopped writing before a new one starts.
//!
//! Time counts from when the last renewal was requested that a quorum confirmed:
//!
//! - the daemon renews the lease every [`renewal_interval`],
//! - LiteFS may write for [`confirmed`] after the last confirmed renewal,
//! - LiteFS renews at the daemon every half of [`LITEFS_TTL`], and stops writing at once when the
//!   daemon refuses,
//! - if the daemon does not answer, LiteFS stops writing after [`UNANSWERED_WRITE_TIME`] (measured; `tests/litefs`
//!   checks it),
//! - if the daemon is paused, LiteFS is killed after [`silent_daemon`],
//! - after [`lost`], the leader gives the lease to another node.

use std::time::Duration;

/// The time to live in LiteFS's own configuration. LiteFS renews its session every half of it.
pub const LITEFS_TTL: Duration = Duration::from_secs(1);

/// How long LiteFS keeps writing after a renewal that was not answered.
const UNANSWERED_WRITE_TIME: Duration = Duration::from_secs(1);

/// Allows for timers that are late, and for clocks that run at different speeds.
const MARGIN: Duration = Duration::from_millis(100);

/// How long the daemon may take to answer a request of LiteFS.
pub fn answer(ttl: Duration) -> Duration {
    (ttl / 8).clamp(Duration::from_millis(100), Duration::from_millis(500))
}

/// The interval at which the daemon renews the lease.
pub fn renewal_interval(ttl: Duration) -> Duration {
    (ttl / 8).min(Duration::from_secs(1))
}

/// How long LiteFS may write after the last confirmed renewal. This is longer than the Raft group
/// needs to elect a new leader.
pub fn confirmed(ttl: Duration) -> Duration {
    ttl / 3
}

/// After this time without a renewal, the old primary has certainly stopped writing (one-primary).
/// The leader counts from when it confirmed the last renewal.
pub fn lost(ttl: Duration) -> Duration {
    confirmed(ttl)
        + LITEFS_TTL / 2
        + answer(ttl)
        + UNANSWERED_WRITE_TIME.max(silent_daemon(ttl))
        + MARGIN
}

/// How long the daemon may be silent before the watchdog kills LiteFS.
pub fn silent_daemon(ttl: Duration) -> Duration {
    (ttl / 2).max(Duration::from_secs(1))
}

/// How long LiteFS may be silent before the daemon kills it. A replica gets more time: it does no
/// harm, and may only be slow.
pub fn silent_litefs(ttl: Duration, primary: bool) -> Duration {
    if primary {
        (ttl * 2 / 3).max(Duration::from_secs(2))
    } else {
        ttl.max(Duration::from_secs(20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// one-primary, for every time to live that can be configured.
    #[test]
    fn a_lost_primary_has_stopped_before_another_takes_over() {
        for ms in (1000..=60_000).step_by(50) {
            let ttl = Duration::from_millis(ms);
            // The last time that it was allowed to write, and its next renewal.
            let asks = confirmed(ttl) + LITEFS_TTL / 2;
            assert!(lost(ttl) > asks + answer(ttl), "the daemon refuses");
            assert!(
                lost(ttl) > asks + answer(ttl) + UNANSWERED_WRITE_TIME,
                "the daemon does not answer"
            );
            assert!(lost(ttl) > asks + silent_daemon(ttl), "the daemon is paused just before");
            assert!(answer(ttl) * 2 <= LITEFS_TTL, "far below the time to live");
            assert!(renewal_interval(ttl) + answer(ttl) <= confirmed(ttl), "one may fail");
        }
        assert!(lost(Duration::from_secs(3)) < Duration::from_millis(3500));
    }
}
