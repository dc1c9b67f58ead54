//! Paces the retries of programs that were refused a database's write lock, and prepares for them.
//!
//! SQLite does not queue for a lock, but sleeps and retries. The [`RetryQueue`] limits the rate of all those retries.
//! And if a program has timed out waiting for the *cluster lock*, the leader's permission for this node to write, the
//! [`Gate`] keeps its place for the retry.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::RESERVATION;
use super::effect::Effect;
use super::event::Event;
use super::request::LockRequest;
use super::state::Gate;
use super::step::Step;
use litefs_py_base::ports::{LockFile, LockKind};

/// The retry queue lets one program continue in this time. That is about as long as a small commit, so the lock is
/// seldom idle.
const INTERVAL: Duration = Duration::from_millis(1);
/// The number of simultaneous refusals that the retry queue does not delay.
const BURST: u32 = 50;
/// The longest delay in the retry queue. The other threads of a process cannot lock the database meanwhile, and no
/// request may hang.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Limits the rate at which refused programs retry, so that they do not starve the holder of the lock.
///
/// SQLite retries ten times a second, with about five requests each time. With several hundred waiters, each request of
/// the holder would wait behind theirs. So refused programs continue in the order in which they came, at a fixed rate.
///
/// The queue delays the answer to a refused program's next *unlock*, and not the refusal itself. At the refusal, the
/// program still has a read lock. In WAL mode, that keeps the WAL from being reused, and its snapshot is useless after
/// the holder's commit (`sqlite3WalBeginWriteTransaction`, wal.c). With a rollback journal, the holder has to wait for
/// that SHARED lock. SQLite releases either before it sleeps (`btreeBeginTrans`, btree.c). So a program in the queue
/// holds no lock and has been promised none, and its death needs no handling.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct RetryQueue {
    /// When the last program in the queue would continue if there were no [`BURST`].
    last: Duration,
}

impl RetryQueue {
    /// Adds a program to the queue, and returns how long it is delayed. This is a leaky bucket: each program moves
    /// `last` on by one [`INTERVAL`], and only the part of that backlog beyond [`BURST`] programs is waited for.
    pub fn join(&mut self, now: Duration) -> Duration {
        let undelayed_until = now + BURST * INTERVAL;
        self.last = (self.last.max(now) + INTERVAL).min(undelayed_until + DELAY_MAX);
        self.last.saturating_sub(undelayed_until)
    }
}

impl Gate {
    /// Returns how long the [`RetryQueue`] delays the answer to an unlock or the refusal of a lock. Call it once for each
    /// request, after the step.
    pub fn delay_of_answer(&mut self, request: LockRequest, now: Duration) -> Duration {
        let owner = request.owner;
        let is_unlock = request.kind == LockKind::Unlock;
        // A delayed program must hold no lock for which others wait. On the database file that means none at all. In WAL
        // mode, a refused writer still has its read lock, and is harmless only once it unlocks that.
        let blocks_nobody = match request.file {
            LockFile::Database => !self.locks.holds_any_lock(LockFile::Database, owner),
            LockFile::Shm => is_unlock,
        };
        if !blocks_nobody {
            return Duration::ZERO;
        }
        // The delay goes on the first unlock after a refusal. A program that is refused SHARED has nothing to unlock,
        // so there the refusal itself is delayed.
        if is_unlock {
            let is_first_since_refusal = self.fairness.note_unlock(owner);
            if !is_first_since_refusal {
                return Duration::ZERO;
            }
        }
        let delay = self.retry_queue.join(now);
        self.fairness.postpone(owner, delay);
        delay
    }

    /// Keeps the place of a program whose wait for the cluster lock has timed out, because it will retry. If its SQLite
    /// retries only once a second, the node asks for the cluster lock again shortly before that.
    pub(super) fn expect_retry(&mut self, request: LockRequest, step: &mut Step<'_>) {
        self.fairness.refuse(request.owner, step.conditions.now);
        self.fairness.expect_at_once(request.owner);
        if let Some(interval) = self.fairness.slow_retry_interval(request.owner) {
            // A cluster lock stays for `RESERVATION` after it arrives, so this early it still covers the retry.
            let time = interval.saturating_sub(RESERVATION);
            step.effects.push(Effect::After { time, event: Event::WriterExpected });
        }
    }

    /// Requests the cluster lock ahead of the retry that [`Self::expect_retry`] has foreseen.
    pub(super) fn on_writer_expected(&mut self, step: &mut Step<'_>) {
        if !self.has_writer() {
            self.last_write_request_at = Some(step.conditions.now);
            self.request_cluster_lock(step);
        }
    }
}
