//! How long this node waits for its leader: the configured times, plus an allowance for the delays that it has measured.
//!
//! The leader has one heartbeat in flight to each node. So the gaps between heartbeats grow with the round trip, with the
//! queues on the way, and with the load of both machines.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::wire::WireVote;

/// The most that is added for delays. With it, an election still ends well before an application's right to run expires.
const ALLOWANCE_MAX: Duration = Duration::from_secs(1);

/// A longer delay was an outage, which says nothing about the next heartbeat.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// The weight of a delay falls to zero within this time.
const DECAY_TIME: Duration = Duration::from_secs(30);

/// The election timers of one node, which adapt to the delays of its leader's heartbeats.
pub struct Timers {
    pub heartbeat: Duration,
    /// The election timeout is a random time between these two.
    election: (Duration, Duration),
    /// The leadership that sent the last heartbeat, and when that arrived.
    last_heartbeat: Mutex<Option<(WireVote, Instant)>>,
    /// The delay with the greatest weight, and when it was measured.
    worst_delay: Mutex<(Duration, Instant)>,
}

impl Timers {
    pub fn new(heartbeat: Duration, election: (Duration, Duration)) -> Self {
        let worst_delay = Mutex::new((Duration::ZERO, Instant::now()));
        Self { heartbeat, election, last_heartbeat: Mutex::default(), worst_delay }
    }

    /// Notes a heartbeat of the leader with this vote, and measures how late it is after that leader's previous one.
    pub fn note_heartbeat(&self, vote: WireVote, now: Instant) {
        let last = self.last_heartbeat.lock().replace((vote, now));
        if let Some((_, at)) = last.filter(|(last, _)| *last == vote) {
            self.note_delay((now - at).saturating_sub(self.heartbeat), now);
        }
    }

    /// Remembers a delay, if it outweighs the earlier ones and was no outage.
    pub fn note_delay(&self, delay: Duration, now: Instant) {
        if (self.recent_delay(now)..DELAY_MAX).contains(&delay) {
            *self.worst_delay.lock() = (delay, now);
        }
    }

    /// The worst recent delay, which decays linearly with its age.
    fn recent_delay(&self, now: Instant) -> Duration {
        let (delay, at) = *self.worst_delay.lock();
        delay.mul_f64(DECAY_TIME.saturating_sub(now - at).div_duration_f64(DECAY_TIME))
    }

    /// For this long after a heartbeat, this node votes for no other leader.
    pub fn lease(&self, now: Instant) -> Duration {
        self.election.1 + (self.recent_delay(now) * 2).min(ALLOWANCE_MAX)
    }

    /// The longest lease that a node with these settings can have.
    pub fn lease_max(&self) -> Duration {
        self.election.1 + ALLOWANCE_MAX
    }

    /// How long this node waits after the lease, or after a failed attempt, before it campaigns.
    pub fn draw_election_timeout(&self) -> Duration {
        rand::random_range(self.election.0..=self.election.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_follows_the_gaps_between_heartbeats() {
        let [heartbeat, min, max] = [50, 150, 300].map(Duration::from_millis);
        let timers = Timers::new(heartbeat, (min, max));
        let mut now = Instant::now();
        let mut lease_ms_after = |term, gaps_ms: &[u64]| {
            for gap_ms in gaps_ms {
                now += Duration::from_millis(*gap_ms);
                timers.note_heartbeat(WireVote { term, node: 1, committed: true }, now);
            }
            timers.lease(now).as_millis()
        };
        assert_eq!(lease_ms_after(1, &[50; 10]), 300);
        assert_eq!(lease_ms_after(1, &[10_000]), 300, "an outage is no delay");
        assert_eq!(lease_ms_after(2, &[600]), 300, "nor is an election");
        assert_eq!(lease_ms_after(2, &[300]), 800);
        assert_eq!(lease_ms_after(2, &[50; 300]), 550);
        assert_eq!(lease_ms_after(2, &[1500]), 1300);
        assert_eq!(lease_ms_after(2, &[50; 600]), 300);
    }
}
