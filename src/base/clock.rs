//! The clock. Everything reads the time through it, so that a simulation can replace it.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// A source of time, which is the machine's clock or a simulated one.
pub trait Clock: Send + Sync {
    /// Monotonic time since some fixed moment of this process.
    fn now(&self) -> Duration;

    /// Wall-clock time, for timestamps that users read. No decision depends on it.
    fn wall(&self) -> SystemTime;
}

/// The machine's clock.
pub struct SystemClock(Instant);

impl Default for SystemClock {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }
}

/// The time since the machine was started. It also runs while the machine is suspended, and it is the same in all of the
/// machine's processes, so leases count by it. A holder that was paused then knows that its lease is over, and does not
/// work beside its successor.
#[must_use]
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// The machine's wall clock, in milliseconds since 1970; 0 if it is earlier than that.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Like [`unix_ms`], as a signed number.
#[must_use]
pub fn signed_unix_ms() -> i64 {
    i64::try_from(unix_ms()).unwrap_or(i64::MAX)
}

/// Like [`unix_ms`], in seconds.
#[must_use]
pub fn unix_seconds() -> u64 {
    unix_ms() / 1000
}
