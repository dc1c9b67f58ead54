//! Notices that an application spends its time waiting for commits.

use std::time::Duration;

use tokio::time::Instant;

/// The wait is compared with the time that has passed, over periods of this length.
const PERIOD: Duration = Duration::from_secs(5);
const PERCENT_MIN: u128 = 50;

/// The note outlasts the burst, because people look only after they have noticed the delay.
const NOTE_TIME: Duration = Duration::from_mins(15);

#[derive(Clone, Copy, Default)]
pub struct CommitWait {
    /// The beginning of the present period, with the total wait until then.
    period: Option<(Instant, Duration)>,
    /// The end of the last period that was mostly waiting, with that share in percent.
    last_high: Option<(Instant, u128)>,
}

impl CommitWait {
    /// `total` gives the application's wait since the node's start. It is called once in each period.
    pub fn measure(&mut self, now: Instant, total: impl FnOnce() -> Duration) {
        if self.period.is_some_and(|(began, _)| now - began < PERIOD) {
            return;
        }
        let total = total();
        if let Some((began, before)) = self.period.replace((now, total)) {
            let percent =
                100 * total.saturating_sub(before).as_millis() / (now - began).as_millis();
            if percent >= PERCENT_MIN {
                // Several databases may have waited at the same time.
                self.last_high = Some((now, percent.min(100)));
            }
        }
    }

    pub fn note(&self, now: Instant, commits_behind: bool) -> Option<String> {
        let (_, percent) = self.last_high.filter(|(at, _)| now - *at < NOTE_TIME)?;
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
        let mut wait = CommitWait::default();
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
