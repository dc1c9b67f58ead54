//! Exponential backoff.

use std::time::Duration;

/// The delays between attempts. They double from `min` up to `max`.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, next: min }
    }

    /// Starts again at the shortest delay.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Returns the delay before the next attempt, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_to_its_limit_and_can_be_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
        let delays = [(); 7].map(|()| backoff.next_delay().as_millis());
        assert_eq!(delays, [20, 40, 80, 160, 320, 500, 500]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(20));
    }
}
