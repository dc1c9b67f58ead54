//! The clock by which a guard trusts its grant.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Rule 57: this clock also runs while the machine is suspended, and it is the same in all of the machine's processes.
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Timers stand still during a suspend, so whoever waits for a time of [`since_boot`] looks at it this often.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
