//! How long a node keeps the cluster's lock while another one waits.
//!
//! To pass the lock on takes longer than a small transaction. So a node whose programs write without a pause keeps it for
//! a few of them. Any other node gives it back after one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::event::Conditions;

/// A turn is so many times as long as the pause that ends it.
const PAUSES_PER_TURN: u32 = 10;

/// Times are since the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Turn {
    ends: Duration,
    /// A program that asks before this has made no pause. Zero: one has asked since the last commit.
    pause_begins: Duration,
    is_busy: bool,
}

impl Turn {
    pub fn begin(&mut self, at: &Conditions) {
        self.ends = at.now + at.turn;
    }

    /// Only the first request counts. A writer that has waited for another node sleeps and asks again, because its snapshot
    /// is old (`btreeBeginTrans`, btree.c).
    pub fn ask(&mut self, at: &Conditions) {
        if !self.pause_begins.is_zero() {
            self.is_busy = at.now < std::mem::take(&mut self.pause_begins);
        }
    }

    /// Returns until when the lock stays.
    pub fn commit(&mut self, at: &Conditions) -> Duration {
        self.pause_begins = at.now + at.turn / PAUSES_PER_TURN;
        if self.is_busy && at.now < self.ends { self.pause_begins } else { at.now }
    }
}
