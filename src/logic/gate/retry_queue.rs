//! Keeps the programs that wait for a lock from starving its holder.
//!
//! SQLite retries ten times a second, with about five requests each time. With several hundred waiters, each request of
//! the holder would wait behind theirs. So refused programs go on in the order in which they came, at a limited rate.
//!
//! A writer does not wait in its request for the write lock. It has a snapshot by then, which keeps the WAL from being
//! reused and is useless after the holder's commit (`sqlite3WalBeginWriteTransaction`, wal.c). With a rollback journal,
//! it has SHARED, for which the holder waits. It lets go of that before it sleeps (`btreeBeginTrans`, btree.c), and the
//! answer to that unlock is delayed instead. So a program in the queue holds nothing and is owed nothing, and its death
//! needs no handling.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One program goes on in this time. That is about as long as a small commit, so the lock is seldom idle.
const INTERVAL: Duration = Duration::from_millis(1);
/// So many refusals at once are not delayed.
const BURST: u32 = 50;
/// The other threads of a process cannot lock the database while it waits (bounded-answer).
const DELAY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct RetryQueue {
    /// When the last program would go on without the burst, since the node's start.
    last: Duration,
}

impl RetryQueue {
    /// Returns how long the program waits.
    pub fn join(&mut self, now: Duration) -> Duration {
        let at_once = now + BURST * INTERVAL;
        self.last = (self.last.max(now) + INTERVAL).min(at_once + DELAY_MAX);
        self.last.saturating_sub(at_once)
    }
}
