//! Remembers when this node was last in contact with the rest of the cluster, for writers and health checks.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_raft::RaftNode;

/// How often the node samples Raft's status for the [`ContactMeter`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The upper limit of the measured `round_trip`. An answer that took longer was held up by an outage, not by distance.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// The time at which a heartbeat was sent is computed from its age, so it varies by up to this much.
const CLOCK_NOISE: Duration = Duration::from_millis(1);

/// Without an answer of the other nodes for this long, no application gets the write lock.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// Turns samples of Raft's status into the times of the last contact.
#[derive(Default)]
pub struct ContactMeter {
    /// When this node last had a sign of a majority, or at least an open connection to the leader.
    last_contact: Mutex<Option<Instant>>,
    /// When a majority last answered this node, or elected a leader.
    last_majority: Mutex<Option<Instant>>,
    /// On a leader, the time that a majority took to answer the last heartbeat.
    round_trip: Mutex<Duration>,
}

impl ContactMeter {
    /// Takes a sample on the leader. `acknowledged_sent_at` is when the latest heartbeat that a majority has
    /// acknowledged was sent. The caller keeps it from one poll to the next, and resets it when the leadership ends.
    pub fn on_leader_poll(
        &self,
        raft: &RaftNode,
        now: Instant,
        acknowledged_sent_at: &mut Option<Instant>,
    ) {
        let Some(heartbeat_age) = raft.acknowledged_heartbeat_age() else { return };
        let Some(sent_at) = now.checked_sub(heartbeat_age) else { return };
        // An answer to a later heartbeat than at the last poll is a sign of a majority now, even if it was slow.
        if acknowledged_sent_at.is_none_or(|previous| sent_at > previous + CLOCK_NOISE) {
            *acknowledged_sent_at = Some(sent_at);
            // The answer may have arrived up to one poll ago, which is not part of the round trip.
            let round_trip = heartbeat_age.saturating_sub(POLL_INTERVAL);
            *self.round_trip.lock() = round_trip.min(ROUND_TRIP_MAX);
            self.note_majority();
        }
    }

    /// Notes a contact: this node is connected to its leader.
    pub fn note_contact(&self) {
        *self.last_contact.lock() = Some(Instant::now());
    }

    /// Notes a sign of a majority, such as an election, which is also a contact.
    pub fn note_majority(&self) {
        self.note_contact();
        *self.last_majority.lock() = Some(Instant::now());
    }

    /// Whether the last contact is more recent than [`CONTACT_TIMEOUT`].
    pub fn is_in_touch(&self) -> bool {
        self.last_contact.lock().is_some_and(|at| at.elapsed() < CONTACT_TIMEOUT)
    }

    /// On the leader, how long ago a majority last answered. On a follower, how long ago the last contact was.
    pub fn quorum_age(&self, raft: &RaftNode) -> Option<Duration> {
        if raft.leadership().borrow().is_leader {
            // Raft counts from when the heartbeat was sent. Subtracting the round trip counts from the answer instead.
            Some(raft.acknowledged_heartbeat_age()?.saturating_sub(*self.round_trip.lock()))
        } else {
            self.last_contact.lock().map(|at| at.elapsed())
        }
    }

    /// The time by which the next sign of a majority is overdue, if one is due at each `interval`, or the maximum if
    /// this node is out of touch. On a follower, the leader's `last_heartbeat` counts as such a sign.
    pub fn majority_overdue_by(
        &self,
        last_heartbeat: Option<Instant>,
        interval: Duration,
    ) -> Duration {
        let latest_sign = self.last_majority.lock().max(last_heartbeat);
        match latest_sign {
            Some(at) if self.is_in_touch() => at.elapsed().saturating_sub(interval),
            _ => Duration::MAX,
        }
    }
}
