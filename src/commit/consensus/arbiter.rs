//! The Raft leader's side of the cluster-wide write locks: decides which node may write which database next.
//!
//! Before SQLite gets its write lock on any node, that node asks the leader's [`Arbiter`] for the database's lock:
//!
//! 1. Node A calls [`Arbiter::request`] with a *ticket*, which identifies the request, so that a repeated call keeps its
//!    place in the queue. The answer *grants* the lock, and has the index of the last log entry that changed the
//!    database. A applies the log up to that entry, and then lets its program write.
//! 2. A sends each transaction through [`Arbiter::propose`]. The proposal is *in flight* until the leader has applied
//!    it ([`Arbiter::proposal_finished`]).
//! 3. A keeps the lock after its program has unlocked. When node B requests the lock, the arbiter *recalls* it from A.
//! 4. A calls [`Arbiter::release`]. B gets the lock once no proposal for the database is in flight, because B would
//!    otherwise begin on a stale state.
//!
//! The decisions are made by the *table* ([`WriteLocks`]), a pure state machine that returns the grants and recalls to
//! send. The arbiter connects the table to a clock and the network, and creates a new one for each term. The table is
//! only in the leader's memory, and safety does not depend on it: each transaction names the state of the database on
//! which it is based, and the log refuses a stale one. The lock only spares writers that refusal.
//!
//! A holder can disappear in two ways. If its daemon has ended ([`Arbiter::handle_daemon_exit`]), its locks are kept
//! for a short time, because the next daemon can continue the open transactions ([`Arbiter::node_returned`]). If the node
//! has been silent for too long ([`Arbiter::handle_unreachable_node`]), its locks are freed at once.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::contact::SILENCE_MAX;
use super::group::{GroupError, SharedGroup};
use super::rpc::{HeldCall, LockAnswer, LockTicket, RecallCall};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME, RECLAIM_TIME};
use litefs_py_base::{Clock, DatabaseName, NodeId, TransactionId};
use litefs_py_logic::cluster::{
    Action, CRASH_RETURN_TIME, Command, LockReportAnswer, RETURN_TIME, Ticket, WriteLocks,
    WriteLocksStatus,
};
use litefs_py_mesh::Call;

/// The delay before a failed recall is retried, and before a request that cannot be served now is answered.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// A recall that has arrived is repeated this often, until the lock is released.
const RECALL_INTERVAL: Duration = Duration::from_secs(1);

/// How often the leader looks for orphaned proposals, in order to abandon them.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);

/// While a quorum answers, a proposer repeats its proposal every second. After this much silence the proposal is
/// *orphaned*: its process has died, even if it restarted before the leader noticed.
const ORPHANED_AFTER: Duration = Duration::from_secs(5);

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

/// The method of the table that handles a node's report of its locks. There is one for the start of a term, and one for
/// the time after the node's daemon has restarted.
type ReportHandler =
    fn(&mut WriteLocks, Duration, NodeId, &[(DatabaseName, Ticket)]) -> LockReportAnswer;

/// Identifies a node's request in the queue of a database's write lock.
#[derive(PartialEq, Eq, Hash)]
struct QueuedRequest {
    database: DatabaseName,
    node: NodeId,
    ticket: Ticket,
}

/// A proposal that arrived before this leader had applied the first entry of `term`.
struct EarlyProposal {
    term: u64,
    database: DatabaseName,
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

/// A transaction that is in the log, or on its way there, and not applied yet.
struct InFlight {
    database: DatabaseName,
    /// When it was last proposed. It is `None` if its node is gone, which makes it orphaned at once.
    last_proposed: Option<Duration>,
}

/// Grants the cluster's write lock of each database while this node leads, and recalls it when another node waits.
///
/// # Life cycle
/// Each node has one for as long as it runs, and [`Self::run`] follows the leadership. When this node has applied the
/// first entry of its own term, the arbiter makes an empty table, and asks all nodes which locks they hold. It grants
/// locks once they have answered, or their time is up, because two nodes could otherwise hold one lock. When the term
/// ends, the table is dropped, and the requests that wait get [`LockAnswer::NotLeader`]. Only the fields `early`,
/// `exited_at` and `return_times` outlive a term.
///
/// # Invariants
/// - In the table, a database's lock has at most one holder. A request of another term changes nothing.
/// - A lock gets no new holder while a proposal for its database is in flight, or the holder would begin on a stale
///   base.
/// - A proposal does not stay in flight for ever. If its node stops repeating it, the arbiter proposes an *abandon*
///   entry, after which the log refuses the transaction unless it has it already.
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
    /// The proposals that arrived before `leading` was set. Lock `leading` first if both are needed.
    early: Mutex<HashMap<TransactionId, EarlyProposal>>,
    /// When each node's process ended, for the nodes that have not come back.
    exited_at: Mutex<HashMap<NodeId, Duration>>,
    /// How long each node's locks are kept for its next daemon, if the node has reported that. A restarted daemon can
    /// continue the open transactions of its applications.
    return_times: Mutex<HashMap<NodeId, Duration>>,
    /// Notified when the table's next deadline changes.
    deadline_changed: Notify,
    /// Notified when a node is gone, so that its proposals are abandoned at once.
    orphaned: Notify,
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
            early: Mutex::default(),
            exited_at: Mutex::default(),
            return_times: Mutex::default(),
            deadline_changed: Notify::new(),
            orphaned: Notify::new(),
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

    /// Begins a term that this node leads. All nodes may report the locks that they hold before any is granted.
    fn begin_term(self: &Arc<Self>, term: u64) {
        let others = self.group.others();
        let mut members: BTreeSet<NodeId> = others.iter().copied().collect();
        members.insert(self.group.own_id());
        let now = self.clock.now();
        let mut table = WriteLocks::new(term, members, now + RECLAIM_TIME);
        // The table has to know which nodes are restarting, to give their next daemons time to report.
        for (node, exited_at) in &*self.exited_at.lock() {
            table.handle_daemon_exit(*exited_at, *node, self.return_time(*node));
        }
        let own_locks = self.local_holder.upgrade().map_or_default(|holder| holder.held(term));
        let actions = {
            let mut leading = self.leading.lock();
            // Proposals that reached this leader earlier are in flight too.
            let early = std::mem::take(&mut *self.early.lock());
            let early = early.into_iter().filter(|(_, proposal)| proposal.term == term);
            let in_flight = |database| InFlight { database, last_proposed: Some(now) };
            let proposals: HashMap<_, _> =
                early.map(|(id, proposal)| (id, in_flight(proposal.database))).collect();
            for proposal in proposals.values() {
                table.proposal_started(&proposal.database);
            }
            let mut actions = table.note_first_entry_applied(now);
            // This node reports its own locks directly. The other nodes are asked below.
            actions.extend(table.handle_report(now, self.group.own_id(), &own_locks).actions);
            *leading = Some(LeaderTerm { term, table, waiting_calls: HashMap::new(), proposals });
            actions
        };
        self.perform(term, actions);
        let arbiter = Arc::clone(self);
        self.runtime.spawn(async move { arbiter.abandon_orphaned(term).await });
        for node in others {
            let arbiter = Arc::clone(self);
            self.runtime.spawn(async move { arbiter.collect_held_locks(term, node).await });
        }
    }

    /// Asks a node which locks it holds from earlier leaders, and tells the table.
    async fn collect_held_locks(&self, term: u64, node: NodeId) {
        let answer = HeldCall::call(&*self.group, node, &term, RECLAIM_TIME * 2).await;
        match answer {
            Ok(databases) => {
                self.reclaim_locks(term, node, databases, WriteLocks::handle_report).await;
            }
            // The node is dead or partitioned, so the locks that it had from earlier leaders are free. If it is alive
            // after all, the log still refuses a commit that it makes on a stale state. The node keeps the locks that it
            // got in this term, because a starting node can make calls before it can answer them.
            Err(error) => {
                tracing::debug!(node = node.0, %error, "a node did not report the locks that it holds");
                self.with_table(term, |table, now| table.stop_awaiting_report(now, node));
            }
        }
    }

    /// Gives the table the locks that a node reports to hold, and recalls those that the table does not let it keep.
    async fn reclaim_locks(
        &self,
        term: u64,
        node: NodeId,
        reported: Vec<(DatabaseName, Ticket)>,
        handle_report: ReportHandler,
    ) {
        let mut lost = Vec::new();
        self.with_table(term, |table, now| {
            let reclaimed = handle_report(table, now, node, &reported);
            lost = reclaimed.lost;
            reclaimed.actions
        });
        // Tell the node which locks it has lost. If the recall does not arrive and another node writes, the log refuses
        // this node's next commit, which is based on a stale state.
        for (database, ticket) in reported.into_iter().filter(|(name, _)| lost.contains(name)) {
            tracing::info!(node = node.0, %database, "a lock was not reclaimed");
            let request = LockTicket { term, database, ticket };
            if let Err(error) = RecallCall::call(&*self.group, node, &request, CALL_TIMEOUT).await {
                tracing::debug!(node = node.0, %error, "cannot tell a node that it has lost a lock");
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
        self.group.expedite(node);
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
        if !self.group.reaches(node) || !self.group.in_touch() {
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
        self.revoke_if_holder_may_not_write(term, &database, node);
        match timeout(LOCK_CALL_TIME, receiver).await {
            Ok(Ok(index)) => LockAnswer::Granted { index },
            Ok(Err(_term_ended)) => LockAnswer::NotLeader,
            Err(_waiting) => {
                self.forget_waiting_call(term, &QueuedRequest { database, node, ticket });
                LockAnswer::Waiting
            }
        }
    }

    /// Takes the lock away from its holder if the database's application has moved away from the holder's node. Unlike a
    /// recall, this does not wait for a transaction there to end, because the application could not write on its new
    /// machine meanwhile. `requester` is the node that has just asked for the lock.
    fn revoke_if_holder_may_not_write(
        &self,
        term: u64,
        database: &DatabaseName,
        requester: NodeId,
    ) {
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
        let Some(arbiter) = self.weak_self.upgrade() else { return };
        let database = database.clone();
        if node == self.group.own_id() {
            return self.recall(term, database, node, ticket);
        }
        // The node still believes that it has the lock. If it cannot be reached, it drops its locks by itself.
        self.runtime.spawn(async move {
            let request = LockTicket { term, database, ticket };
            while arbiter.group.reaches(node)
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

    /// Whether the table has begun to grant locks. It is always true on a node that does not lead.
    pub fn is_open(&self) -> bool {
        self.leading.lock().as_ref().is_none_or(|leading| leading.table.is_open())
    }

    /// The node that has a database's write lock. Only the leader knows it.
    pub fn holder(&self, database: &DatabaseName) -> Option<NodeId> {
        self.leading.lock().as_ref().and_then(|leading| leading.table.holder(database))
    }

    /// The locks as the leader knows them, or `None` if this node does not lead.
    pub fn status(&self) -> Option<WriteLocksStatus> {
        self.leading.lock().as_ref().map(|leading| leading.table.status())
    }

    /// Keeps a lock for the node of the previous `leader` while its daemon restarts. A node calls this if it was waiting
    /// for the lock when that daemon ended: a program on the previous leader's node may then hold the lock, and cannot
    /// report it yet. Returns false if this node does not lead `term`, or not yet.
    pub fn keep_for_previous_leader(
        &self,
        term: u64,
        database: &DatabaseName,
        leader: NodeId,
    ) -> bool {
        self.with_table(term, |table, now| {
            table.keep_for_previous_leader(now, database, leader);
            Vec::new()
        })
    }

    /// Releases a node's lock, or cancels its request.
    pub fn release(&self, term: u64, database: &DatabaseName, node: NodeId, ticket: Ticket) {
        self.with_table(term, |table, now| table.release(now, database, node, ticket));
    }

    /// Frees the locks of a node that has been silent for too long, or is no longer a member.
    pub fn handle_unreachable_node(&self, node: NodeId) {
        self.exited_at.lock().remove(&node);
        self.handle_departure(node, WriteLocks::handle_unreachable_node);
    }

    /// Records that a node's daemon has ended. The node keeps its locks for its [`Self::return_time`], because the next
    /// daemon may start soon.
    pub fn handle_daemon_exit(&self, node: NodeId) {
        self.exited_at.lock().entry(node).or_insert_with(|| self.clock.now());
        let wait = self.return_time(node);
        self.handle_departure(node, |table, now, node| table.handle_daemon_exit(now, node, wait));
    }

    /// Sets how long a node's locks are kept for its next daemon. Zero means that no daemon can resume its
    /// applications.
    pub fn set_return_time(&self, node: NodeId, time: Duration) {
        self.return_times.lock().insert(node, time);
    }

    /// How long the locks of this node are kept after its daemon has ended.
    fn return_time(&self, node: NodeId) -> Duration {
        self.return_times.lock().get(&node).copied().unwrap_or(CRASH_RETURN_TIME)
    }

    /// Records that a node is reachable again. If its previous daemon left locks behind, the next one is asked which of
    /// them its applications still use.
    pub fn node_returned(self: &Arc<Self>, node: NodeId) {
        self.exited_at.lock().remove(&node);
        let leading = self.leading.lock();
        let Some(leading) = leading.as_ref().filter(|leading| leading.table.awaits_return_of(node))
        else {
            return;
        };
        let arbiter = Arc::clone(self);
        let term = leading.term;
        self.runtime.spawn(async move {
            match HeldCall::call(&*arbiter.group, node, &term, RETURN_TIME).await {
                Ok(databases) => {
                    arbiter
                        .reclaim_locks(
                            term,
                            node,
                            databases,
                            WriteLocks::handle_report_after_restart,
                        )
                        .await;
                }
                Err(error) => tracing::debug!(
                    node = node.0,
                    %error,
                    "a node did not report the locks that it holds"
                ),
            }
        });
    }

    /// Tells the table by `step` that a node is gone, and marks the node's proposals as orphaned.
    fn handle_departure(
        &self,
        node: NodeId,
        step: impl FnOnce(&mut WriteLocks, Duration, NodeId) -> Vec<Action>,
    ) {
        let term = self.leading.lock().as_ref().map(|leading| leading.term);
        if let Some(term) = term {
            self.with_table(term, |table, now| step(table, now, node));
            if let Some(leading) = self.leading.lock().as_mut() {
                for (_, proposal) in leading.proposals.iter_mut().filter(|(id, _)| id.node == node)
                {
                    proposal.last_proposed = None;
                }
            }
            self.orphaned.notify_one();
        }
    }

    /// Abandons orphaned proposals for as long as this node leads `term`.
    ///
    /// No lock of a database is granted while one of its transactions is in flight, so a proposal must not stay
    /// undecided. Its proposer repeats it until the log has decided it. If the proposer dies, the leader proposes
    /// [`Command::Abandon`] in its place. If the transaction is in the log already, it comes before the abandon entry,
    /// and so still counts.
    async fn abandon_orphaned(&self, term: u64) {
        loop {
            let _either = timeout(SETTLE_INTERVAL, self.orphaned.notified()).await;
            let Some(ids) = self.orphaned_proposals(term) else { return };
            for id in ids {
                tracing::info!(%id, "abandoning an orphaned proposal");
                match self.group.propose_here(term, Command::Abandon { id }).await {
                    Ok(()) => self.restart_orphan_timeout(id),
                    Err(error) => tracing::debug!(%id, %error, "cannot abandon the proposal yet"),
                }
            }
        }
    }

    /// Restarts the timeout of a proposal, after its abandon entry was proposed.
    fn restart_orphan_timeout(&self, id: TransactionId) {
        let now = self.clock.now();
        let mut leading = self.leading.lock();
        let proposal = leading.as_mut().and_then(|leading| leading.proposals.get_mut(&id));
        if let Some(proposal) = proposal {
            proposal.last_proposed = Some(now);
        }
    }

    /// Lists the proposals that are orphaned now. Returns `None` if this node no longer leads `term`.
    fn orphaned_proposals(&self, term: u64) -> Option<Vec<TransactionId>> {
        let now = self.clock.now();
        let has_quorum = self.group.silence() < SILENCE_MAX;
        let mut leading = self.leading.lock();
        let leading = leading.as_mut().filter(|leading| leading.term == term)?;
        if !has_quorum {
            // Without a quorum, live proposers stop repeating too, and no abandon entry could be committed. So nothing
            // counts as orphaned, and the timeouts start over.
            for proposal in leading.proposals.values_mut() {
                if let Some(last_proposed) = &mut proposal.last_proposed {
                    *last_proposed = now;
                }
            }
            return Some(Vec::new());
        }
        let is_orphaned = |proposal: &InFlight| {
            proposal.last_proposed.is_none_or(|last| now.saturating_sub(last) >= ORPHANED_AFTER)
        };
        let orphaned = leading.proposals.iter().filter(|(_, proposal)| is_orphaned(proposal));
        let mut ids: Vec<_> = orphaned.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        Some(ids)
    }

    /// Proposes a command to this node's log, if it leads `term`. Returns when the command is queued.
    ///
    /// # Errors
    /// Raft did not accept the command.
    pub async fn propose(&self, term: u64, command: Command) -> Result<(), GroupError> {
        let id = command.id();
        if let Some(commit) = command.commit() {
            self.proposal_started(term, id, &commit.database);
        }
        let queued = self.group.propose_here(term, command).await;
        if queued.is_err() {
            self.proposal_finished(id);
        }
        queued
    }

    /// Counts a transaction as in flight. If it is counted already, only its orphan timeout starts over. If `term` has no
    /// table yet, the transaction is kept in `early`.
    fn proposal_started(&self, term: u64, id: TransactionId, database: &DatabaseName) {
        let last_proposed = Some(self.clock.now());
        let mut leading = self.leading.lock();
        let Some(leading) = leading.as_mut().filter(|leading| leading.term == term) else {
            self.early.lock().insert(id, EarlyProposal { term, database: database.clone() });
            return;
        };
        let proposal = InFlight { database: database.clone(), last_proposed };
        if leading.proposals.insert(id, proposal).is_none() {
            leading.table.proposal_started(database);
        }
    }

    /// Stops counting a transaction as in flight, because it was applied or never will be.
    pub fn proposal_finished(&self, id: TransactionId) {
        let now = self.clock.now();
        let mut term_and_actions = None;
        {
            let mut leading = self.leading.lock();
            self.early.lock().remove(&id);
            if let Some(leading) = leading.as_mut()
                && let Some(InFlight { database, .. }) = leading.proposals.remove(&id)
            {
                let step = |table: &mut WriteLocks| table.proposal_finished(now, &database);
                term_and_actions = Some((leading.term, self.step_locked(&mut leading.table, step)));
            }
        }
        if let Some((term, actions)) = term_and_actions {
            self.perform(term, actions);
        }
    }
}

#[cfg(test)]
mod tests;
