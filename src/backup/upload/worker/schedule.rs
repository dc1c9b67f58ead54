//! Decides when the backup's next *round* begins. A round records a restore point, and uploads what has changed.

use std::time::{Duration, Instant};

/// A round is postponed while jobs of the previous round run, because a database that is still being uploaded would miss
/// the new restore point. It is postponed at most until this long after the previous round began.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest delay between two attempts to reach the target.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval between rounds while nothing changes. Those rounds only remove what has expired from the backup.
const IDLE_PERIOD: Duration = Duration::from_mins(1);

/// The interval between rounds while somebody waits for the backup, and the shortest delay of a round.
const SHORT_PERIOD: Duration = Duration::from_millis(100);

/// When the next round begins. That is `backup.interval` after the last one, unless one of these methods moves it.
pub struct RoundSchedule {
    latest_start: Instant,
    next_due: Instant,
    /// Whether an event has asked for the next round, which is then neither postponed nor skipped.
    is_requested: bool,
}

impl RoundSchedule {
    /// The first round is due at once.
    pub fn new() -> Self {
        let now = Instant::now();
        Self { latest_start: now, next_due: now, is_requested: true }
    }

    /// When the latest round began, not counting skipped ones.
    pub fn latest_start(&self) -> Instant {
        self.latest_start
    }

    pub fn until_due(&self) -> Duration {
        self.next_due.saturating_duration_since(Instant::now())
    }

    pub fn is_due(&self) -> bool {
        Instant::now() >= self.next_due
    }

    /// A round begins.
    pub fn begin(&mut self, now: Instant, interval: Duration) {
        *self = Self { latest_start: now, next_due: now + interval, is_requested: false };
    }

    /// Whether a round that has no work may be left out.
    pub fn may_skip(&self, now: Instant) -> bool {
        !self.is_requested && now - self.latest_start < IDLE_PERIOD
    }

    /// A round is left out.
    pub fn skip(&mut self, now: Instant, interval: Duration) {
        self.next_due = now + interval;
    }

    /// An event asks for a round at once.
    pub fn request(&mut self) {
        self.next_due = Instant::now();
        self.is_requested = true;
    }

    /// Gives the running jobs of the latest round some more time, up to [`ROUND_DELAY_MAX`].
    pub fn postpone(&mut self) {
        if !self.is_requested && self.latest_start.elapsed() < ROUND_DELAY_MAX {
            self.next_due = self.next_due.max(Instant::now() + SHORT_PERIOD);
        }
    }

    /// Somebody waits for the backup.
    pub fn bring_forward(&mut self) {
        self.next_due = self.next_due.min(Instant::now() + SHORT_PERIOD);
    }

    /// The target fails. The delay is as long as the failure has lasted so far, so it doubles with each attempt.
    pub fn back_off(&mut self, failing_since: Instant, now: Instant) {
        self.next_due = now + (now - failing_since).clamp(SHORT_PERIOD, RETRY_DELAY_MAX);
    }

    /// The next attempt needs no back-off.
    pub fn retry_soon(&mut self, now: Instant) {
        self.next_due = now + SHORT_PERIOD;
    }
}
