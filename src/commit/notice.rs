//! Logs refusals with advice, and limits how often the same kind is logged.

use std::collections::HashMap;

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The same reason for the same database is logged again after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the rate of warnings, by remembering when each kind was last logged.
#[derive(Default)]
pub struct Notices(Mutex<HashMap<&'static str, Instant>>);

impl Notices {
    /// Logs a refusal, unless the same kind was logged a moment ago.
    pub fn refuse(&self, database: &str, kind: &'static str, pid: u32, what: &str) {
        if self.is_due(kind) {
            tracing::warn!(database, pid, refused = kind, "{what}");
        }
    }

    /// Whether this kind may be logged now. If so, its interval starts again.
    pub fn is_due(&self, kind: &'static str) -> bool {
        let mut seen = self.0.lock();
        let now = Instant::now();
        let due = seen.get(kind).is_none_or(|last| now.duration_since(*last) >= REPEAT_INTERVAL);
        if due {
            seen.insert(kind, now);
        }
        due
    }
}
