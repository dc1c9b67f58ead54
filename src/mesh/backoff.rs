//! The pauses between attempts to connect.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(20);
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Doubles from 20 ms to 500 ms. Each pause is shortened at random, by up to half, so that the
/// nodes do not all connect at the same time.
#[derive(Debug)]
pub struct Backoff {
    next: Duration,
}

impl Backoff {
    pub fn new() -> Backoff {
        Backoff { next: DELAY_MIN }
    }

    pub fn reset(&mut self) {
        self.next = DELAY_MIN;
    }

    pub fn wait(&mut self) -> Duration {
        let wait = self.next.mul_f64(rand::random_range(0.5..=1.0));
        self.next = (self.next * 2).min(DELAY_MAX);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_to_its_limit_and_can_be_reset() {
        let mut backoff = Backoff::new();
        assert!(backoff.wait() <= DELAY_MIN);
        for _ in 0..20 {
            assert!(backoff.wait() <= DELAY_MAX);
        }
        assert!(backoff.wait() >= DELAY_MAX / 2);
        backoff.reset();
        assert!(backoff.wait() <= DELAY_MIN);
    }
}
