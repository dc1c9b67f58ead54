//! The clock by which a guard decides whether its grant has expired.

use std::time::Duration;

pub use litefs_py_base::clock::since_boot;

/// Timers stop during a suspend, so code that waits for a time of [`since_boot`] polls it at this interval.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
