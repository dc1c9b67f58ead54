//! Notices the applications that would gain from write-behind, with which commits return before a quorum has them.

use std::time::Duration;

use tokio::time::Instant;

/// The time spent waiting for commits is compared with the elapsed time, over periods of this length.
const PERIOD: Duration = Duration::from_secs(5);
/// A period in which the application waited for at least this share of the time leads to a note in the status.
const PERCENT_MIN: u128 = 50;

/// How long the note stays after such a period. It is long, because people look only after they have noticed the delay.
const NOTE_TIME: Duration = Duration::from_mins(15);

/// Measures which share of its time an application waits for commits, so that the status can suggest write-behind.
#[derive(Clone, Copy, Default)]
pub struct CommitWaitMeter {
    /// The current period. `None` before the first measurement.
    period: Option<PeriodStart>,
    /// The last period that was mostly spent waiting.
    last_high: Option<HighWait>,
}

/// The beginning of a period of measurement.
#[derive(Clone, Copy)]
struct PeriodStart {
    began: Instant,
    /// The application's total wait until then.
    total: Duration,
}

/// A period that was mostly spent waiting for commits.
#[derive(Clone, Copy)]
struct HighWait {
    ended: Instant,
    percent: u128,
}

impl CommitWaitMeter {
    /// Ends the current period if it is over. `total` returns the application's wait since the node's start, and is
    /// called once in each period.
    pub fn measure(&mut self, now: Instant, total: impl FnOnce() -> Duration) {
        if self.period.is_some_and(|period| now - period.began < PERIOD) {
            return;
        }
        let total = total();
        let ended_period = self.period.replace(PeriodStart { began: now, total });
        let Some(ended_period) = ended_period else { return };
        let waited = total.saturating_sub(ended_period.total);
        let percent = 100 * waited.as_millis() / (now - ended_period.began).as_millis();
        if percent >= PERCENT_MIN {
            // The share can exceed 100%, because several databases may have waited at the same time.
            self.last_high = Some(HighWait { ended: now, percent: percent.min(100) });
        }
    }

    /// Returns advice for the operator, if the application has recently waited much. `commits_behind` says whether it
    /// runs with `--write-behind=all` already.
    pub fn note(&self, now: Instant, commits_behind: bool) -> Option<String> {
        let percent = self.last_high.filter(|high| now - high.ended < NOTE_TIME)?.percent;
        let advice = if commits_behind {
            "only commits in WAL mode with synchronous=NORMAL overlap, so check its settings"
        } else {
            "with synchronous=NORMAL, --write-behind=all would let them overlap"
        };
        Some(format!("it has recently spent {percent}% of its time waiting for commits; {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_period_of_mostly_waiting_is_noted() {
        let start = Instant::now();
        let mut wait = CommitWaitMeter::default();
        let mut note_after = |periods: u32, waited_seconds| {
            let now = start + PERIOD * periods;
            wait.measure(now, || Duration::from_secs(waited_seconds));
            let commits_behind = false;
            wait.note(now, commits_behind)
        };
        assert_eq!(note_after(0, 100), None);
        assert_eq!(note_after(1, 102), None);
        assert!(note_after(2, 106).unwrap().contains("80%"));
        assert!(note_after(3, 106).unwrap().contains("80%"));
        assert_eq!(note_after(200, 106), None);
    }
}
