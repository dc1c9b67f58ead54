//! Decides whether to call the *heartbeat*: the URL of an outside monitor, which raises an alarm when the periodic calls
//! stop. So a call asserts that the cluster has a leader, and that nothing unplanned has been wrong since the last one.

use super::first_report::WINDOW_MS;
use super::schedule::{MessageScheduler, is_failure_of};
use super::topic::covered_ms;
use crate::incidents::{ReportingScope, distance_ms};
use litefs_py_base::console::IncidentKind;

/// How long there must have been no problem before the heartbeat is called. It is longer than the heartbeat's period.
const QUIET_MS: i64 = 45_000;

/// Problems that keep coming back stop the heartbeat for as long as they add up to this time in the window.
const RECURRING_MS_MAX: i64 = 60_000;

/// How long a node must have run before it sends a heartbeat. Before that, it may be in a loop of crashes.
const UPTIME_SECONDS_MIN: u64 = 10;

impl MessageScheduler<'_> {
    /// Whether the heartbeat may be called now. A failure of its own URL, which has the subject `name`, does not count.
    pub fn allows_heartbeat(&self, name: &str) -> bool {
        let mut problems = self.status.safety.problems.iter();
        let is_safe_now = problems.all(|problem| {
            problem.is_planned || is_failure_of(problem.kind, &problem.subject, name)
        });
        // Collect the times at which there were problems within the window. The filter uses the distance in either
        // direction, so it also drops an end far in the future, which stems from a clock that was wrong.
        let start_ms = self.now_ms.saturating_sub(WINDOW_MS);
        let incidents = self.list.incidents().filter(|incident| self.is_reportable(incident, name));
        let incidents =
            incidents.filter(|incident| matches!(incident.kind, IncidentKind::Problem(_)));
        let spans: Vec<_> = incidents
            .map(|incident| {
                incident.since_ms.max(start_ms)..incident.until_ms.unwrap_or(self.now_ms)
            })
            .filter(|span| distance_ms(self.now_ms, span.end) < WINDOW_MS)
            .collect();
        let is_quiet = spans.iter().all(|span| distance_ms(self.now_ms, span.end) >= QUIET_MS);
        // Problems have come back if there was a quiet time between two of them. A heartbeat in each such gap would
        // hide the flapping from the monitor.
        let has_come_back = spans.iter().any(|span| {
            let mut earlier = spans.iter().filter(|other| other.start < span.start).peekable();
            earlier.peek().is_some() && earlier.all(|other| span.start - other.end >= QUIET_MS)
        });
        self.scope == ReportingScope::Cluster
            && self.status.uptime_seconds >= UPTIME_SECONDS_MIN
            && is_safe_now
            && is_quiet
            && !(has_come_back && covered_ms(spans) >= RECURRING_MS_MAX)
    }
}
