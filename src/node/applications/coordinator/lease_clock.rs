//! The clock by which the Raft leader measures the leases of applications.
//!
//! A new leader does not know when its predecessor renewed the leases, so it counts them all from its own election. That
//! is safe, because all those renewals happened earlier: a quorum has confirmed each, and at least one member of that
//! quorum voted for this node only afterwards.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::ForTerm;
use crate::parts::NodeContext;

/// A leader that has not heard from a quorum for this long counts as cut off. With slow Raft heartbeats,
/// `NodeGroup::quorum_age_max` raises this limit, or each pause between two heartbeats would restart the leases.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(1);

/// A new leader can take reports only once its scheduler has started. The leases begin at most this long before that
/// start, however early the election was, so that the guards have time left to report.
const HEAD_START_MAX: Duration = Duration::from_secs(1);

/// Gives the scheduler its times, which are durations since this clock was created.
pub(super) struct LeaseClock {
    started: Instant,
    /// [`QUORUM_AGE_MAX`], adjusted to this cluster's heartbeats.
    quorum_age_max: Duration,
    /// When this node was last elected, by the scheduler's clock.
    elected: Mutex<Option<ForTerm<Duration>>>,
}

impl LeaseClock {
    pub(super) fn new(context: &NodeContext) -> Self {
        Self {
            started: Instant::now(),
            quorum_age_max: context.group.quorum_age_max(QUORUM_AGE_MAX),
            elected: Mutex::default(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether this leader has lost contact with a quorum.
    pub(super) fn is_leader_cut_off(&self, context: &NodeContext) -> bool {
        context.group.quorum_age().is_none_or(|age| age >= self.quorum_age_max)
    }

    /// Records the present time as that of this node's election, unless the term has one already. Returns the term's
    /// time.
    pub(super) fn record_election(&self, term: u64) -> Duration {
        let mut elected = self.elected.lock();
        elected.take_if(|election| election.term != term);
        elected.get_or_insert_with(|| ForTerm { term, value: self.started.elapsed() }).value
    }

    /// Returns the time from which a scheduler that starts `now` counts the leases of earlier leaders.
    pub(super) fn start_of_leases(&self, term: u64, now: Duration) -> Duration {
        self.record_election(term).clamp(now.saturating_sub(HEAD_START_MAX), now)
    }
}
