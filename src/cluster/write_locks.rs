//! The leader's table of cluster-wide write locks: which node may write to which database.
//!
//! A lock belongs to a node, not to an application: a node keeps it after its application's
//! unlock, so that the next transaction costs no call, until another node wants it and the leader
//! recalls it. Nodes wait in the order in which they asked; the leader's own node is a node like
//! any other (Rule 15).
//!
//! # What the nodes do
//! - Every request has a [`Ticket`] of its own, higher than any before from that node. A node acts
//!   upon a grant only if it still waits with that very ticket; else it releases it.
//! - A node that asks with a new ticket has thereby given up whatever its older ones gave it.
//! - A recalled node lets its application finish, then releases the ticket; at once, if it does
//!   not hold by that ticket (any more).
//! - The actions for one node are delivered in their order. Requests and releases may come late,
//!   twice, or in another order: the tickets tell the stale ones.
//!
//! # What the table promises
//! - At most one holder a database, at any time.
//! - Rule 14: nothing is granted before this leader applied its own term's first entry, and every
//!   other node has said what it holds, or is lost, or the deadline passed; nor while a proposal
//!   of that database is in flight.
//! - Rule 15: a node that had to wait for its lock keeps it for [`RESERVATION`], unless it wrote or
//!   releases it: its application was told EAGAIN and may ask again only some 100 ms later
//!   (SQLite's busy handler); were the lock recalled at once, two busy nodes would pass it to and
//!   fro and neither would write.
//!
//! That a node which was lost, but lives, believes in its lock is no danger to the data: what it
//! proposes is judged by its base (one-history), and it dooms its local hold (Rule 1).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::core::{Boot, DatabaseName, NodeId};

/// How long a node that had to wait for a lock cannot be asked to give it back (Rule 15):
/// SQLite's busy handler sleeps up to 100 ms between two attempts, twice that and some.
pub const RESERVATION: Duration = Duration::from_millis(250);

/// How long a lock stays with a node whose process has made way for the next one, which goes on with the application that
/// writes (its connections outlive the process).
pub const RETURN_TIME: Duration = Duration::from_secs(1);

/// The same after a crash. With the election, writers on other nodes wait for less than half a second.
pub const CRASH_RETURN_TIME: Duration = Duration::from_millis(400);

/// One request of one node. Rises with every request, also across restarts of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ticket {
    pub boot: Boot,
    pub number: u64,
}

impl Ticket {
    /// Of a lock that the leader of before may have granted to itself: only that node knows the ticket.
    const UNKNOWN: Self = Self { boot: Boot(0), number: 0 };
}

/// What the leader has to tell a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The lock is the node's, by this request.
    Grant { database: DatabaseName, node: NodeId, ticket: Ticket },
    /// Somebody waits: give it back. Said once for each hold.
    Recall { database: DatabaseName, node: NodeId, ticket: Ticket },
}

/// The answer to a node that said what it holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reclaimed {
    /// What it does not hold any more: it dooms these (Rule 1) and asks anew.
    pub lost: Vec<DatabaseName>,
    pub actions: Vec<Action>,
}

/// One database's lock, for people to look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    pub database: DatabaseName,
    pub holder: Option<NodeId>,
    /// The holder was asked to give it back.
    pub recalled: bool,
    /// In the order in which they will get it.
    pub waiting: Vec<NodeId>,
    /// Transactions proposed and not yet decided.
    pub proposals: usize,
}

/// The whole table, for people to look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLocksStatus {
    pub term: u64,
    /// Whether the leader has applied its own term's first entry.
    pub first_entry_applied: bool,
    /// Nodes that have not said yet what they hold.
    pub unheard: Vec<NodeId>,
    pub databases: Vec<LockStatus>,
}

/// A lock that was granted or reclaimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Hold {
    node: NodeId,
    ticket: Ticket,
    /// Not before this is it recalled.
    reserved_until: Duration,
    recalled: bool,
    /// The node's process has ended. If no other claims the lock by then, it is free.
    free_at: Option<Duration>,
}

impl Hold {
    fn new(node: NodeId, ticket: Ticket, reserved_until: Duration) -> Self {
        Self { node, ticket, reserved_until, recalled: false, free_at: None }
    }
}

/// A place in a queue. `waited`: some call has already left it waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Waiter {
    node: NodeId,
    ticket: Ticket,
    waited: bool,
}

/// The lock of one database. A node is the holder, or in the queue once, or neither.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Lock {
    holder: Option<Hold>,
    queue: VecDeque<Waiter>,
    proposals: usize,
}

impl Lock {
    /// Ends the hold and the place in the queue of this node, as far as `which` says.
    fn end(&mut self, node: NodeId, which: impl Fn(Ticket) -> bool) {
        self.holder.take_if(|hold| hold.node == node && which(hold.ticket));
        self.queue.retain(|waiter| !(waiter.node == node && which(waiter.ticket)));
    }

    /// Grants and recalls what is due, if the table is `open`. Returns whether this lock is in
    /// use still.
    fn settle(
        &mut self,
        now: Duration,
        open: bool,
        database: &DatabaseName,
        actions: &mut Vec<Action>,
    ) -> bool {
        self.holder.take_if(|hold| hold.free_at.is_some_and(|free_at| free_at <= now));
        if open {
            self.grant(now, database, actions);
            self.recall(now, database, actions);
        }
        for waiter in &mut self.queue {
            waiter.waited = true;
        }
        self.holder.is_some() || !self.queue.is_empty() || self.proposals > 0
    }

    fn grant(&mut self, now: Duration, database: &DatabaseName, actions: &mut Vec<Action>) {
        // Rule 14: what is in flight may still move the position that comes with the grant.
        if self.holder.is_some() || self.proposals > 0 {
            return;
        }
        if let Some(Waiter { node, ticket, waited }) = self.queue.pop_front() {
            // Rule 15.
            let reserved_until = if waited { now.saturating_add(RESERVATION) } else { now };
            self.holder = Some(Hold::new(node, ticket, reserved_until));
            actions.push(Action::Grant { database: database.clone(), node, ticket });
        }
    }

    fn recall(&mut self, now: Duration, database: &DatabaseName, actions: &mut Vec<Action>) {
        if self.due().is_some_and(|due| due <= now)
            && let Some(hold) = &mut self.holder
        {
            hold.recalled = true;
            let Hold { node, ticket, .. } = *hold;
            actions.push(Action::Recall { database: database.clone(), node, ticket });
        }
    }

    /// When the holder is to be asked to give the lock back: somebody waits, and it was not.
    fn due(&self) -> Option<Duration> {
        let hold = self.holder.filter(|hold| !hold.recalled && !self.queue.is_empty())?;
        hold.free_at.is_none().then_some(hold.reserved_until)
    }

    /// When time alone changes something.
    fn next_tick(&self) -> Option<Duration> {
        self.holder.and_then(|hold| hold.free_at).or_else(|| self.due())
    }
}

fn is_free_or_unknown(holder: Option<Hold>) -> bool {
    holder.is_none_or(|hold| hold.ticket == Ticket::UNKNOWN)
}

/// The table of one leader in one term. Dropped when it is leader no more.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WriteLocks {
    term: u64,
    first_entry_applied: bool,
    unheard: BTreeSet<NodeId>,
    hear_until: Duration,
    /// Nodes whose process ended before it could say what it holds, and until when the next one can.
    returning: BTreeMap<NodeId, Duration>,
    locks: BTreeMap<DatabaseName, Lock>,
}

impl WriteLocks {
    /// The table of a new leader. `nodes_to_hear`: those that may hold locks granted by an earlier
    /// one, its own node among them if that may; at `hear_until` those not heard have lost theirs.
    #[must_use]
    pub fn new(term: u64, nodes_to_hear: BTreeSet<NodeId>, hear_until: Duration) -> Self {
        Self {
            term,
            first_entry_applied: false,
            unheard: nodes_to_hear,
            hear_until,
            returning: BTreeMap::new(),
            locks: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Rule 14: whether anything may be granted yet.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.first_entry_applied && self.unheard.is_empty()
    }

    /// Which node may propose transactions of this database.
    #[must_use]
    pub fn holder(&self, database: &DatabaseName) -> Option<NodeId> {
        self.locks.get(database)?.holder.map(|hold| hold.node)
    }

    /// The holder of a lock, with its ticket.
    #[must_use]
    pub fn hold(&self, database: &DatabaseName) -> Option<(NodeId, Ticket)> {
        self.locks.get(database)?.holder.map(|hold| (hold.node, hold.ticket))
    }

    /// This leader has applied its own term's first entry, and with it all that earlier leaders
    /// committed (Rule 14).
    pub fn first_entry_applied(&mut self, now: Duration) -> Vec<Action> {
        self.first_entry_applied = true;
        self.settle_all(now)
    }

    /// A node says what it holds, each by the ticket it was granted to. Every node does so when it
    /// meets a new leader, and again if it is not sure that the answer to it arrived.
    ///
    /// The first to claim a lock gets it; once the hearing is over none is given out this way.
    pub fn reclaim(
        &mut self,
        now: Duration,
        node: NodeId,
        claims: &[(DatabaseName, Ticket)],
    ) -> Reclaimed {
        let hearing = !self.unheard.is_empty();
        let mut lost = Vec::new();
        for (database, ticket) in claims {
            let lock = self.locks.entry(database.clone()).or_default();
            // A request that came late and is older than what the node holds; a newer one says
            // that it gave up what it claims here.
            lock.queue.retain(|waiter| waiter.node != node || waiter.ticket > *ticket);
            let asks_anew = lock.queue.iter().any(|waiter| waiter.node == node);
            match lock.holder {
                Some(hold) if hold.node == node && hold.ticket == *ticket => {}
                hold if hearing && !asks_anew && is_free_or_unknown(hold) => {
                    lock.holder = Some(Hold::new(node, *ticket, now));
                }
                _ => lost.push(database.clone()),
            }
        }
        self.unheard.remove(&node);
        Reclaimed { lost, actions: self.settle_all(now) }
    }

    /// A node wants the lock. It is granted now or by a later call; asking again with the same
    /// ticket keeps the place in the queue, and repeats the grant if it was given.
    pub fn request(
        &mut self,
        now: Duration,
        database: &DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) -> Vec<Action> {
        let open = self.is_open();
        let lock = self.locks.entry(database.clone()).or_default();
        if let Some(hold) = lock.holder.filter(|hold| hold.node == node) {
            // A stale request must not end the hold of a newer one.
            if ticket < hold.ticket {
                return Vec::new();
            }
            if ticket == hold.ticket {
                let grant = Action::Grant { database: database.clone(), node, ticket };
                return if open { vec![grant] } else { Vec::new() };
            }
            lock.holder = None;
        }
        match lock.queue.iter_mut().find(|waiter| waiter.node == node) {
            Some(waiter) => waiter.ticket = waiter.ticket.max(ticket),
            None => lock.queue.push_back(Waiter { node, ticket, waited: false }),
        }
        self.settle(now, database)
    }

    /// A node gives up what this ticket gave it: the lock, or its place in the queue.
    pub fn release(
        &mut self,
        now: Duration,
        database: &DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) -> Vec<Action> {
        if let Some(lock) = self.locks.get_mut(database) {
            lock.end(node, |held| held == ticket);
        }
        self.settle(now, database)
    }

    /// A node died or cannot be reached: it loses its locks and its places in the queues, and is
    /// not waited for. If it lives, it asks anew.
    pub fn node_lost(&mut self, now: Duration, node: NodeId) -> Vec<Action> {
        self.unheard.remove(&node);
        self.returning.remove(&node);
        for lock in self.locks.values_mut() {
            lock.end(node, |_| true);
        }
        self.settle_all(now)
    }

    /// A node's process has ended, and another may follow soon, by [`Self::node_returned`]. Until then its locks stay;
    /// what it had asked for, it asks anew.
    pub fn node_left(&mut self, now: Duration, node: NodeId, wait: Duration) -> Vec<Action> {
        let until = now.saturating_add(wait);
        if self.unheard.remove(&node) {
            self.returning.insert(node, until);
        }
        for lock in self.locks.values_mut() {
            lock.queue.retain(|waiter| waiter.node != node);
            if let Some(hold) = lock.holder.as_mut().filter(|hold| hold.node == node) {
                hold.free_at.get_or_insert(until);
            }
        }
        self.settle_all(now)
    }

    /// Some node waited for this lock when the leader of before died. If nobody who lives holds it, an application of
    /// that leader's node may: the lock stays with it as with any node whose process has ended.
    pub fn was_waited_for(&mut self, now: Duration, database: &DatabaseName, leader: NodeId) {
        let until = self.returning.get(&leader).copied().filter(|until| *until > now);
        if let Some(until) = until {
            let lock = self.locks.entry(database.clone()).or_default();
            lock.holder.get_or_insert(Hold {
                free_at: Some(until),
                ..Hold::new(leader, Ticket::UNKNOWN, now)
            });
        }
    }

    /// Whether this node's next process is to be asked what it holds.
    #[must_use]
    pub fn awaits(&self, node: NodeId) -> bool {
        let mut holders = self.locks.values().filter_map(|lock| lock.holder);
        self.returning.contains_key(&node)
            || holders.any(|hold| hold.node == node && hold.free_at.is_some())
    }

    /// The next process of a node says what the last one's applications go on with. Its other locks are free.
    pub fn node_returned(
        &mut self,
        now: Duration,
        node: NodeId,
        claims: &[(DatabaseName, Ticket)],
    ) -> Reclaimed {
        if self.returning.remove(&node).is_some() {
            for (database, ticket) in claims {
                let lock = self.locks.entry(database.clone()).or_default();
                if is_free_or_unknown(lock.holder) {
                    lock.holder = Some(Hold::new(node, *ticket, now));
                }
            }
        }
        for (database, lock) in &mut self.locks {
            let is_claimed =
                |ticket| claims.iter().any(|claim| *claim == (database.clone(), ticket));
            lock.holder.take_if(|hold| {
                hold.node == node && hold.free_at.is_some() && !is_claimed(hold.ticket)
            });
            if let Some(hold) = lock.holder.as_mut().filter(|hold| hold.node == node) {
                // Nobody may have heard of a recall.
                (hold.free_at, hold.recalled) = (None, false);
            }
        }
        let is_held = |(database, ticket): &&(DatabaseName, Ticket)| {
            let holder = self.locks.get(database).and_then(|lock| lock.holder);
            holder.is_some_and(|hold| hold.node == node && hold.ticket == *ticket)
        };
        let lost = claims.iter().filter(|claim| !is_held(claim)).map(|(name, _)| name.clone());
        Reclaimed { lost: lost.collect(), actions: self.settle_all(now) }
    }

    /// A node did not say what it holds, and is not waited for any longer. What it asked for, and
    /// was given, from this leader stays: it was heard of then.
    pub fn not_heard(&mut self, now: Duration, node: NodeId) -> Vec<Action> {
        self.unheard.remove(&node);
        self.settle_all(now)
    }

    /// A transaction of this database goes into the log. Until it is decided the lock passes to
    /// nobody (Rule 14), even if its holder is lost.
    pub fn proposal_started(&mut self, database: &DatabaseName) {
        let lock = self.locks.entry(database.clone()).or_default();
        lock.proposals = lock.proposals.saturating_add(1);
    }

    /// This leader applied that entry. Once for each start.
    pub fn proposal_finished(&mut self, now: Duration, database: &DatabaseName) -> Vec<Action> {
        if let Some(lock) = self.locks.get_mut(database) {
            lock.proposals = lock.proposals.saturating_sub(1);
            // Its holder wrote: that is what the lock was reserved for (Rule 15).
            if let Some(hold) = &mut lock.holder {
                hold.reserved_until = hold.reserved_until.min(now);
            }
        }
        self.settle(now, database)
    }

    /// Time passed: to be called at [`Self::next_tick`] or soon after.
    pub fn tick(&mut self, now: Duration) -> Vec<Action> {
        if now >= self.hear_until {
            self.unheard.clear();
        }
        self.settle_all(now)
    }

    /// When [`Self::tick`] has something to do, if nothing is called before.
    #[must_use]
    pub fn next_tick(&self) -> Option<Duration> {
        if !self.unheard.is_empty() {
            return Some(self.hear_until);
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
            holder: lock.holder.map(|hold| hold.node),
            recalled: lock.holder.is_some_and(|hold| hold.recalled),
            waiting: lock.queue.iter().map(|waiter| waiter.node).collect(),
            proposals: lock.proposals,
        };
        WriteLocksStatus {
            term: self.term,
            first_entry_applied: self.first_entry_applied,
            unheard: self.unheard.iter().copied().collect(),
            databases: self.locks.iter().map(lock_status).collect(),
        }
    }

    fn settle(&mut self, now: Duration, database: &DatabaseName) -> Vec<Action> {
        let mut actions = Vec::new();
        let open = self.is_open();
        if let Some(lock) = self.locks.get_mut(database)
            && !lock.settle(now, open, database, &mut actions)
        {
            self.locks.remove(database);
        }
        actions
    }

    fn settle_all(&mut self, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();
        let open = self.is_open();
        self.locks.retain(|database, lock| lock.settle(now, open, database, &mut actions));
        actions
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
