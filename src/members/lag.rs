//! Measures how far this node's applied state lags behind the cluster, in time.

use std::collections::VecDeque;
use std::time::Instant;

/// When this many reports of the leader are stored, every second one is dropped.
const REPORTS_MAX: usize = 4096;

/// Measures how far a node lags, in time.
///
/// Each heartbeat of the leader is a *report*: "at this time, my commit index was N". When the node has applied entry
/// N, it is up to date as of that time. For example, the leader reports index 8 at 12:00:01 and index 9 at 12:00:05.
/// A node that has applied entry 8 is up to date as of 12:00:01.
#[derive(Debug, Default)]
pub struct LagMeter {
    /// The leader's commit indexes that this node has not applied yet, each with the time when the leader last reported
    /// it.
    reports: VecDeque<(Instant, u64)>,
    up_to_date: Option<Instant>,
}

impl LagMeter {
    /// The moment as of which this node is up to date, or `None` if it never was. It never moves backwards.
    pub fn up_to_date(&self) -> Option<Instant> {
        self.up_to_date
    }

    /// On a follower: notes the leader's last report, which is a time and a commit index, and this node's applied index.
    pub fn note_report(&mut self, committed: (Instant, u64), applied: Option<u64>) {
        // While the leader commits nothing, each report replaces the previous one, which has the same index.
        self.reports.pop_back_if(|last| last.1 == committed.1);
        if self.reports.len() >= REPORTS_MAX {
            self.reports = self.reports.iter().step_by(2).copied().collect();
        }
        self.reports.push_back(committed);
        // Remove the reports whose entry is applied by now. The newest of them says as of when the node is up to date.
        let is_applied = |index| applied.is_some_and(|applied| applied >= index);
        let reached =
            std::iter::from_fn(|| self.reports.pop_front_if(|report| is_applied(report.1)));
        let newest_reached = reached.last().map(|(at, _)| at);
        // The time must not go back. A leader that was just deposed still has a report from before it was elected.
        self.up_to_date = self.up_to_date.max(newest_reached);
    }

    /// On a leader: notes that a quorum answers it, which means that it is up to date.
    pub fn note_quorum(&mut self, now: Instant) {
        self.up_to_date = Some(now);
    }

    /// Drops the reports, because the node has stopped following the leader that has made them.
    pub fn forget_reports(&mut self) {
        self.reports.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn report(
        meter: &mut LagMeter,
        committed: (Instant, u64),
        applied: Option<u64>,
    ) -> Option<Instant> {
        meter.note_report(committed, applied);
        meter.up_to_date()
    }

    #[test]
    fn the_lag_is_measured_by_what_the_leader_committed() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut lag_meter = LagMeter::default();
        assert_eq!(report(&mut lag_meter, (at(0), 7), None), None, "it has nothing yet");
        assert_eq!(report(&mut lag_meter, (at(1), 7), Some(7)), Some(at(1)));
        // Heartbeats arrive, but no entries: it is not up to date.
        assert_eq!(report(&mut lag_meter, (at(2), 8), Some(7)), Some(at(1)));
        assert_eq!(report(&mut lag_meter, (at(900), 9), Some(7)), Some(at(1)));
        // Under load there is always more to apply, and it keeps up all the same.
        assert_eq!(report(&mut lag_meter, (at(950), 12), Some(8)), Some(at(2)));
        assert_eq!(report(&mut lag_meter, (at(960), 13), Some(12)), Some(at(950)));
        assert_eq!(report(&mut lag_meter, (at(970), 13), Some(13)), Some(at(970)));
        // After a long time without entries it gets nearly all at once.
        for second in 1..=100 {
            assert_eq!(
                report(&mut lag_meter, (at(second * 1000), 13 + second), Some(13)),
                Some(at(970))
            );
        }
        assert_eq!(report(&mut lag_meter, (at(100_050), 114), Some(112)), Some(at(99_000)));
    }

    #[test]
    fn a_deposed_leader_does_not_lag_by_its_whole_term() {
        let elected = Instant::now();
        let deposed = elected + Duration::from_hours(1);
        let mut lag_meter = LagMeter::default();
        lag_meter.note_quorum(deposed);
        assert_eq!(report(&mut lag_meter, (elected, 7), Some(900)), Some(deposed));
    }
}
