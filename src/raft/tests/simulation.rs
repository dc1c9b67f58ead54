//! Nodes on a bad network, and what must hold whatever it does.
//!
//! - Election safety (Raft paper, figure 3): at most one leader a term.
//! - State machine safety: no two nodes apply different entries at the same index; and each
//!   applies them in order, without a gap that no snapshot explains.
//! - no-lost-ack: what was acknowledged is applied on every node in the end.
//! - converges: when the faults end, all nodes reach the same state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::super::{Compaction, Member, NoStagedFiles, RaftConfig, RaftNode};
use super::network::{Net, NetLinks};
use crate::endpoints::{HeartbeatCall, PreVoteCall, VoteCall};
use crate::testing::TestReplica;
use crate::wire::{WireAppend, WireVote, encode};
use litefs_py_base::{Boot, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::Command;
use litefs_py_mesh::Call;

const NODES: [u64; 3] = [1, 2, 3];
const RUN_TIME: Duration = Duration::from_millis(2_500);
const RUN_TIME_MAX: Duration = Duration::from_mins(2);
/// How long a proposal is waited for.
const PROPOSAL_TIMEOUT_MIN: Duration = Duration::from_millis(60);
const PROPOSAL_TIMEOUT_MAX: Duration = Duration::from_millis(960);
const TIMEOUT: Duration = Duration::from_mins(1);
/// A run needs this many acknowledged proposals. A busy machine takes longer for them.
const ENOUGH: usize = 20;

fn lasts() -> Duration {
    let seconds = std::env::var("RAFT_SECONDS").ok().and_then(|text| text.parse().ok());
    seconds.map_or(RUN_TIME, Duration::from_secs)
}

struct Simulation {
    seed: u64,
    net: Arc<Net>,
    directories: BTreeMap<u64, TempDir>,
    running: BTreeMap<u64, (RaftNode, Arc<TestReplica>)>,
    /// Everything that any node ever applied, by index.
    history: BTreeMap<u64, (EntryId, Option<Command>)>,
    leaders: Arc<Mutex<BTreeMap<u64, u64>>>,
    acknowledged: Vec<(EntryId, Command)>,
    sequence: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let directories = NODES.into_iter().map(|id| (id, tempfile::tempdir().unwrap()));
        Self {
            seed,
            net: Net::new(seed),
            directories: directories.collect(),
            running: BTreeMap::new(),
            history: BTreeMap::new(),
            leaders: Arc::default(),
            acknowledged: Vec::new(),
            sequence: 0,
        }
    }

    async fn start(&mut self, id: u64) {
        let seed = self.seed;
        let member = |id| Member { name: format!("node{id}"), address: String::new() };
        let config = RaftConfig {
            bootstrap: Some(NODES.into_iter().map(|id| (NodeId(id), member(id))).collect()),
            heartbeat: Duration::from_millis(15),
            election: (Duration::from_millis(60), Duration::from_millis(120)),
            log: super::SMALL_LOG,
            compaction: Compaction {
                trigger_bytes: 1 << 30,
                keep_bytes: 200,
                keep_bytes_max: 2_000,
            },
            on_fatal: Arc::new(move |why| println!("seed {seed}: node {id} failed: {why}")),
            ..RaftConfig::new(NodeId(id), self.directories[&id].path())
        };
        let links = Arc::new(NetLinks { net: Arc::clone(&self.net), id });
        let replica = TestReplica::empty();
        let started =
            RaftNode::start_with(config, links, Arc::clone(&replica) as _, Arc::new(NoStagedFiles));
        let node = started.await.unwrap_or_else(|e| panic!("seed {seed}: node {id}: {e}"));
        self.net.join(id, &node.handlers().services);
        let leaders = Arc::clone(&self.leaders);
        let mut leadership = node.leadership();
        tokio::spawn(async move {
            while leadership.changed().await.is_ok() {
                let now = *leadership.borrow_and_update();
                if now.is_leader {
                    let mut leaders = leaders.lock().unwrap();
                    let first = *leaders.entry(now.term).or_insert(id);
                    assert_eq!(first, id, "seed {seed}: two leaders in term {}", now.term);
                }
            }
        });
        self.running.insert(id, (node, replica));
    }

    async fn stop(&mut self, id: u64) {
        if let Some((node, replica)) = self.running.remove(&id) {
            self.net.leave(id);
            assert_eq!(*node.halted().borrow(), None, "seed {}", self.seed);
            node.stop().await;
            self.check(id, &replica);
        }
    }

    /// State machine safety.
    fn check(&mut self, id: u64, replica: &TestReplica) {
        let seed = self.seed;
        let mut last = 0;
        for applied in std::mem::take(&mut replica.state.lock().applied) {
            let index = applied.entry.index;
            assert!(index >= last, "seed {seed}: node {id} went back from {last} to {index}");
            last = index;
            let now = (applied.entry, applied.command);
            let first = self.history.entry(index).or_insert_with(|| now.clone());
            assert_eq!(*first, now, "seed {seed}: node {id} applied another entry at {index}");
        }
    }

    fn check_all(&mut self) {
        let all: Vec<_> = self.running.iter().map(|(id, (_, r))| (*id, Arc::clone(r))).collect();
        for (id, replica) in all {
            self.check(id, &replica);
        }
    }

    /// Sends one proposal to a node that considers itself leader.
    async fn propose(&mut self, proposal_timeout: Duration) -> bool {
        let leading = self.running.values().find_map(|(node, replica)| {
            let leads = node.leadership().borrow().is_leader;
            leads.then(|| (node.clone(), Arc::clone(replica)))
        });
        let Some((node, replica)) = leading else { return false };
        self.sequence += 1;
        let id = TransactionId { node: NodeId(9), boot: Boot(1), sequence: self.sequence };
        let command = Command::Abandon { id };
        match timeout(proposal_timeout, replica.propose(&node, command.clone())).await {
            Ok(Ok(entry)) => {
                self.acknowledged.push((entry, command));
                true
            }
            _ => false,
        }
    }

    /// Injects a random fault, or ends one.
    async fn fault(&mut self, rng: &mut StdRng) {
        let leads = |(node, _): &&(RaftNode, _)| node.leadership().borrow().is_leader;
        let leader = self.running.values().find(leads).map(|(node, _)| node.status().id.0);
        // Faults of the leader are the most interesting ones.
        let one = match leader {
            Some(leader) if rng.random() => leader,
            _ => NODES[rng.random_range(0..NODES.len())],
        };
        match rng.random_range(0..8) {
            0 => self.net.cut(&[one], &NODES),
            1 | 2 => self.net.cut(&[], &NODES),
            3 => *self.net.loss.lock().unwrap() = rng.random_range(0.0..15.0),
            4 => *self.net.loss.lock().unwrap() = 0.0,
            5 => {
                self.stop(one).await;
                self.start(one).await;
            }
            6 => {
                if let Some((node, _)) = self.running.get(&one) {
                    // This may fail, because a quorum may be unreachable.
                    let _ = timeout(Duration::from_millis(100), node.compact()).await;
                }
            }
            _ => {
                let dead = NodeId(leader.unwrap_or(one));
                let one = NODES[rng.random_range(0..NODES.len())];
                if let Some((node, _)) = self.running.get(&one) {
                    // The report may be false. That may cost an election, but never a commit.
                    node.peer_died(dead);
                }
            }
        }
    }

    async fn run(mut self) {
        let mut rng = StdRng::seed_from_u64(self.seed);
        for id in NODES {
            self.start(id).await;
        }
        let ends = Instant::now() + lasts();
        let deadline = ends + RUN_TIME_MAX;
        let mut proposal_timeout = PROPOSAL_TIMEOUT_MIN;
        while Instant::now() < ends
            || (self.acknowledged.len() < ENOUGH && Instant::now() < deadline)
        {
            self.fault(&mut rng).await;
            let before = self.acknowledged.len();
            for _ in 0..rng.random_range(1..10) {
                if !self.propose(proposal_timeout).await {
                    sleep(proposal_timeout / 6).await;
                    break;
                }
            }
            // On a busy machine an election or a commit takes longer than the time between two faults.
            // So faults slow down until the cluster makes progress again.
            let has_progressed = self.acknowledged.len() > before;
            proposal_timeout = if has_progressed {
                PROPOSAL_TIMEOUT_MIN
            } else {
                PROPOSAL_TIMEOUT_MAX.min(proposal_timeout * 2)
            };
            self.check_all();
        }
        // converges.
        self.net.cut(&[], &NODES);
        *self.net.loss.lock().unwrap() = 0.0;
        let deadline = Instant::now() + TIMEOUT;
        while !self.propose(Duration::from_secs(1)).await {
            assert!(Instant::now() < deadline, "seed {}: nothing is committed", self.seed);
            sleep(Duration::from_millis(10)).await;
        }
        let (last, _) = self.acknowledged.last().unwrap().clone();
        while !self.running.values().all(|(node, _)| *node.applied().borrow() >= Some(last)) {
            assert!(Instant::now() < deadline, "seed {}: no convergence to {last:?}", self.seed);
            sleep(Duration::from_millis(5)).await;
        }
        self.check_all();
        for (entry, command) in &self.acknowledged {
            let applied = self.history.get(&entry.index);
            let expected = Some(&(*entry, Some(command.clone())));
            assert_eq!(applied, expected, "seed {}: an acknowledged entry is lost", self.seed);
        }
        let count = self.acknowledged.len();
        let terms = self.leaders.lock().unwrap().len();
        println!("seed {}: {count} acknowledged, {terms} terms with a leader", self.seed);
        assert!(count >= ENOUGH, "seed {}: only {count} acknowledged", self.seed);
        for id in NODES {
            self.stop(id).await;
        }
    }
}

/// `RAFT_SEED` runs another seed, and `RAFT_SECONDS` runs for longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_on_a_bad_network() {
    let seeds: Vec<u64> = match std::env::var("RAFT_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => vec![1, 2, 3],
    };
    println!("seeds {seeds:?}");
    let runs = seeds.into_iter().map(|seed| tokio::spawn(Simulation::new(seed).run()));
    for run in futures::future::join_all(runs).await {
        run.unwrap();
    }
}

/// Each new term of a node that cannot win would depose the node that has won.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_win_does_not_raise_its_term_with_each_retry() {
    let mut simulation = Simulation::new(1);
    for id in NODES {
        simulation.start(id).await;
    }
    let deadline = Instant::now() + TIMEOUT;
    let (id, follower, leader) = loop {
        let follows = simulation.running.iter().find_map(|(id, (node, _))| {
            let leader = node.leadership().borrow().leader;
            leader.filter(|leader| leader.0 != *id).map(|leader| (*id, node, leader))
        });
        if let Some(found) = follows {
            break found;
        }
        assert!(Instant::now() < deadline, "no leader");
        sleep(Duration::from_millis(5)).await;
    };
    simulation.net.cut(&[id], &NODES);
    simulation.net.calls.lock().unwrap().clear();
    follower.peer_died(leader);
    let calls = |method| simulation.net.calls.lock().unwrap().get(&(id, method)).copied();
    while calls(PreVoteCall::NUMBER) < Some(16) {
        assert!(Instant::now() < deadline + TIMEOUT, "no pre-votes");
        sleep(Duration::from_millis(5)).await;
    }
    // An election asks both other nodes. One more may have been under way before the cut.
    assert!(
        calls(VoteCall::NUMBER) <= Some(4),
        "{:?} requests for a vote",
        calls(VoteCall::NUMBER)
    );
    for id in NODES {
        simulation.stop(id).await;
    }
}

/// A leader that was frozen wakes up, and sends one more heartbeat.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_silence_of_a_replaced_leader_does_not_slow_the_next_failover() {
    let mut simulation = Simulation::new(1);
    *simulation.net.favourite.lock().unwrap() = Some(1);
    for id in NODES {
        simulation.start(id).await;
    }
    let deadline = Instant::now() + TIMEOUT;
    let (id, services) = loop {
        let leads = simulation
            .running
            .iter()
            .find(|(_, (node, _))| node.acknowledged_heartbeat_age().is_some());
        if let Some((id, (node, _))) = leads {
            break (*id, node.handlers().services);
        }
        assert!(Instant::now() < deadline, "no leader");
        sleep(Duration::from_millis(5)).await;
    };
    // Without the others, it stays the leader, and gets no other heartbeats.
    let other = id % 3 + 1;
    simulation.net.cut(&[id], &NODES);
    let vote = WireVote { term: 0, node: other, committed: true };
    let stale = WireAppend { vote, previous: None, commit: None, entries: vec![], quiet: false };
    let lease = || services.elections.timers.lease(Instant::now());
    for _ in 0..2 {
        sleep(Duration::from_millis(600)).await;
        let before = lease();
        services.answer(other, HeartbeatCall::NUMBER, &encode(&stale)).await.unwrap();
        assert!(lease() <= before);
    }
    for id in NODES {
        simulation.stop(id).await;
    }
}
