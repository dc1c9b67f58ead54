//! The Raft leader's side of the cluster-wide write locks: decides which node may write which database next.
//!
//! Before SQLite gets its write lock on any node, that node asks the leader's [`Arbiter`] for the database's lock:
//!
//! 1. Node A calls [`Arbiter::request`] with a *ticket*, which identifies the request, so that a repeated call keeps its
//!    place in the queue. The answer *grants* the lock, and has the index of the last log entry that changed the
//!    database. A applies the log up to that entry, and then lets its program write.
//! 2. A sends its transactions through [`Arbiter::propose`]. Each is *in flight* until the leader has applied it.
//! 3. A keeps the lock after its program has unlocked. When node B requests the lock, the arbiter *recalls* it from A.
//! 4. A calls [`Arbiter::release`]. B gets the lock once no proposal for the database is in flight, because B would
//!    otherwise begin on a stale state.
//!
//! The decisions are made by the *table* ([`WriteLocks`]), a pure state machine that returns the grants and recalls to
//! send. The arbiter connects the table to a clock and the network, and creates a new one for each term. The table is
//! only in the leader's memory, and safety does not depend on it: each transaction names the state of the database on
//! which it is based, and the log refuses a stale one. The lock only spares writers that refusal.
//!
//! This file has steps 1, 3 and 4. [`proposals`] has step 2, and [`recovery`] finds out who holds a lock after an
//! election or a node's failure.

mod proposals;
mod recovery;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use self::proposals::{EarlyProposal, InFlight};
use super::group::SharedGroup;
use super::rpc::{LockAnswer, LockTicket, RecallCall};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME};
use litefs_py_base::{Clock, DatabaseName, NodeId, TransactionId};
use litefs_py_logic::cluster::{Action, Ticket, WriteLocks, WriteLocksStatus};
use litefs_py_mesh::Call;

/// The delay before a failed recall is retried, and before a request that cannot be served now is answered.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// A recall that has arrived is repeated this often, until the lock is released.
const RECALL_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's own node as a holder of locks. Other nodes get the same calls over the network.
pub trait LocalHolder: Send + Sync {
    /// Asks this node to release a lock that it holds in `term`, because somebody waits for it.
    fn recall(&self, term: u64, database: &DatabaseName, ticket: Ticket);

    /// Returns the locks that this node holds. The node also notes that they belong to the leader of `term` from now on.
    fn held(&self, term: u64) -> Vec<(DatabaseName, Ticket)>;

    /// Whether `node` may change the database. This is unrelated to the write lock: a database in the directory of an
    /// application that runs on one machine at a time may be changed only by the node on which the application runs.
    fn may_write(&self, _node: NodeId, _database: &DatabaseName) -> bool {
        true
    }
}

/// Looks up the index of the last log entry that changed a database, as this node has applied it.
pub type LastIndex = Arc<dyn Fn(&DatabaseName) -> u64 + Send + Sync>;

/// Identifies a node's request in the queue of a database's write lock.
#[derive(PartialEq, Eq, Hash)]
struct QueuedRequest {
    database: DatabaseName,
    node: NodeId,
    ticket: Ticket,
}

/// The arbiter's state during one term in which this node leads.
struct LeaderTerm {
    term: u64,
    table: WriteLocks,
    /// The calls that wait for a lock. Each is sent the index of the database's last entry when it is granted.
    waiting_calls: HashMap<QueuedRequest, oneshot::Sender<u64>>,
    /// The proposals that are in flight.
    proposals: HashMap<TransactionId, InFlight>,
}

/// Grants the cluster's write lock of each database while this node leads, and recalls it when another node waits.
///
/// # Life cycle
/// Each node has one for as long as it runs, and [`Self::run`] follows the leadership. When this node has applied the
/// first entry of its own term, the arbiter makes an empty table, and asks all nodes which locks they hold. It grants
/// locks once they have answered, or their time is up, because two nodes could otherwise hold one lock. When the term
/// ends, the table is dropped, and the requests that wait get [`LockAnswer::NotLeader`].
///
/// # Invariants
/// - In the table, a database's lock has at most one holder. A request of another term changes nothing.
/// - A lock gets no new holder while a proposal for its database is in flight, or the holder would begin on a stale
///   base.
/// - The table's actions are performed after the mutex `leading` is released.
pub struct Arbiter {
    /// The Raft cluster, through which the arbiter proposes and calls other nodes.
    group: SharedGroup,
    runtime: Handle,
    clock: Arc<dyn Clock>,
    last_index: LastIndex,
    local_holder: Weak<dyn LocalHolder>,
    /// The state of the term that this node leads. It is `None` on a follower.
    leading: Mutex<Option<LeaderTerm>>,
    /// Notified when the table's next deadline changes.
    deadline_changed: Notify,

    // These two belong to `proposals`.
    /// The proposals that arrived before `leading` was set. Lock `leading` first if both are needed.
    early_proposals: Mutex<HashMap<TransactionId, EarlyProposal>>,
    /// Notified when a node is gone, so that its proposals are abandoned at once.
    node_departed: Notify,

    // These two belong to `recovery`.
    /// When each node's process ended, for the nodes that have not come back.
    exited_at: Mutex<HashMap<NodeId, Duration>>,
    /// How long each node's locks are kept for its next daemon, if the node has reported that. A restarted daemon can
    /// continue the open transactions of its applications.
    restart_graces: Mutex<HashMap<NodeId, Duration>>,

    weak_self: Weak<Arbiter>,
}

impl Arbiter {
    pub fn new(
        group: SharedGroup,
        runtime: Handle,
        clock: Arc<dyn Clock>,
        last_index: LastIndex,
        local_holder: Weak<dyn LocalHolder>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            group,
            runtime,
            clock,
            last_index,
            local_holder,
            leading: Mutex::new(None),
            early_proposals: Mutex::default(),
            exited_at: Mutex::default(),
            restart_graces: Mutex::default(),
            deadline_changed: Notify::new(),
            node_departed: Notify::new(),
            weak_self: Weak::clone(this),
        })
    }

    /// Keeps a lock table for each term that this node leads. Runs for as long as the group exists.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.group.leadership();
        loop {
            let latest = *leadership.borrow_and_update();
            // `ready` means that this node leads, and has applied the first entry of its term.
            let term = latest.ready.then_some(latest.term);
            let term_of_table = self.leading.lock().as_ref().map(|leading| leading.term);
            if term != term_of_table {
                *self.leading.lock() = None;
                if let Some(term) = term {
                    // This makes the table, and asks the nodes for their locks (`recovery`).
                    self.begin_term(term);
                }
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() {
                    *self.leading.lock() = None;
                    return;
                },
                () = self.until_deadline(), if term.is_some() => self.tick(),
            }
        }
    }

    /// Waits until the table's next deadline, which may change meanwhile. An idle leader has none.
    async fn until_deadline(&self) {
        loop {
            let next = self.leading.lock().as_ref().and_then(|leading| leading.table.next_tick());
            let changed = self.deadline_changed.notified();
            let Some(next) = next else {
                changed.await;
                continue;
            };
            if timeout(next.saturating_sub(self.clock.now()), changed).await.is_err() {
                return;
            }
        }
    }

    /// Tells the table that its deadline has come.
    fn tick(&self) {
        let term = self.leading.lock().as_ref().map(|leading| leading.term);
        if let Some(term) = term {
            self.with_table(term, WriteLocks::tick);
        }
    }

    /// Calls `step` with the table and the current time, and then performs the actions that it returns. Returns false,
    /// and does nothing, unless this node leads `term`.
    fn with_table(
        &self,
        term: u64,
        step: impl FnOnce(&mut WriteLocks, Duration) -> Vec<Action>,
    ) -> bool {
        let now = self.clock.now();
        let actions = match self.leading.lock().as_mut() {
            Some(leading) if leading.term == term => {
                self.step_locked(&mut leading.table, |table| step(table, now))
            }
            _ => return false,
        };
        self.perform(term, actions);
        true
    }

    /// The part of [`Self::with_table`] that runs under the mutex: calls `step`, and wakes [`Self::until_deadline`] if
    /// the table's deadline has changed. Every step that may set a deadline has to go through here.
    fn step_locked(
        &self,
        table: &mut WriteLocks,
        step: impl FnOnce(&mut WriteLocks) -> Vec<Action>,
    ) -> Vec<Action> {
        let deadline = table.next_tick();
        let actions = step(table);
        if table.next_tick() != deadline {
            self.deadline_changed.notify_one();
        }
        actions
    }

    /// Sends the grants and recalls on which the table has decided.
    fn perform(&self, term: u64, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Grant { database, node, ticket } => {
                    self.grant(term, &database, node, ticket);
                }
                Action::Recall { database, node, ticket } => {
                    self.recall(term, database, node, ticket);
                }
            }
        }
    }

    /// Answers the call that waits for the lock which the table has granted.
    fn grant(&self, term: u64, database: &DatabaseName, node: NodeId, ticket: Ticket) {
        let index = (self.last_index)(database);
        // The node has to apply the entry `index` before it writes, so messages to it must not wait for a batch.
        self.group.skip_batching_for(node);
        let request = QueuedRequest { database: database.clone(), node, ticket };
        let waiting_call = match self.leading.lock().as_mut() {
            Some(leading) if leading.term == term => leading.waiting_calls.remove(&request),
            _ => None,
        };
        // The node's call may just have ended. Then it asks again with the same ticket and learns that it is the
        // holder, or the leader notices that it is silent.
        if let Some(waiting_call) = waiting_call {
            let _gone = waiting_call.send(index);
        }
    }

    /// Asks the holder in the background to release its lock. Another node is asked again until it has done so.
    fn recall(&self, term: u64, database: DatabaseName, node: NodeId, ticket: Ticket) {
        if node == self.group.own_id() {
            let holder = Weak::clone(&self.local_holder);
            self.runtime.spawn_blocking(move || {
                if let Some(holder) = holder.upgrade() {
                    holder.recall(term, &database, ticket);
                }
            });
            return;
        }
        let Some(arbiter) = self.weak_self.upgrade() else { return };
        self.runtime.spawn(async move {
            let request = LockTicket { term, database: database.clone(), ticket };
            // The recall is repeated, because the table emits it only once and the node sends only one release for it.
            // That release can be lost, and a daemon that has just started does not know the leader yet.
            while arbiter.holds(term, &database, node, ticket) {
                match RecallCall::call(&*arbiter.group, node, &request, CALL_TIMEOUT).await {
                    Ok(()) => tokio::time::sleep(RECALL_INTERVAL).await,
                    Err(error) => {
                        tracing::debug!(node = node.0, %error, "the recall of a lock failed; retrying");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        });
    }

    /// Whether this node leads `term`, and `node` still holds the lock with this ticket.
    fn holds(&self, term: u64, database: &DatabaseName, node: NodeId, ticket: Ticket) -> bool {
        self.leading.lock().as_ref().is_some_and(|leading| {
            leading.term == term
                && leading.table.holder_with_ticket(database) == Some((node, ticket))
        })
    }

    /// Handles a node's request for a write lock. It answers when the lock is granted, or with `Waiting` after
    /// [`LOCK_CALL_TIME`]. The node keeps its place in the queue.
    pub async fn request(
        &self,
        term: u64,
        database: DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) -> LockAnswer {
        // No lock goes to a node that the leader cannot call, because it could not be recalled from there. Nor is one
        // granted while the leader has no contact with a quorum, because the node could not commit anyway.
        if !self.group.can_reach(node) || !self.group.has_quorum_contact() {
            tokio::time::sleep(RETRY_DELAY).await;
            return LockAnswer::Waiting;
        }
        // The call is registered before the table sees the request, because the table may grant the lock at once.
        let (sender, receiver) = oneshot::channel();
        {
            let mut leading = self.leading.lock();
            let Some(leading) = leading.as_mut().filter(|leading| leading.term == term) else {
                return LockAnswer::NotLeader;
            };
            leading
                .waiting_calls
                .insert(QueuedRequest { database: database.clone(), node, ticket }, sender);
        }
        if !self.with_table(term, |table, now| table.request(now, &database, node, ticket)) {
            return LockAnswer::NotLeader;
        }
        self.free_if_holder_may_not_write(term, &database, node);
        match timeout(LOCK_CALL_TIME, receiver).await {
            Ok(Ok(index)) => LockAnswer::Granted { index },
            Ok(Err(_term_ended)) => LockAnswer::NotLeader,
            Err(_waiting) => {
                self.forget_waiting_call(term, &QueuedRequest { database, node, ticket });
                LockAnswer::Waiting
            }
        }
    }

    /// Frees the lock by force if the database belongs to an application that the cluster has moved away from the
    /// holder's node. A recall would wait for a transaction there to end, and the application could not write on its new
    /// machine meanwhile. `requester` is the node that has just asked for the lock.
    fn free_if_holder_may_not_write(&self, term: u64, database: &DatabaseName, requester: NodeId) {
        let held = self
            .leading
            .lock()
            .as_ref()
            .and_then(|leading| leading.table.holder_with_ticket(database));
        let Some((node, ticket)) = held else { return };
        let Some(local_holder) = self.local_holder.upgrade() else { return };
        if node == requester || local_holder.may_write(node, database) {
            return;
        }
        self.release(term, database, node, ticket);
        self.notify_former_holder(term, database, node, ticket);
    }

    /// Tells a node that its lock was freed by force, until that has arrived once.
    fn notify_former_holder(
        &self,
        term: u64,
        database: &DatabaseName,
        node: NodeId,
        ticket: Ticket,
    ) {
        let Some(arbiter) = self.weak_self.upgrade() else { return };
        let database = database.clone();
        if node == self.group.own_id() {
            return self.recall(term, database, node, ticket);
        }
        // The node still believes that it has the lock. If it cannot be reached, it drops its locks by itself.
        // `recall` would send nothing, because the table no longer has the node as the holder.
        self.runtime.spawn(async move {
            let request = LockTicket { term, database, ticket };
            while arbiter.group.can_reach(node)
                && RecallCall::call(&*arbiter.group, node, &request, CALL_TIMEOUT).await.is_err()
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Forgets a call that has timed out. Its request stays in the table's queue.
    fn forget_waiting_call(&self, term: u64, request: &QueuedRequest) {
        if let Some(leading) = self.leading.lock().as_mut().filter(|leading| leading.term == term) {
            leading.waiting_calls.remove(request);
        }
    }

    /// Whether this node is past asking who holds which lock. Only a new leader does that, so this is true on a follower.
    pub fn is_done_collecting_locks(&self) -> bool {
        self.leading.lock().as_ref().is_none_or(|leading| leading.table.may_grant())
    }

    /// The node that has a database's write lock. Only the leader knows it.
    pub fn holder(&self, database: &DatabaseName) -> Option<NodeId> {
        self.leading.lock().as_ref().and_then(|leading| leading.table.holder(database))
    }

    /// The locks as the leader knows them, or `None` if this node does not lead.
    pub fn status(&self) -> Option<WriteLocksStatus> {
        self.leading.lock().as_ref().map(|leading| leading.table.status())
    }

    /// Releases a node's lock, or cancels its request.
    pub fn release(&self, term: u64, database: &DatabaseName, node: NodeId, ticket: Ticket) {
        self.with_table(term, |table, now| table.release(now, database, node, ticket));
    }
}

#[cfg(test)]
mod tests;
