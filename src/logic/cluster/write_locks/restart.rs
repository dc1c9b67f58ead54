//! Keeps a node's write locks while its daemon restarts, because an application and its open transaction outlive it.
//!
//! [`WriteLocks`] is the Raft leader's table of cluster-wide write locks. Its `locks` has a [`Lock`] for each database,
//! with a `queue` of waiting nodes and a [`Holder`]: the node that has the lock, and the [`Ticket`] of its request.
//! When another node waits, the leader *recalls* the lock, that is, asks the holder to release it. The table does no
//! I/O: `advance_all` returns the grants and recalls that are due, as [`Action`]s for the caller to send.
//!
//! 1. A daemon ends ([`WriteLocks::handle_daemon_exit`]). Each lock of its node gets a *restart deadline*. Until then,
//!    the lock is not recalled. At the deadline, it is freed.
//! 2. The next daemon *reports* the locks that it still needs ([`WriteLocks::handle_report_after_restart`]). The node
//!    keeps those, and its other locks are freed at once.
//!
//! # If the daemon has never reported to this leader
//!
//! A new leader begins with an empty table, and fills it from the reports of all nodes. Two fields have the nodes that
//! have not reported yet:
//!
//! - `unreported` has those that the leader waits for. It grants no lock meanwhile.
//! - `unreported_restarts` has those whose daemon has ended, each with its restart deadline. They delay no grant.
//!
//! Say that the daemon of the leader A crashes, and B is elected. B does not know A's locks, and begins to grant
//! without A's report. So in step 2, A gets only the locks that are still free.
//! [`WriteLocks::keep_for_previous_leader`] protects those that A probably holds.

use std::time::Duration;

use super::{Action, Holder, Lock, LockReportAnswer, Ticket, WriteLocks};
use litefs_py_base::{Boot, DatabaseName, NodeId};

/// The `grace` of [`WriteLocks::handle_daemon_exit`] for a planned restart. A busy machine needs more than a second to
/// start the next daemon, and other writers usually have a busy timeout of 5 s.
pub const PLANNED_RESTART_GRACE: Duration = Duration::from_secs(4);

/// The `grace` after a crash. Including the election, writers on other nodes wait for less than half a second.
pub const CRASH_RESTART_GRACE: Duration = Duration::from_millis(400);

impl Ticket {
    /// Stands for the ticket of a lock that the previous leader may have granted to itself. Only that node knows the
    /// real one.
    const UNKNOWN: Self = Self { boot: Boot(0), number: 0 };
}

impl Lock {
    /// Whether a report may win this lock, because nobody is known for certain to hold it.
    pub(super) fn is_free_or_unknown(&self) -> bool {
        self.holder.is_none_or(|holder| holder.ticket == Ticket::UNKNOWN)
    }
}

impl WriteLocks {
    /// Handles a node whose daemon has ended and may restart soon. The node keeps its locks for `grace`, but has to
    /// repeat the requests that were waiting.
    pub fn handle_daemon_exit(
        &mut self,
        now: Duration,
        node: NodeId,
        grace: Duration,
    ) -> Vec<Action> {
        let deadline = now.saturating_add(grace);
        // Stop waiting for this node's report, so that its restart does not delay all grants.
        if self.unreported.remove(&node) {
            self.unreported_restarts.insert(node, deadline);
        }
        for lock in self.locks.values_mut() {
            lock.queue.retain(|waiter| waiter.node != node);
            if let Some(holder) = lock.holder.as_mut().filter(|holder| holder.node == node) {
                holder.restart_deadline.get_or_insert(deadline);
            }
        }
        self.advance_all(now)
    }

    /// Reserves a free lock for the previous `leader` on a guess, until the restart deadline of its node.
    ///
    /// Call this when a node says that it was queuing for the lock when the previous leader's daemon ended. Then
    /// somebody held the lock. If no other node reports it, the previous leader had granted it to itself, and an
    /// application there may be in the middle of a transaction.
    pub fn keep_for_previous_leader(
        &mut self,
        now: Duration,
        database: &DatabaseName,
        leader: NodeId,
    ) {
        if let Some(&deadline) = self.unreported_restarts.get(&leader)
            && deadline > now
        {
            let lock = self.locks.entry(database.clone()).or_default();
            // The unknown ticket lets the report of a real holder replace this guess.
            lock.holder.get_or_insert(Holder {
                restart_deadline: Some(deadline),
                ..Holder::new(leader, Ticket::UNKNOWN, now)
            });
        }
    }

    /// Whether this node's next daemon should be asked for its locks.
    #[must_use]
    pub fn awaits_restart_of(&self, node: NodeId) -> bool {
        let mut holders = self.locks.values().filter_map(|lock| lock.holder);
        self.unreported_restarts.contains_key(&node)
            || holders.any(|holder| holder.node == node && holder.restart_deadline.is_some())
    }

    /// Handles the report of a restarted daemon, which lists the locks that the applications on its node still hold.
    /// The node's other locks are freed.
    pub fn handle_report_after_restart(
        &mut self,
        now: Duration,
        node: NodeId,
        reported: &[(DatabaseName, Ticket)],
    ) -> LockReportAnswer {
        // If this is the node's first report to this leader, it gets the reported locks that nobody else has taken.
        // Unlike an ordinary report, this one wins them even after the table has begun to grant locks.
        if self.unreported_restarts.remove(&node).is_some() {
            for (database, ticket) in reported {
                let lock = self.locks.entry(database.clone()).or_default();
                if lock.is_free_or_unknown() {
                    lock.holder = Some(Holder::new(node, *ticket, now));
                }
            }
        }

        // Free the locks from before the restart that the node does not report. A lock without a restart deadline is
        // one that it has won just above, or since the restart.
        for (database, lock) in &mut self.locks {
            let Some(holder) = lock.holder.as_mut().filter(|holder| holder.node == node) else {
                continue;
            };
            let is_from_before_restart = holder.restart_deadline.is_some();
            if is_from_before_restart && !reported.contains(&(database.clone(), holder.ticket)) {
                lock.holder = None;
            } else {
                holder.restart_deadline = None;
                // An earlier recall may have been lost in the restart.
                holder.recalled = false;
            }
        }

        // Tell the node which of the reported locks it does not hold now.
        let mut lost = Vec::new();
        for (database, ticket) in reported {
            if !self.locks.get(database).is_some_and(|lock| lock.is_held_by(node, *ticket)) {
                lost.push(database.clone());
            }
        }
        LockReportAnswer { lost, actions: self.advance_all(now) }
    }
}
