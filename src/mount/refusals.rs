//! Logs the operations that the mount refuses, each with the reason and a remedy. An operation is logged at most once
//! in [`LOG_INTERVAL`], so that a program that retries forever does not fill the disk.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The minimum time between two lines about one operation. It is long enough to keep the log readable, and short enough
/// to show that the refusals continue.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The rate-limited log of refused operations. It remembers the last line for each operation.
#[derive(Default)]
pub(super) struct RefusalLog(Mutex<HashMap<&'static str, LastLine>>);

struct LastLine {
    at: Instant,
    /// The number of lines that were suppressed since then.
    kept_back: u64,
}

impl RefusalLog {
    /// Logs that the operation `what` on the file `on` was refused. Each operation has its own rate limit.
    pub(super) fn log(&self, what: &'static str, on: &dyn fmt::Debug, why: &dyn fmt::Display) {
        if let Some(kept_back) = self.due(what, Instant::now()) {
            tracing::warn!(operation = what, on = ?on, kept_back, "refused: {why}");
        }
    }

    /// If another line is due, returns how many were suppressed since the last one.
    fn due(&self, what: &'static str, now: Instant) -> Option<u64> {
        let mut last_lines = self.0.lock();
        match last_lines.get_mut(what) {
            Some(last) if now.duration_since(last.at) < LOG_INTERVAL => {
                last.kept_back = last.kept_back.saturating_add(1);
                None
            }
            Some(last) => {
                last.at = now;
                Some(std::mem::take(&mut last.kept_back))
            }
            None => {
                last_lines.insert(what, LastLine { at: now, kept_back: 0 });
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_per_interval_with_the_suppressed_count() {
        let refusals = RefusalLog::default();
        let start = Instant::now();
        assert_eq!(refusals.due("mkdir", start), Some(0));
        assert_eq!(refusals.due("mkdir", start + Duration::from_secs(1)), None);
        assert_eq!(refusals.due("mkdir", start + Duration::from_secs(2)), None);
        assert_eq!(refusals.due("rename", start + Duration::from_secs(2)), Some(0));
        assert_eq!(refusals.due("mkdir", start + LOG_INTERVAL), Some(2));
    }
}
