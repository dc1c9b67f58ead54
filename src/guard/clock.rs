//! The clock by which a guard trusts its grant.

use std::time::Duration;

pub use crate::core::clock::since_boot;

/// Timers stand still during a suspend, so whoever waits for a time of [`since_boot`] looks at it this often.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
