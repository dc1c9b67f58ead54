//! Estimates how long a *bundle*, the commits that go into one entry of the Raft log, should wait for more commits.
//!
//! This matters while only responses to clients wait for the bundle. Say that ten clients each send a request, and wait
//! for the response. If the bundle left with the first commit, the other nine would have to wait for that round trip,
//! and then for their own. So the bundle waits for the commits of the other clients, provided that the application can
//! make all of them within one round trip. It waits for at most a round trip, and leaves earlier if no commit comes for
//! a quarter of one.

use std::time::Duration;

use super::SEND_DELAY;

/// The resolution of tokio's timers. A shorter pause cannot be measured, so no bundle waits for one.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// The commits that were made since the last bundle was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Burst {
    first_at: Duration,
    last_at: Duration,
    /// The number of intervals between those commits.
    gaps: u32,
}

/// Measurements of the last round trip to the log, and of the pace of the application's commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Pacing {
    /// When the last bundle was sent.
    sent_at: Duration,
    /// When the last bundle was accepted.
    pub accepted_at: Duration,
    /// An estimate of how many clients the application is serving.
    clients: u32,
    /// The time from one commit to the next, in the last burst that had several.
    commit_interval: Duration,
    burst: Option<Burst>,
}

impl Pacing {
    pub fn note_commit(&mut self, now: Duration) {
        let burst = self.burst.get_or_insert(Burst { first_at: now, last_at: now, gaps: 0 });
        // The first commit of a burst has no interval before it.
        burst.gaps += u32::from(now > burst.first_at);
        burst.last_at = now;
    }

    pub fn note_sent(&mut self, now: Duration) {
        self.sent_at = now;
    }

    /// Notes that a bundle was accepted while this many commits were pending, including its own. A client that waits
    /// for its response has only one commit pending, so they stand for as many clients.
    pub fn note_accepted(&mut self, now: Duration, pending_commits: u32) {
        // A burst of one commit has no interval, and then the earlier measurement stays.
        let interval = self
            .burst
            .take()
            .and_then(|burst| burst.last_at.saturating_sub(burst.first_at).checked_div(burst.gaps));
        self.commit_interval = interval.unwrap_or(self.commit_interval);
        self.accepted_at = now;
        self.clients = pending_commits;
    }

    /// Returns when to send a bundle with this many commits, which could leave at `earliest`. Call it only while no
    /// bundle is on its way.
    pub fn send_time(&self, earliest: Duration, commits: u32) -> Duration {
        let round_trip = self.accepted_at.saturating_sub(self.sent_at);
        let wait_max = round_trip.min(SEND_DELAY);
        let idle_max = wait_max / 4;
        // Send at once if every client has committed, if their commits would take too long, or if the timer is too coarse.
        if commits >= self.clients
            || self.commit_interval * self.clients > wait_max
            || idle_max < TIMER_RESOLUTION
        {
            return earliest;
        }
        let last_commit_at = self.burst.map_or(earliest, |burst| burst.last_at);
        (last_commit_at + idle_max).min(earliest + wait_max)
    }
}
