//! A property test of [`WriteLocks`], the leader's table of which node may write to which database.
//!
//! A node *requests* a database's lock with a [`Ticket`] that numbers the request. The leader *grants* the lock, and
//! *recalls* it when another node waits. A node that had to wait gets a *reservation*, a short time without a recall.
//! A new leader first collects the nodes' *reports* of the locks that they hold from its predecessor.
//!
//! The test starts a new leader, and makes random [`Move`]s in a [`World`] of that leader, nodes that follow the
//! protocol, and a network that delays, reorders and duplicates the nodes' messages.
//!
//! Checked at every step:
//! - [`World::check_beliefs`]: at most one living node believes that it holds a lock, and the table agrees with it.
//! - [`World::check_grant`]: nothing is granted until all nodes have reported, or while a proposal is in flight.
//! - [`check_queue_order`]: nodes are served in the order of the queue.
//! - [`World::check_recall`]: a lock is recalled only once, only while somebody waits, and only after its reservation.
//! - [`World::check_nobody_waits_needlessly`]: a free lock is granted, and a held one is recalled or has a timer.
//!
//! At the end, all messages arrive and recalled nodes release. Every node that asked must then have been served.
//!
//! A node that did not report in time may believe in its old lock until it is told otherwise. That is not a violation,
//! because the table cannot know it, and the Raft log refuses a transaction that was made on an outdated state.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const NODES: usize = 3;
const DATABASES: usize = 2;
/// The time by which the nodes have to report their locks to the new leader.
const DEADLINE: Duration = Duration::from_millis(400);

/// The number of a node, below [`NODES`].
type NodeIndex = usize;
/// The number of a database, below [`DATABASES`].
type DatabaseIndex = usize;

/// What one node believes about the lock of one database.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Belief {
    #[default]
    Idle,
    Asking(Ticket),
    Holding {
        ticket: Ticket,
        recalled: bool,
    },
}

/// A message to the leader.
#[derive(Debug, Clone)]
enum ToLeader {
    Request(NodeId, DatabaseIndex, Ticket),
    Release(NodeId, DatabaseIndex, Ticket),
    Report(NodeId, Vec<(DatabaseName, Ticket)>),
}

/// A message from the leader.
#[derive(Debug, Clone)]
enum ToNode {
    Action(Action),
    /// The node may not keep the lock of this database, which it has reported with this ticket.
    Lost(DatabaseIndex, Ticket),
}

#[derive(Debug, Default)]
struct Node {
    /// How often the node's daemon has restarted.
    boot: u64,
    /// The number of the node's last ticket.
    number: u64,
    beliefs: [Belief; DATABASES],
    inbox: VecDeque<ToNode>,
    /// Whether the leader has stopped waiting for this node's report: it has arrived, the deadline has passed, or the
    /// node has died or restarted.
    is_report_settled: bool,
}

/// One random event.
#[derive(Debug, Clone)]
enum Move {
    /// The node requests the lock.
    Ask(NodeIndex, DatabaseIndex),
    /// One message of the network reaches the leader. With `again`, a copy stays in the network.
    Deliver { which: prop::sample::Index, again: bool },
    /// This node handles its next message from the leader.
    Receive(NodeIndex),
    /// The node releases the lock, or withdraws its request.
    Finish(NodeIndex, DatabaseIndex),
    /// This node dies with its applications, and starts again without locks.
    Die(NodeIndex),
    /// The node's daemon restarts, which takes `ms`. If that is in time, the next daemon resumes the node's locks. A
    /// node that has not reported yet plays the previous leader, which has crashed.
    Restart { node: NodeIndex, ms: u64 },
    /// A transaction of this database is proposed to the Raft log.
    Propose(DatabaseIndex),
    /// The log decides a proposed transaction of this database.
    Decide(DatabaseIndex),
    /// This many milliseconds pass.
    Wait(u64),
    /// The leader applies the first log entry of its term, before which it grants nothing.
    FirstEntry,
}

fn a_move() -> impl Strategy<Value = Move> {
    let node = 0..NODES;
    let database = 0..DATABASES;
    prop_oneof![
        6 => (node.clone(), database.clone()).prop_map(|(n, d)| Move::Ask(n, d)),
        9 => (any::<prop::sample::Index>(), prop::bool::weighted(0.2))
            .prop_map(|(which, again)| Move::Deliver { which, again }),
        9 => node.clone().prop_map(Move::Receive),
        3 => (node.clone(), database.clone()).prop_map(|(n, d)| Move::Finish(n, d)),
        1 => node.clone().prop_map(Move::Die),
        1 => (node, 0..1400_u64).prop_map(|(node, ms)| Move::Restart { node, ms }),
        2 => database.clone().prop_map(Move::Propose),
        3 => database.prop_map(Move::Decide),
        3 => (0..200_u64).prop_map(Move::Wait),
        1 => Just(Move::FirstEntry),
    ]
}

fn name(database: DatabaseIndex) -> DatabaseName {
    DatabaseName::new(format!("{database}.db")).unwrap()
}

/// The inverse of [`name`].
fn index_of(name: &DatabaseName) -> DatabaseIndex {
    (0..DATABASES).find(|database| super::simulation::name(*database) == *name).unwrap()
}

fn id(node: NodeIndex) -> NodeId {
    NodeId(node as u64)
}

/// Identifies one grant of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct GrantId {
    database: DatabaseIndex,
    node: NodeId,
    ticket: Ticket,
}

/// The table under test, the simulated nodes, and an independent record of what has happened.
struct World {
    now: Duration,
    locks: WriteLocks,
    nodes: Vec<Node>,
    /// The messages that are on their way to the leader.
    network: Vec<ToLeader>,
    // The remaining fields are what the checks remember.
    /// Whether [`Move::FirstEntry`] has happened.
    is_first_entry_applied: bool,
    /// The number of undecided transactions of each database.
    proposals: [usize; DATABASES],
    /// For each grant that has a reservation, when that ends.
    reservations: BTreeMap<GrantId, Duration>,
    /// The grants that were recalled.
    recalls: BTreeSet<GrantId>,
    /// For each database whose lock is held, the grant that the table has last announced or confirmed.
    current_grants: BTreeMap<DatabaseIndex, GrantId>,
}

impl World {
    /// `earlier_holders` says for each database which node holds its lock by an earlier leader's grant.
    fn new(earlier_holders: [Option<NodeIndex>; DATABASES]) -> Self {
        let mut nodes: Vec<Node> = (0..NODES).map(|_| Node::default()).collect();
        for (database, node) in earlier_holders.into_iter().enumerate() {
            let Some(node) = node else { continue };
            nodes[node].number += 1;
            let ticket = Ticket { boot: Boot(0), number: nodes[node].number };
            nodes[node].beliefs[database] = Belief::Holding { ticket, recalled: false };
        }
        let report = |node| ToLeader::Report(id(node), locks_held_by(&nodes[node]));
        let mut network: Vec<ToLeader> = (0..NODES).map(report).collect();
        // Copies of the requests that gave them these locks are still under way.
        for (node, database) in (0..NODES).flat_map(|n| (0..DATABASES).map(move |d| (n, d))) {
            if let Belief::Holding { ticket, .. } = nodes[node].beliefs[database] {
                network.push(ToLeader::Request(id(node), database, ticket));
            }
        }
        let term = 3;
        let unreported = (0..NODES).map(id).collect();
        Self {
            now: Duration::ZERO,
            locks: WriteLocks::new(term, unreported, DEADLINE),
            nodes,
            network,
            is_first_entry_applied: false,
            proposals: [0; DATABASES],
            reservations: BTreeMap::new(),
            recalls: BTreeSet::new(),
            current_grants: BTreeMap::new(),
        }
    }

    fn step(&mut self, step: &Move) {
        match *step {
            Move::Ask(node, database) => {
                let actor = &mut self.nodes[node];
                if actor.beliefs[database] == Belief::Idle {
                    actor.number += 1;
                    let ticket = Ticket { boot: Boot(actor.boot), number: actor.number };
                    actor.beliefs[database] = Belief::Asking(ticket);
                    self.network.push(ToLeader::Request(id(node), database, ticket));
                }
            }
            Move::Deliver { which, again } => {
                if !self.network.is_empty() {
                    let position = which.index(self.network.len());
                    let message = if again {
                        self.network[position].clone()
                    } else {
                        self.network.swap_remove(position)
                    };
                    self.deliver(message);
                }
            }
            Move::Receive(node) => self.receive(node),
            Move::Finish(node, database) => {
                if let Belief::Holding { ticket, .. } | Belief::Asking(ticket) =
                    self.nodes[node].beliefs[database]
                {
                    self.nodes[node].beliefs[database] = Belief::Idle;
                    self.network.push(ToLeader::Release(id(node), database, ticket));
                }
            }
            Move::Die(node) => {
                let boot = self.nodes[node].boot + 1;
                self.nodes[node] = Node { boot, is_report_settled: true, ..Node::default() };
                self.call(|locks, now| locks.handle_unreachable_node(now, id(node)));
            }
            Move::Restart { node, ms } => self.restart(node, ms),
            Move::Propose(database) => {
                if self.locks.holder(&name(database)).is_some() {
                    self.proposals[database] += 1;
                    self.locks.proposal_started(&name(database));
                }
            }
            Move::Decide(database) => {
                if self.proposals[database] > 0 {
                    self.proposals[database] -= 1;
                    // A transaction was decided: no lock of this database is reserved any more.
                    self.reservations.retain(|grant, _| grant.database != database);
                    self.call(|locks, now| locks.proposal_finished(now, &name(database)));
                }
            }
            Move::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                // The nodes that have missed the deadline lose their locks.
                if self.now >= DEADLINE {
                    for node in self.nodes.iter_mut().filter(|node| !node.is_report_settled) {
                        node.beliefs = [Belief::Idle; DATABASES];
                        node.is_report_settled = true;
                    }
                }
                self.call(WriteLocks::tick);
            }
            Move::FirstEntry => {
                self.is_first_entry_applied = true;
                self.call(WriteLocks::note_first_entry_applied);
            }
        }
        self.check_beliefs();
    }

    /// Ends a node's daemon, lets `ms` milliseconds pass, and reports the node's locks from the next daemon.
    fn restart(&mut self, node: NodeIndex, ms: u64) {
        let actor = &mut self.nodes[node];
        let was_report_settled = std::mem::replace(&mut actor.is_report_settled, true);
        actor.boot += 1;
        actor.number = 0;
        actor.inbox.clear();
        for belief in &mut actor.beliefs {
            match belief {
                Belief::Asking(_) => *belief = Belief::Idle,
                Belief::Holding { recalled, .. } => *recalled = false,
                Belief::Idle => {}
            }
        }
        self.call(|locks, now| locks.handle_daemon_exit(now, id(node), Duration::from_secs(1)));
        if !was_report_settled {
            // Another node says that it was queuing for the lock of database 0 when this one, as the leader, crashed.
            self.locks.keep_for_previous_leader(self.now, &name(0), id(node));
        }

        // Time passes. Without a daemon, the node believes nothing, so that the table may give its locks away.
        let reported = locks_held_by(&self.nodes[node]);
        let earlier_beliefs = std::mem::take(&mut self.nodes[node].beliefs);
        self.step(&Move::Wait(ms));

        // After a restart, each lock may be recalled again.
        self.recalls.retain(|grant| grant.node != id(node));
        let lost = self.call_with_report(|locks, now| {
            locks.handle_report_after_restart(now, id(node), &reported)
        });
        // The node believes again in the locks that the leader has let it keep.
        for (database, ticket) in reported.iter().filter(|(name, _)| !lost.contains(name)) {
            let database = index_of(database);
            self.current_grants
                .insert(database, GrantId { database, node: id(node), ticket: *ticket });
            self.nodes[node].beliefs[database] = earlier_beliefs[database];
        }
    }

    /// Passes a node's message to the leader.
    fn deliver(&mut self, message: ToLeader) {
        match message {
            ToLeader::Request(node, database, ticket) => {
                self.call_for(Some(node), |locks, now| {
                    locks.request(now, &name(database), node, ticket)
                });
            }
            ToLeader::Release(node, database, ticket) => {
                self.call(|locks, now| locks.release(now, &name(database), node, ticket));
            }
            ToLeader::Report(node, reported) => self.deliver_report(node, &reported),
        }
    }

    /// Passes a node's report to the leader, and tells the node which of the reported locks it has lost.
    fn deliver_report(&mut self, node: NodeId, reported: &[(DatabaseName, Ticket)]) {
        let actor = &mut self.nodes[node.0 as usize];
        let is_in_time = !actor.is_report_settled;
        actor.is_report_settled = true;
        let lost = self.call_with_report(|locks, now| locks.handle_report(now, node, reported));
        let actor = &mut self.nodes[node.0 as usize];
        for (name, ticket) in reported {
            let (database, ticket) = (index_of(name), *ticket);
            if lost.contains(name) {
                let holding = matches!(
                    actor.beliefs[database],
                    Belief::Holding { ticket: mine, .. } if mine == ticket
                );
                assert!(!(is_in_time && holding), "a report in time was refused");
                actor.inbox.push_back(ToNode::Lost(database, ticket));
            } else {
                self.current_grants.insert(database, GrantId { database, node, ticket });
            }
        }
    }

    /// Lets a node handle its next message. It answers a grant or a recall for a ticket that it no longer uses with a
    /// release.
    fn receive(&mut self, node: NodeIndex) {
        let actor = &mut self.nodes[node];
        match actor.inbox.pop_front() {
            None => {}
            Some(ToNode::Lost(database, reported)) => {
                if matches!(actor.beliefs[database], Belief::Holding { ticket, .. } if ticket == reported)
                {
                    actor.beliefs[database] = Belief::Idle;
                }
            }
            Some(ToNode::Action(Action::Grant { database, ticket, .. })) => {
                let database = index_of(&database);
                match actor.beliefs[database] {
                    Belief::Asking(mine) if mine == ticket => {
                        actor.beliefs[database] = Belief::Holding { ticket, recalled: false };
                    }
                    Belief::Holding { ticket: mine, .. } if mine == ticket => {}
                    _ => self.network.push(ToLeader::Release(id(node), database, ticket)),
                }
            }
            Some(ToNode::Action(Action::Recall { database, ticket, .. })) => {
                let database = index_of(&database);
                match &mut actor.beliefs[database] {
                    Belief::Holding { ticket: mine, recalled } if *mine == ticket => {
                        *recalled = true;
                    }
                    _ => self.network.push(ToLeader::Release(id(node), database, ticket)),
                }
            }
        }
    }

    /// Like [`Self::call_for`], for a call that adds no node to a queue.
    fn call(&mut self, call: impl FnOnce(&mut WriteLocks, Duration) -> Vec<Action>) {
        self.call_for(None, call);
    }

    /// Like [`Self::call`], for a call that handles a report. Returns the databases whose locks the node has lost.
    fn call_with_report(
        &mut self,
        call: impl FnOnce(&mut WriteLocks, Duration) -> LockReportAnswer,
    ) -> Vec<DatabaseName> {
        let mut lost = Vec::new();
        self.call(|locks, now| {
            let answer = call(locks, now);
            lost = answer.lost;
            answer.actions
        });
        lost
    }

    /// Calls the table, checks the result against the table's previous state, and sends its actions to the nodes.
    /// `requester` is the node that this call adds to a queue, if any.
    fn call_for(
        &mut self,
        requester: Option<NodeId>,
        call: impl FnOnce(&mut WriteLocks, Duration) -> Vec<Action>,
    ) {
        let before = self.lock_statuses();
        let actions = call(&mut self.locks, self.now);
        let after = self.lock_statuses();
        assert_eq!(self.locks.may_grant(), self.may_grant());
        for (old, new) in before.iter().zip(&after) {
            check_queue_order(old, new, requester, &actions);
        }

        for action in actions {
            let (Action::Grant { database: name, node, ticket }
            | Action::Recall { database: name, node, ticket }) = &action;
            let grant = GrantId { database: index_of(name), node: *node, ticket: *ticket };
            assert_eq!(after[grant.database].holder, Some(grant.node), "{action:?}");
            match action {
                Action::Grant { .. } => self.check_grant(grant, &before[grant.database]),
                Action::Recall { .. } => self.check_recall(grant, &after[grant.database]),
            }
            self.nodes[grant.node.0 as usize].inbox.push_back(ToNode::Action(action));
        }
        self.current_grants.retain(|database, grant| after[*database].holder == Some(grant.node));
        self.check_nobody_waits_needlessly(&after);
    }

    /// Whether the leader has applied its first entry, and waits for no report.
    fn may_grant(&self) -> bool {
        self.is_first_entry_applied && self.nodes.iter().all(|node| node.is_report_settled)
    }

    /// Checks that this grant was allowed, and records it. `before` is the lock as it was before the grant.
    fn check_grant(&mut self, grant: GrantId, before: &LockStatus) {
        assert!(self.may_grant(), "granted before the reporting period was over");
        let is_repetition = self.current_grants.insert(grant.database, grant) == Some(grant);
        if is_repetition {
            return;
        }
        assert_eq!(self.proposals[grant.database], 0, "granted with a proposal in flight");
        // A duplicated request can win the lock again after its release, so replace what is known of this ticket.
        self.recalls.remove(&grant);
        if before.waiting.contains(&grant.node) {
            self.reservations.insert(grant, self.now + RESERVATION);
        } else {
            self.reservations.remove(&grant);
        }
    }

    /// Checks that the recall of this grant was allowed, and records it.
    fn check_recall(&mut self, grant: GrantId, lock: &LockStatus) {
        assert!(self.recalls.insert(grant), "recalled twice: {grant:?}");
        assert!(!lock.waiting.is_empty(), "nobody waits: {grant:?}");
        if let Some(reserved_until) = self.reservations.get(&grant) {
            assert!(self.now >= *reserved_until, "reserved: {grant:?}");
        }
    }

    fn check_nobody_waits_needlessly(&self, locks: &[LockStatus]) {
        for (database, lock) in locks.iter().enumerate() {
            let twice = lock.waiting.iter().any(|node| lock.holder == Some(*node));
            assert!(!twice, "waits for what it holds: {lock:?}");
            if self.may_grant() && !lock.waiting.is_empty() {
                let withheld = lock.holder.is_none() && self.proposals[database] == 0;
                assert!(!withheld, "a free lock and somebody waiting: {lock:?}");
                let stuck = lock.holder.is_some() && !lock.recalled;
                assert!(!stuck || self.locks.next_tick().is_some_and(|at| at > self.now));
            }
        }
    }

    /// Returns the table's entry for each database, or an empty entry if the table has none.
    fn lock_statuses(&self) -> Vec<LockStatus> {
        let status = self.locks.status();
        let find = |name: DatabaseName| {
            let unused = LockStatus {
                database: name.clone(),
                holder: None,
                recalled: false,
                waiting: Vec::new(),
                proposals: 0,
            };
            status.databases.iter().find(|lock| lock.database == name).cloned().unwrap_or(unused)
        };
        (0..DATABASES).map(|database| find(name(database))).collect()
    }

    /// Checks that at most one node believes that it holds each lock, and that the table agrees.
    fn check_beliefs(&self) {
        for database in 0..DATABASES {
            let believers: Vec<usize> = (0..NODES)
                .filter(|node| {
                    matches!(self.nodes[*node].beliefs[database], Belief::Holding { .. })
                })
                .collect();
            assert!(believers.len() <= 1, "{database} is held by {believers:?}");
            if let Some(node) = believers.first()
                && self.nodes[*node].is_report_settled
            {
                assert_eq!(self.locks.holder(&name(database)), Some(id(*node)));
            }
        }
    }

    /// From here on everything arrives, time passes, and recalled nodes release.
    fn run_to_the_end(&mut self) {
        self.step(&Move::FirstEntry);
        // A hundred rounds are far more than three nodes need to pass two locks around.
        for _ in 0..100 {
            while let Some(message) = self.network.pop() {
                self.deliver(message);
                self.check_beliefs();
            }
            for database in 0..DATABASES {
                self.step(&Move::Decide(database));
            }
            for node in 0..NODES {
                while !self.nodes[node].inbox.is_empty() {
                    self.step(&Move::Receive(node));
                }
                for database in 0..DATABASES {
                    let belief = self.nodes[node].beliefs[database];
                    if matches!(belief, Belief::Holding { recalled: true, .. }) {
                        self.step(&Move::Finish(node, database));
                    }
                }
            }
            if let Some(at) = self.locks.next_tick() {
                let ms = at.saturating_sub(self.now).as_millis();
                self.step(&Move::Wait(ms as u64));
            }
        }
        for node in &self.nodes {
            let asking = node.beliefs.iter().any(|belief| matches!(belief, Belief::Asking(_)));
            assert!(!asking, "never served: {node:?} by {:?}", self.locks);
        }
    }
}

/// Checks that no node has overtaken another while the lock went from `old` to `new`: the node that got a grant and
/// the remaining waiters are in their earlier order. `requester` has joined the end of the queue in between.
fn check_queue_order(
    old: &LockStatus,
    new: &LockStatus,
    requester: Option<NodeId>,
    actions: &[Action],
) {
    let earlier_order: Vec<NodeId> = old.waiting.iter().copied().chain(requester).collect();
    // A node that has become the holder through its report, without a grant, may bypass the queue.
    let granted = new.holder.filter(|node| {
        old.holder != Some(*node)
            && actions.iter().any(|action| is_grant(action, &new.database, *node))
    });
    let earlier_place = |node| earlier_order.iter().position(|other| other == node);
    let places = granted.iter().chain(&new.waiting).filter_map(earlier_place);
    assert!(places.is_sorted(), "{old:?} became {new:?}");
}

fn is_grant(action: &Action, name: &DatabaseName, to: NodeId) -> bool {
    matches!(action, Action::Grant { database, node, .. } if database == name && *node == to)
}

/// Returns the locks that a node would report to a new leader.
fn locks_held_by(node: &Node) -> Vec<(DatabaseName, Ticket)> {
    (0..DATABASES)
        .filter_map(|database| match node.beliefs[database] {
            Belief::Holding { ticket, .. } => Some((name(database), ticket)),
            _ => None,
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn the_promises_hold_on_any_schedule(
        earlier_holders in [prop::option::of(0..NODES), prop::option::of(0..NODES)],
        moves in prop::collection::vec(a_move(), 1..250),
    ) {
        let mut world = World::new(earlier_holders);
        for step in &moves {
            world.step(step);
        }
        world.run_to_the_end();
    }
}
