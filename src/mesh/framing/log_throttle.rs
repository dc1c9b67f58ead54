//! Limits log lines that other machines can cause, so that they cannot fill the log.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(10);

/// Allows one line every ten seconds, and counts the others.
#[derive(Debug, Default)]
pub struct LogThrottle {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_logged: Option<Instant>,
    /// How many lines were left out since then.
    suppressed: u64,
}

impl LogThrottle {
    #[must_use]
    pub const fn new() -> LogThrottle {
        LogThrottle { state: Mutex::new(State { last_logged: None, suppressed: 0 }) }
    }

    /// Returns `None` if this line has to be left out. Otherwise it returns how many were left out since the last one.
    pub fn may_log(&self) -> Option<u64> {
        self.may_log_at(Instant::now())
    }

    fn may_log_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        if state.last_logged.is_some_and(|last| now.saturating_duration_since(last) < INTERVAL) {
            state.suppressed += 1;
            return None;
        }
        state.last_logged = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_is_allowed_in_each_interval() {
        let throttle = LogThrottle::default();
        let start = Instant::now();
        assert_eq!(throttle.may_log_at(start), Some(0));
        assert_eq!(throttle.may_log_at(start), None);
        assert_eq!(throttle.may_log_at(start + INTERVAL / 2), None);
        assert_eq!(throttle.may_log_at(start + INTERVAL), Some(2));
    }
}
