//! Decides whether an application that has exited is started again on this machine, and when. After too many failures
//! it moves to another machine, so it neither stays down nor keeps failing here.

use std::time::Duration;

/// After this many failed starts in a row, the application moves.
const FAILED_STARTS_MAX: u32 = 3;

/// The first crashes in a row are restarted at once, and later ones after a delay. After more than `CRASHES_MAX`, the
/// application moves.
const CRASHES_WITHOUT_DELAY: u32 = 5;
const CRASHES_MAX: u32 = 8;

/// A crash after a run of this length counts as the first one.
const STEADY_TIME: Duration = Duration::from_secs(10);

const DELAY_UNIT: Duration = Duration::from_millis(250);

/// Counts the consecutive failures under one grant.
#[derive(Default)]
pub struct Restarts {
    /// The exits before the application was ready.
    failed_starts: u32,
    /// The exits after it was ready.
    crashes: u32,
}

impl Restarts {
    /// Whether the last exit was more than one crash of an instance that had worked.
    pub fn is_failing(&self) -> bool {
        self.failed_starts > 0 || self.crashes > 1
    }

    /// Counts an exit, and returns the pause before the next start. `ready_for` is `None` if it was never ready.
    /// Returns `None` if the application should move to another machine.
    pub fn after_exit(&mut self, ready_for: Option<Duration>) -> Option<Duration> {
        let Some(ready_for) = ready_for else {
            self.failed_starts += 1;
            return (self.failed_starts < FAILED_STARTS_MAX)
                .then(|| DELAY_UNIT * self.failed_starts);
        };
        self.failed_starts = 0;
        self.crashes = if ready_for >= STEADY_TIME { 1 } else { self.crashes + 1 };
        (self.crashes <= CRASHES_MAX)
            .then(|| DELAY_UNIT * self.crashes.saturating_sub(CRASHES_WITHOUT_DELAY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays_ms(ready_for: Option<Duration>) -> Vec<u128> {
        let mut restarts = Restarts::default();
        let delays = std::iter::from_fn(|| restarts.after_exit(ready_for));
        delays.take(10).map(|delay| delay.as_millis()).collect()
    }

    /// An application must neither stay down after one crash, nor keep failing on one machine.
    #[test]
    fn only_quick_crashes_and_failed_starts_end_the_restarts() {
        assert_eq!(delays_ms(None), [250, 500]);
        assert_eq!(delays_ms(Some(Duration::from_secs(1))), [0, 0, 0, 0, 0, 250, 500, 750]);
        assert_eq!(delays_ms(Some(STEADY_TIME)), [0; 10]);
    }
}
