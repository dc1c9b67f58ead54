//! How long a node keeps the cluster's lock while another one waits.
//!
//! Passing the lock on takes longer than a small transaction. So a node whose programs write without a pause keeps it
//! for a few transactions. Any other node releases it after one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A turn is so many times as long as the pause that ends it.
const PAUSES_PER_TURN: u32 = 10;

/// Times are since the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Turn {
    ends: Duration,
    /// A request before this time counts as "without a pause". It is zero if there was a request since the last commit.
    pause_begins: Duration,
    is_busy: bool,
}

impl Turn {
    pub fn begin(&mut self, now: Duration, length: Duration) {
        self.ends = now + length;
    }

    /// Only the first request counts. A writer that has waited for another node sleeps and asks again, because its snapshot
    /// is old (`btreeBeginTrans`, btree.c).
    pub fn ask(&mut self, now: Duration) {
        if !self.pause_begins.is_zero() {
            self.is_busy = now < std::mem::take(&mut self.pause_begins);
        }
    }

    /// Returns until when the lock stays.
    pub fn commit(&mut self, now: Duration, length: Duration) -> Duration {
        self.pause_begins = now + length / PAUSES_PER_TURN;
        if self.is_busy && now < self.ends { self.pause_begins } else { now }
    }
}
