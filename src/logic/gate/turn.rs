//! Decides how long a node keeps the cluster lock, the leader's permission to write, while another node waits for it.
//!
//! Passing the lock on takes longer than a small transaction. So a node whose programs write without a pause keeps it
//! for a few transactions, which is its *turn* of 9 to 18 ms. Any other node releases it after one. With a turn of 10 ms,
//! for example, each commit reserves the lock for 1 ms more, until the 10 ms are over.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::ClusterLock;
use super::state::Gate;
use super::step::Step;

/// A gap after a commit counts as a pause if it lasts a tenth of a turn.
const PAUSE_DIVISOR: u32 = 10;

/// The present turn of this node. Times count from the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Turn {
    /// When the present turn ends.
    ends: Duration,
    /// The time from which the gap after the last commit counts as a pause. The next request resets it to zero.
    pause_begins: Duration,
    /// Whether the last writer came without a pause after the commit before it.
    is_busy: bool,
}

impl Turn {
    /// Starts a turn, when the cluster lock arrives.
    pub fn begin(&mut self, now: Duration, length: Duration) {
        self.ends = now + length;
    }

    /// Records a request for the write lock. Only the first one after a commit counts. A writer that has waited for
    /// another node finds its snapshot outdated, sleeps and asks again (`btreeBeginTrans`, btree.c), and that sleep
    /// must not be taken for a pause.
    pub fn note_request(&mut self, now: Duration) {
        let is_first_since_commit = !self.pause_begins.is_zero();
        if is_first_since_commit {
            self.is_busy = now < self.pause_begins;
            self.pause_begins = Duration::ZERO;
        }
    }

    /// Records a commit in a turn of `length`, and returns the time until which the lock stays reserved.
    pub fn note_commit(&mut self, now: Duration, length: Duration) -> Duration {
        self.pause_begins = now + length / PAUSE_DIVISOR;
        if self.is_busy && now < self.ends { self.pause_begins } else { now }
    }
}

impl Gate {
    /// Replaces the reservation of the cluster lock after a commit.
    pub(super) fn continue_turn(&mut self, step: &Step<'_>) {
        if let ClusterLock::Held(held) = &mut self.cluster_lock {
            held.reserved_until =
                self.turn.note_commit(step.conditions.now, step.conditions.turn_length);
        }
    }
}
