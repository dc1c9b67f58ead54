//! The leader's table of cluster-wide write locks: which node may write to which database.
//!
//! Any node can write, but only one at a time for each database. Before an application gets SQLite's write lock, its
//! node asks the Raft leader for the cluster-wide one. The leader keeps [`WriteLocks`] in memory only, and each new
//! leader rebuilds the table from the nodes' *reports* of the locks that they hold. The table has no clock and no I/O:
//! each method takes the time, and returns the [`Action`]s to send.
//!
//! A lock belongs to a node, not to an application. The node keeps it after the application has unlocked, so that the
//! next transaction needs no request. The leader *recalls* it when another node wants it. Nodes are served in the order
//! of their requests, and the leader's own node gets no priority.
//!
//! An application outlives its node's daemon, so the node keeps its locks while that restarts. [`restart`] sets the
//! deadlines for this. If a daemon ends before it has reported, the leader may *guess* that its node holds a lock, and
//! enter it as the holder without knowing its ticket.
//!
//! # What the nodes do
//! - Every request has a [`Ticket`] that is higher than all earlier ones of its node. A node uses a grant only if it is
//!   still waiting with that ticket, and otherwise releases it.
//! - A request with a new ticket gives up everything that the node's older tickets gave it.
//! - A recalled node lets its application finish, and then releases the ticket. It releases immediately if it does not
//!   hold the lock by that ticket.
//! - The actions for one node are delivered in order. Requests and releases may be delayed, duplicated or reordered,
//!   and their tickets identify the stale ones.
//!
//! # Rules
//!
//! - **A new leader first learns who holds the locks.** It grants nothing until it has applied the first entry of its
//!   term, and every other node has reported its locks, has gone, or has missed the deadline. Nor is a lock granted
//!   while a proposal for its database is in flight. Without this, two nodes hold one lock.
//! - **A lock that was waited for stays for a moment.** The node keeps it for [`RESERVATION`], unless it writes or
//!   releases the lock earlier. Its application got EAGAIN, and SQLite's busy handler may retry only about 100 ms
//!   later. If the lock were recalled immediately, two busy nodes would pass it back and forth and neither would write.
//!
//! A node that is considered unreachable but is still running may believe that it holds a lock. That does not endanger
//! the data: the log accepts a transaction only if it was made on the database's latest state, and the node fails its
//! local writer when another node's commit arrives.

mod restart;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::restart::{CRASH_RESTART_GRACE, PLANNED_RESTART_GRACE};
use litefs_py_base::{Boot, DatabaseName, NodeId};

/// How long a lock is not recalled from a node that had to wait for it, so that it does not move on while SQLite sleeps
/// between two retries. This is a little more than twice the 100 ms that SQLite's busy handler sleeps at most.
pub const RESERVATION: Duration = Duration::from_millis(250);

/// Identifies one request of a node. It increases with every request, also across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ticket {
    /// The number of the daemon's start on its node.
    pub boot: Boot,
    pub number: u64,
}

/// What the leader has to tell a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The node now holds the lock for the request with this ticket.
    Grant { database: DatabaseName, node: NodeId, ticket: Ticket },
    /// The node must release the lock, because another one is waiting. This is sent once for each grant.
    Recall { database: DatabaseName, node: NodeId, ticket: Ticket },
}

/// The answer to a node that has reported its locks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockReportAnswer {
    /// The reported locks that the node may not keep. It fails the transactions under them, and requests them again.
    pub lost: Vec<DatabaseName>,
    pub actions: Vec<Action>,
}

/// The state of one database's lock, for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    pub database: DatabaseName,
    pub holder: Option<NodeId>,
    /// Whether the holder was asked to give the lock back.
    pub recalled: bool,
    /// The waiting nodes, in the order in which they will get the lock.
    pub waiting: Vec<NodeId>,
    /// The number of transactions that were proposed and are not decided yet.
    pub proposals: usize,
}

/// The state of the whole table, for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLocksStatus {
    pub term: u64,
    /// Whether the leader has applied its own term's first entry.
    pub first_entry_applied: bool,
    /// The nodes that have not reported their locks yet.
    #[serde(rename = "unheard")]
    pub unreported: Vec<NodeId>,
    pub databases: Vec<LockStatus>,
}

/// The node that holds a lock, by this leader's grant or by its own report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Holder {
    node: NodeId,
    ticket: Ticket,
    /// The lock is not recalled before this time.
    reserved_until: Duration,
    recalled: bool,
    /// Set while the node's daemon restarts. The lock is freed at this time, unless the next daemon has reported it.
    restart_deadline: Option<Duration>,
}

impl Holder {
    fn new(node: NodeId, ticket: Ticket, reserved_until: Duration) -> Self {
        Self { node, ticket, reserved_until, recalled: false, restart_deadline: None }
    }
}

/// A node's place in the queue for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Waiter {
    node: NodeId,
    ticket: Ticket,
    /// Whether the request could not be granted at once. Its lock is then reserved for [`RESERVATION`].
    waited: bool,
}

/// The lock of one database. A node is the holder, or in the queue once, or neither.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Lock {
    holder: Option<Holder>,
    queue: VecDeque<Waiter>,
    /// The number of transactions of this database that were proposed and are not decided yet.
    proposals: usize,
}

impl Lock {
    /// Removes this node as the holder and from the queue, wherever `matches` accepts its ticket.
    fn remove_node(&mut self, node: NodeId, matches: impl Fn(Ticket) -> bool) {
        self.holder.take_if(|holder| holder.node == node && matches(holder.ticket));
        self.queue.retain(|waiter| !(waiter.node == node && matches(waiter.ticket)));
    }

    /// Frees the lock if its holder's daemon has not restarted in time. If the table [may grant](WriteLocks::may_grant),
    /// this then adds the grant and the recall that are due to `actions`.
    fn advance(
        &mut self,
        now: Duration,
        may_grant: bool,
        database: &DatabaseName,
        actions: &mut Vec<Action>,
    ) {
        self.holder
            .take_if(|holder| holder.restart_deadline.is_some_and(|deadline| deadline <= now));
        if may_grant {
            self.grant_if_free(now, database, actions);
            self.recall_if_due(now, database, actions);
        }
        // Whoever is still in the queue was not served at once.
        for waiter in &mut self.queue {
            waiter.waited = true;
        }
    }

    /// Whether the table still needs this entry.
    fn is_in_use(&self) -> bool {
        self.holder.is_some() || !self.queue.is_empty() || self.proposals > 0
    }

    fn grant_if_free(&mut self, now: Duration, database: &DatabaseName, actions: &mut Vec<Action>) {
        // When the caller delivers a grant, it adds the index of the database's last log entry, which the node applies
        // before it writes. That index is not final while a proposal is in flight.
        if self.holder.is_some() || self.proposals > 0 {
            return;
        }
        if let Some(Waiter { node, ticket, waited }) = self.queue.pop_front() {
            // The lock must not move on while SQLite sleeps between two retries.
            let reserved_until = if waited { now.saturating_add(RESERVATION) } else { now };
            self.holder = Some(Holder::new(node, ticket, reserved_until));
            actions.push(Action::Grant { database: database.clone(), node, ticket });
        }
    }

    fn recall_if_due(&mut self, now: Duration, database: &DatabaseName, actions: &mut Vec<Action>) {
        if self.recall_time().is_some_and(|due| due <= now)
            && let Some(holder) = &mut self.holder
        {
            holder.recalled = true;
            let Holder { node, ticket, .. } = *holder;
            actions.push(Action::Recall { database: database.clone(), node, ticket });
        }
    }

    /// Returns when the lock should be recalled. That is `None` if nobody waits, the lock was already recalled, or its
    /// node is restarting.
    fn recall_time(&self) -> Option<Duration> {
        let holder = self.holder?;
        let is_restarting = holder.restart_deadline.is_some();
        if self.queue.is_empty() || holder.recalled || is_restarting {
            return None;
        }
        Some(holder.reserved_until)
    }

    /// Returns the next time at which a timer of this lock expires.
    fn next_tick(&self) -> Option<Duration> {
        self.holder.and_then(|holder| holder.restart_deadline).or_else(|| self.recall_time())
    }

    fn is_held_by(&self, node: NodeId, ticket: Ticket) -> bool {
        self.holder.is_some_and(|holder| holder.node == node && holder.ticket == ticket)
    }
}

/// The lock table of one leader in one term. It is dropped when the node stops being the leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WriteLocks {
    term: u64,
    first_entry_applied: bool,
    /// The nodes whose reports the leader is still waiting for.
    unreported: BTreeSet<NodeId>,
    report_deadline: Duration,
    /// The nodes whose daemon ended before it reported its locks, each with the deadline for its restart. Unlike
    /// `unreported`, they do not keep the table from granting locks.
    unreported_restarts: BTreeMap<NodeId, Duration>,
    locks: BTreeMap<DatabaseName, Lock>,
}

impl WriteLocks {
    /// Creates the table of a new leader. `unreported` has the nodes that may hold locks from an earlier leader,
    /// possibly including this one. Those that have not reported by `report_deadline` lose their locks.
    #[must_use]
    pub fn new(term: u64, unreported: BTreeSet<NodeId>, report_deadline: Duration) -> Self {
        Self {
            term,
            first_entry_applied: false,
            unreported,
            report_deadline,
            unreported_restarts: BTreeMap::new(),
            locks: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Whether anything may be granted yet. Before that, a node could hold a lock of an earlier leader.
    #[must_use]
    pub fn may_grant(&self) -> bool {
        self.first_entry_applied && self.unreported.is_empty()
    }

    /// Returns the node that holds the lock, and so may propose transactions of this database.
    #[must_use]
    pub fn holder(&self, database: &DatabaseName) -> Option<NodeId> {
        self.locks.get(database)?.holder.map(|holder| holder.node)
    }

    /// Returns the node that holds the lock, with the ticket by which it does.
    #[must_use]
    pub fn holder_with_ticket(&self, database: &DatabaseName) -> Option<(NodeId, Ticket)> {
        self.locks.get(database)?.holder.map(|holder| (holder.node, holder.ticket))
    }

    /// Records that this leader has applied the first entry of its term, and with it all that earlier leaders
    /// committed.
    pub fn note_first_entry_applied(&mut self, now: Duration) -> Vec<Action> {
        self.first_entry_applied = true;
        self.advance_all(now)
    }

    /// Handles a node's report of the locks that it holds, each with its ticket. Every node reports to a new leader,
    /// and repeats the report if it is not sure that it was answered.
    ///
    /// The *reporting period* lasts while the leader still waits for any node's report. Within it, the first node that
    /// reports a lock gets it. Afterwards, a report wins no lock.
    ///
    /// A delayed copy of a report can give a node a lock that it has released since. That is harmless: the node does
    /// not use the lock, and releases it again at the next recall.
    pub fn handle_report(
        &mut self,
        now: Duration,
        node: NodeId,
        reported: &[(DatabaseName, Ticket)],
    ) -> LockReportAnswer {
        let is_reporting_period = !self.unreported.is_empty();
        let mut lost = Vec::new();
        for (database, ticket) in reported {
            let lock = self.locks.entry(database.clone()).or_default();
            // Drop a delayed request of this node that is not newer than the reported ticket.
            let is_stale = |waiter: &Waiter| waiter.node == node && waiter.ticket <= *ticket;
            lock.queue.retain(|waiter| !is_stale(waiter));
            // A newer request means that the node has given up the lock that it reports here.
            let has_newer_request = lock.queue.iter().any(|waiter| waiter.node == node);
            if lock.is_held_by(node, *ticket) {
                continue;
            }
            // A report also wins against a holder that was only guessed.
            if is_reporting_period && !has_newer_request && lock.is_free_or_unknown() {
                lock.holder = Some(Holder::new(node, *ticket, now));
            } else {
                lost.push(database.clone());
            }
        }
        self.unreported.remove(&node);
        LockReportAnswer { lost, actions: self.advance_all(now) }
    }

    /// Handles a request for the lock, which is granted now or by a later call. Repeating a request with the same
    /// ticket keeps its place in the queue, and repeats the grant if there was one.
    pub fn request(
        &mut self,
        now: Duration,
        database: &DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) -> Vec<Action> {
        let may_grant = self.may_grant();
        let lock = self.locks.entry(database.clone()).or_default();
        if let Some(holder) = lock.holder.filter(|holder| holder.node == node) {
            // A delayed request must not take away the lock that a newer one has won.
            if ticket < holder.ticket {
                return Vec::new();
            }
            if ticket == holder.ticket {
                let grant = Action::Grant { database: database.clone(), node, ticket };
                return if may_grant { vec![grant] } else { Vec::new() };
            }
            // A newer ticket gives up the lock, and the node queues again.
            lock.holder = None;
        }
        match lock.queue.iter_mut().find(|waiter| waiter.node == node) {
            Some(waiter) => waiter.ticket = waiter.ticket.max(ticket),
            None => lock.queue.push_back(Waiter { node, ticket, waited: false }),
        }
        self.advance(now, database)
    }

    /// Releases the lock or the place in the queue that belongs to this ticket.
    pub fn release(
        &mut self,
        now: Duration,
        database: &DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) -> Vec<Action> {
        if let Some(lock) = self.locks.get_mut(database) {
            lock.remove_node(node, |held| held == ticket);
        }
        self.advance(now, database)
    }

    /// Handles a node that has died or is unreachable. It loses its locks and its places in the queues, and the leader
    /// stops waiting for its report. If it is still running, it requests the locks again.
    pub fn handle_unreachable_node(&mut self, now: Duration, node: NodeId) -> Vec<Action> {
        self.unreported.remove(&node);
        self.unreported_restarts.remove(&node);
        for lock in self.locks.values_mut() {
            lock.remove_node(node, |_| true);
        }
        self.advance_all(now)
    }

    /// Stops waiting for the report of a node that the leader has asked for it in vain. The node keeps the requests
    /// that it has made to this leader, and the grants for them.
    pub fn stop_awaiting_report(&mut self, now: Duration, node: NodeId) -> Vec<Action> {
        self.unreported.remove(&node);
        self.advance_all(now)
    }

    /// Records that a transaction of this database is being proposed. Until it is decided, the lock is not passed on,
    /// even if its holder becomes unreachable.
    pub fn proposal_started(&mut self, database: &DatabaseName) {
        let lock = self.locks.entry(database.clone()).or_default();
        lock.proposals = lock.proposals.saturating_add(1);
    }

    /// Records that this leader has applied the proposal. Call it once for each [`Self::proposal_started`].
    pub fn proposal_finished(&mut self, now: Duration, database: &DatabaseName) -> Vec<Action> {
        if let Some(lock) = self.locks.get_mut(database) {
            lock.proposals = lock.proposals.saturating_sub(1);
            // The holder has written, which is what the lock was reserved for.
            if let Some(holder) = &mut lock.holder {
                holder.reserved_until = holder.reserved_until.min(now);
            }
        }
        self.advance(now, database)
    }

    /// Handles expired timers. Call it at [`Self::next_tick`] or soon after.
    pub fn tick(&mut self, now: Duration) -> Vec<Action> {
        if now >= self.report_deadline {
            self.unreported.clear();
        }
        self.advance_all(now)
    }

    /// Returns when [`Self::tick`] will have something to do, if nothing is called before.
    #[must_use]
    pub fn next_tick(&self) -> Option<Duration> {
        if !self.unreported.is_empty() {
            return Some(self.report_deadline);
        }
        if !self.first_entry_applied {
            return None;
        }
        self.locks.values().filter_map(Lock::next_tick).min()
    }

    #[must_use]
    pub fn status(&self) -> WriteLocksStatus {
        let lock_status = |(database, lock): (&DatabaseName, &Lock)| LockStatus {
            database: database.clone(),
            holder: lock.holder.map(|holder| holder.node),
            recalled: lock.holder.is_some_and(|holder| holder.recalled),
            waiting: lock.queue.iter().map(|waiter| waiter.node).collect(),
            proposals: lock.proposals,
        };
        WriteLocksStatus {
            term: self.term,
            first_entry_applied: self.first_entry_applied,
            unreported: self.unreported.iter().copied().collect(),
            databases: self.locks.iter().map(lock_status).collect(),
        }
    }

    /// Returns the grant and the recall that are due for one database, and drops its lock from the table if it is
    /// unused.
    fn advance(&mut self, now: Duration, database: &DatabaseName) -> Vec<Action> {
        let mut actions = Vec::new();
        let may_grant = self.may_grant();
        if let Some(lock) = self.locks.get_mut(database) {
            lock.advance(now, may_grant, database, &mut actions);
            if !lock.is_in_use() {
                self.locks.remove(database);
            }
        }
        actions
    }

    /// Does what [`Self::advance`] does for all databases.
    fn advance_all(&mut self, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();
        let may_grant = self.may_grant();
        self.locks.retain(|database, lock| {
            lock.advance(now, may_grant, database, &mut actions);
            lock.is_in_use()
        });
        actions
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
