//! A property test of [`WriteLocks`], the leader's table of which node may write to which database.
//!
//! A node *requests* a database's lock with a [`Ticket`] that numbers the request. The leader *grants* the lock, and
//! *recalls* it when another node waits. A node that had to wait gets a *reservation*, a short time without a recall.
//! A new leader first collects the nodes' *reports* of the locks that they hold from its predecessor.
//!
//! The test starts a new leader, and makes random [`Move`]s in a [`World`] of that leader, nodes that follow the
//! protocol, and a network that delays, reorders and duplicates the nodes' messages. Nodes and databases are indexes.
//!
//! Checked at every step:
//! - at most one living node believes that it holds a database, and the table agrees with it;
//! - nothing is granted until all nodes have reported their locks, or while a proposal is in flight;
//! - nodes are served in the order of the queue;
//! - a recall goes to the holder, only once, only while somebody waits, and only after its reservation;
//! - a free lock is not withheld, and whenever time alone can help, `next_tick` says so.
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

/// What one node believes about the lock of one database.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Local {
    #[default]
    Idle,
    Asking(Ticket),
    Holding {
        ticket: Ticket,
        recalled: bool,
    },
}

/// A message to the leader. The `usize` is the database.
#[derive(Debug, Clone)]
enum ToLeader {
    Request(usize, NodeId, Ticket),
    Release(usize, NodeId, Ticket),
    /// A node's report of the locks that it holds.
    Reclaim(NodeId, Vec<(DatabaseName, Ticket)>),
}

/// A message from the leader.
#[derive(Debug, Clone)]
enum ToNode {
    Action(Action),
    /// The node may not keep the lock of this database, which it has reported with this ticket.
    Lost(usize, Ticket),
}

#[derive(Debug, Default)]
struct Node {
    /// How often the node's daemon has restarted.
    boot: u64,
    /// The number of the node's last ticket.
    number: u64,
    local: [Local; DATABASES],
    inbox: VecDeque<ToNode>,
    /// Whether the leader has stopped waiting for this node's report: it has arrived, the deadline has passed, or the
    /// node has died or restarted.
    heard: bool,
}

/// One random event. A pair of numbers is a node and a database.
#[derive(Debug, Clone)]
enum Move {
    /// The node requests the lock.
    Ask(usize, usize),
    /// One message of the network reaches the leader. With `again`, a copy stays in the network.
    Deliver { which: prop::sample::Index, again: bool },
    /// This node handles its next message from the leader.
    Receive(usize),
    /// The node releases the lock, or withdraws its request.
    Finish(usize, usize),
    /// This node dies with its applications, and starts again without locks.
    Die(usize),
    /// The node's daemon restarts. If the next daemon comes in time, it resumes the locks of its applications.
    Restart { node: usize, ms: u64 },
    /// A transaction of this database is proposed to the Raft log.
    Propose(usize),
    /// The log decides a proposed transaction of this database.
    Decide(usize),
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

fn name(database: usize) -> DatabaseName {
    DatabaseName::new(format!("{database}.db")).unwrap()
}

/// The inverse of [`name`].
fn index_of(name: &DatabaseName) -> usize {
    (0..DATABASES).find(|database| super::simulation::name(*database) == *name).unwrap()
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64)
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
    first_entry: bool,
    /// The number of undecided transactions of each database.
    proposals: [usize; DATABASES],
    /// For each grant, by its database, node and ticket: whether it has a reservation, and when it was made.
    grants: BTreeMap<(usize, NodeId, Ticket), (bool, Duration)>,
    /// The grants that were recalled.
    recalls: BTreeSet<(usize, NodeId, Ticket)>,
    /// The node and the ticket by which each database's lock is held.
    held: BTreeMap<usize, (NodeId, Ticket)>,
}

impl World {
    /// `earlier_holders` says for each database which node holds its lock by an earlier leader's grant.
    fn new(earlier_holders: [Option<usize>; DATABASES]) -> Self {
        let mut nodes: Vec<Node> = (0..NODES).map(|_| Node::default()).collect();
        for (database, node) in earlier_holders.into_iter().enumerate() {
            let Some(node) = node else { continue };
            nodes[node].number += 1;
            let ticket = Ticket { boot: Boot(0), number: nodes[node].number };
            nodes[node].local[database] = Local::Holding { ticket, recalled: false };
        }
        let report = |node| ToLeader::Reclaim(id(node), locks_held_by(&nodes[node]));
        let mut network: Vec<ToLeader> = (0..NODES).map(report).collect();
        // Copies of the requests that gave them these locks are still under way.
        for (node, database) in (0..NODES).flat_map(|n| (0..DATABASES).map(move |d| (n, d))) {
            if let Local::Holding { ticket, .. } = nodes[node].local[database] {
                network.push(ToLeader::Request(database, id(node), ticket));
            }
        }
        let term = 3;
        let unreported = (0..NODES).map(id).collect();
        Self {
            now: Duration::ZERO,
            locks: WriteLocks::new(term, unreported, DEADLINE),
            nodes,
            network,
            first_entry: false,
            proposals: [0; DATABASES],
            grants: BTreeMap::new(),
            recalls: BTreeSet::new(),
            held: BTreeMap::new(),
        }
    }

    fn step(&mut self, step: &Move) {
        match *step {
            Move::Ask(node, database) => {
                let actor = &mut self.nodes[node];
                if actor.local[database] == Local::Idle {
                    actor.number += 1;
                    let ticket = Ticket { boot: Boot(actor.boot), number: actor.number };
                    actor.local[database] = Local::Asking(ticket);
                    self.network.push(ToLeader::Request(database, id(node), ticket));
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
                if let Local::Holding { ticket, .. } | Local::Asking(ticket) =
                    self.nodes[node].local[database]
                {
                    self.nodes[node].local[database] = Local::Idle;
                    self.network.push(ToLeader::Release(database, id(node), ticket));
                }
            }
            Move::Die(node) => {
                let boot = self.nodes[node].boot + 1;
                self.nodes[node] = Node { boot, heard: true, ..Node::default() };
                self.call(None, |locks, now| locks.handle_unreachable_node(now, id(node)));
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
                    for ((granted_database, ..), (reserved, _)) in &mut self.grants {
                        *reserved &= *granted_database != database;
                    }
                    self.call(None, |locks, now| locks.proposal_finished(now, &name(database)));
                }
            }
            Move::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                // The nodes that have missed the deadline lose their locks.
                if self.now >= DEADLINE {
                    for node in self.nodes.iter_mut().filter(|node| !node.heard) {
                        node.local = [Local::Idle; DATABASES];
                        node.heard = true;
                    }
                }
                self.call(None, WriteLocks::tick);
            }
            Move::FirstEntry => {
                self.first_entry = true;
                self.call(None, WriteLocks::note_first_entry_applied);
            }
        }
        self.check_beliefs();
    }

    /// Ends a node's daemon, lets `ms` milliseconds pass, and reports the node's locks from the next daemon.
    fn restart(&mut self, node: usize, ms: u64) {
        let actor = &mut self.nodes[node];
        let was_heard = std::mem::replace(&mut actor.heard, true);
        actor.boot += 1;
        actor.number = 0;
        actor.inbox.clear();
        for local in &mut actor.local {
            match local {
                Local::Asking(_) => *local = Local::Idle,
                Local::Holding { recalled, .. } => *recalled = false,
                Local::Idle => {}
            }
        }
        self.call(None, |locks, now| {
            locks.handle_daemon_exit(now, id(node), Duration::from_secs(1))
        });
        if !was_heard {
            // Somebody was waiting for a lock that this node, the previous leader, had granted to itself.
            self.locks.keep_for_previous_leader(self.now, &name(0), id(node));
        }
        // While it is away, time passes for the others.
        let back_at = self.now + Duration::from_millis(ms);
        let reported = locks_held_by(&self.nodes[node]);
        let kept = std::mem::take(&mut self.nodes[node].local);
        self.step(&Move::Wait(back_at.saturating_sub(self.now).as_millis() as u64));
        // After a restart, each lock may be recalled again.
        self.recalls.retain(|(_, recalled_node, _)| *recalled_node != id(node));
        let mut lost = Vec::new();
        self.call(None, |locks, now| {
            let answer = locks.handle_report_after_restart(now, id(node), &reported);
            lost = answer.lost;
            answer.actions
        });
        // The node believes again in the locks that the leader has let it keep.
        for (database, ticket) in reported.iter().filter(|(name, _)| !lost.contains(name)) {
            let database = index_of(database);
            self.grants.entry((database, id(node), *ticket)).or_insert((false, self.now));
            self.held.insert(database, (id(node), *ticket));
            self.nodes[node].local[database] = kept[database];
        }
    }

    /// Passes a node's message to the leader.
    fn deliver(&mut self, message: ToLeader) {
        match message {
            ToLeader::Request(database, node, ticket) => {
                self.call(Some(node), |locks, now| {
                    locks.request(now, &name(database), node, ticket)
                });
            }
            ToLeader::Release(database, node, ticket) => {
                self.call(None, |locks, now| locks.release(now, &name(database), node, ticket));
            }
            ToLeader::Reclaim(node, held) => {
                let mut lost = Vec::new();
                let actor = &mut self.nodes[node.0 as usize];
                let is_in_time = !actor.heard;
                actor.heard = true;
                self.call(None, |locks, now| {
                    let answer = locks.handle_report(now, node, &held);
                    lost = answer.lost;
                    answer.actions
                });
                let actor = &mut self.nodes[node.0 as usize];
                for (database, ticket) in held {
                    let key = (index_of(&database), node, ticket);
                    self.grants.entry(key).or_insert((false, self.now));
                    if !lost.contains(&database) {
                        self.held.insert(key.0, (node, ticket));
                    }
                    if lost.contains(&database) {
                        let database = index_of(&database);
                        let holding = matches!(
                            actor.local[database],
                            Local::Holding { ticket: mine, .. } if mine == ticket
                        );
                        assert!(!(is_in_time && holding), "a claim in time was refused");
                        actor.inbox.push_back(ToNode::Lost(database, ticket));
                    }
                }
            }
        }
    }

    /// Lets a node handle its next message. It answers a grant or a recall for a ticket that it no longer uses with a
    /// release.
    fn receive(&mut self, node: usize) {
        let actor = &mut self.nodes[node];
        match actor.inbox.pop_front() {
            None => {}
            Some(ToNode::Lost(database, claimed)) => {
                if matches!(actor.local[database], Local::Holding { ticket, .. } if ticket == claimed)
                {
                    actor.local[database] = Local::Idle;
                }
            }
            Some(ToNode::Action(Action::Grant { database, ticket, .. })) => {
                let database = index_of(&database);
                match actor.local[database] {
                    Local::Asking(mine) if mine == ticket => {
                        actor.local[database] = Local::Holding { ticket, recalled: false };
                    }
                    Local::Holding { ticket: mine, .. } if mine == ticket => {}
                    _ => self.network.push(ToLeader::Release(database, id(node), ticket)),
                }
            }
            Some(ToNode::Action(Action::Recall { database, ticket, .. })) => {
                let database = index_of(&database);
                match &mut actor.local[database] {
                    Local::Holding { ticket: mine, recalled } if *mine == ticket => {
                        *recalled = true;
                    }
                    _ => self.network.push(ToLeader::Release(database, id(node), ticket)),
                }
            }
        }
    }

    /// Calls the table, checks the result against the table's previous state, and sends its actions to the nodes.
    /// `requester` is the node that this call adds to a queue, if any.
    fn call(
        &mut self,
        requester: Option<NodeId>,
        call: impl FnOnce(&mut WriteLocks, Duration) -> Vec<Action>,
    ) {
        let before = self.lock_statuses();
        let actions = call(&mut self.locks, self.now);
        let after = self.lock_statuses();
        let open = self.first_entry && self.nodes.iter().all(|node| node.heard);
        assert_eq!(self.locks.is_open(), open);

        // Nobody has overtaken another: the new holder and the remaining waiters are in their earlier order.
        for database in 0..DATABASES {
            let order: Vec<NodeId> =
                before[database].waiting.iter().copied().chain(requester).collect();
            let old = &before[database];
            let new = &after[database];
            // A report bypasses the queue, but a grant does not.
            let is_by_report = new.holder.is_some_and(|node| {
                !actions.iter().any(|action| is_grant(action, &name(database), node))
            });
            let served = if new.holder != old.holder && !is_by_report { new.holder } else { None };
            let places: Vec<usize> = served
                .iter()
                .chain(&new.waiting)
                .filter_map(|node| order.iter().position(|n| n == node))
                .collect();
            assert!(places.is_sorted(), "{before:?} became {after:?}");
        }

        // Send each action, and check that it was allowed.
        for action in actions {
            let (Action::Grant { database, node, ticket }
            | Action::Recall { database, node, ticket }) = action.clone();
            let database = index_of(&database);
            let key = (database, node, ticket);
            self.nodes[node.0 as usize].inbox.push_back(ToNode::Action(action.clone()));
            assert_eq!(after[database].holder, Some(node), "{action:?}");
            if matches!(action, Action::Recall { .. }) {
                assert!(self.recalls.insert(key), "recalled twice: {action:?}");
                assert!(!after[database].waiting.is_empty(), "nobody waits: {action:?}");
                if let Some((true, since)) = self.grants.get(&key) {
                    assert!(self.now >= *since + RESERVATION, "reserved: {action:?}");
                }
                continue;
            }
            // The action is a grant.
            assert!(open, "granted before the hearing was over");
            // The same node may hold it already, by another ticket.
            if self.held.insert(database, (node, ticket)) != Some((node, ticket)) {
                let waited = before[database].waiting.contains(&node);
                assert_eq!(self.proposals[database], 0, "granted with a proposal in flight");
                // The same ticket can be granted again if its request was duplicated.
                self.grants.insert(key, (waited, self.now));
                self.recalls.remove(&key);
            }
        }
        self.held.retain(|database, (node, _)| after[*database].holder == Some(*node));

        // Nobody waits without a reason: a free lock is granted, and a held one is recalled or has a timer for that.
        for (database, line) in after.iter().enumerate() {
            let twice = line.waiting.iter().any(|node| line.holder == Some(*node));
            assert!(!twice, "waits for what it holds: {line:?}");
            if open && !line.waiting.is_empty() {
                let withheld = line.holder.is_none() && self.proposals[database] == 0;
                assert!(!withheld, "a free lock and somebody waiting: {line:?}");
                let stuck = line.holder.is_some() && !line.recalled;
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
            status.databases.iter().find(|line| line.database == name).cloned().unwrap_or(unused)
        };
        (0..DATABASES).map(|database| find(name(database))).collect()
    }

    /// Checks that at most one node believes that it holds each lock, and that the table agrees.
    fn check_beliefs(&self) {
        for database in 0..DATABASES {
            let believers: Vec<usize> = (0..NODES)
                .filter(|node| matches!(self.nodes[*node].local[database], Local::Holding { .. }))
                .collect();
            assert!(believers.len() <= 1, "{database} is held by {believers:?}");
            if let Some(node) = believers.first()
                && self.nodes[*node].heard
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
                    let local = self.nodes[node].local[database];
                    if matches!(local, Local::Holding { recalled: true, .. }) {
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
            let asking = node.local.iter().any(|local| matches!(local, Local::Asking(_)));
            assert!(!asking, "never served: {node:?} by {:?}", self.locks);
        }
    }
}

fn is_grant(action: &Action, name: &DatabaseName, to: NodeId) -> bool {
    matches!(action, Action::Grant { database, node, .. } if database == name && *node == to)
}

/// Returns the locks that a node would report to a new leader.
fn locks_held_by(node: &Node) -> Vec<(DatabaseName, Ticket)> {
    (0..DATABASES)
        .filter_map(|database| match node.local[database] {
            Local::Holding { ticket, .. } => Some((name(database), ticket)),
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
