//! Two nodes and a witness whose requests a test controls.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::network::{Net, NetLinks};
use crate::log::staged::StagedWriter;
use crate::testing::TestReplica;
use crate::witness::WitnessProxy;
use crate::{Compaction, Member, NoStagedFiles, RaftConfig, RaftNode, StagedFiles};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_base::{Boot, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::{Change, Command, WitnessRegistration};
use litefs_py_witness::{Answer, Lender, Question, Witness, WitnessError, WitnessRecord};

pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = timeout(Duration::from_mins(1), async {
        while !holds() {
            sleep(Duration::from_millis(5)).await;
        }
    });
    waited.await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

#[expect(clippy::struct_excessive_bools, reason = "each is a fault of its own")]
pub struct FakeWitness {
    lender: Lender,
    started: Instant,
    /// It answers only at this address.
    pub address: String,
    /// It is too old to read who asks.
    pub is_outdated: bool,
    pub is_disk_broken: bool,
    /// Only these nodes can borrow, so that a slow machine starts no loan that the test has not planned.
    pub borrowers: BTreeSet<u64>,
    pub is_down: bool,
    /// While this is set, returns get no answer, and wait here.
    pub late_returns: Option<Vec<WitnessRecord>>,
    /// A return has arrived from a node that still cast the vote.
    pub has_early_return: bool,
    pub requests: BTreeMap<u64, usize>,
    proxies: BTreeMap<u64, Arc<WitnessProxy>>,
}

impl FakeWitness {
    fn new() -> Self {
        Self {
            lender: Lender::new(WitnessRecord::default()),
            started: Instant::now(),
            address: "w".into(),
            is_outdated: false,
            is_disk_broken: false,
            borrowers: BTreeSet::new(),
            is_down: false,
            late_returns: None,
            has_early_return: false,
            requests: BTreeMap::new(),
            proxies: BTreeMap::new(),
        }
    }

    /// Starts again, with this record on its disk.
    pub fn restart(&mut self, record: WitnessRecord) {
        self.lender = Lender::new(record);
        self.started = Instant::now();
    }

    pub fn answer(&mut self, mut question: Question) -> Answer {
        if self.is_outdated {
            question = Question { swap: question.swap, ..Question::default() };
        }
        let write = |_: &WitnessRecord| {
            if self.is_disk_broken { Err(io::Error::other("worn out")) } else { Ok(()) }
        };
        self.lender.answer(question, self.started.elapsed(), write)
    }

    pub fn hang_up(&mut self, process: u64) {
        self.lender.hang_up(process);
    }

    /// A swap of somebody who is no running node.
    pub fn swap(&mut self, next: WitnessRecord) -> bool {
        self.answer(Question { swap: Some(next), ..Question::default() }).is_swapped
    }
}

struct FakeClient {
    node: u64,
    address: String,
    witness: Arc<Mutex<FakeWitness>>,
}

impl Witness for FakeClient {
    fn ask(&self, question: Question) -> BoxedFuture<'_, Result<Answer, WitnessError>> {
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let node = self.node;
            let witness = &mut *self.witness.lock();
            *witness.requests.entry(node).or_default() += 1;
            let lost = Err(WitnessError::Unreachable { address: "w".into(), why: "lost".into() });
            match &question.swap {
                _ if witness.is_down || witness.address != self.address => return lost,
                Some(next) if next.holder.is_some() && !witness.borrowers.contains(&node) => {
                    return lost;
                }
                Some(next)
                    if next.holder.is_none() && next.voter == witness.lender.record().voter =>
                {
                    witness.has_early_return |=
                        witness.proxies[&node].borrowed_voter_id().is_some();
                    if let Some(late) = &mut witness.late_returns {
                        late.push(next.clone());
                        return lost;
                    }
                }
                _ => {}
            }
            Ok(witness.answer(question))
        })
    }
}

/// Has every staged file. The writer of the log asks for each one, and hangs there while the lock is held.
#[derive(Default)]
pub struct HangingDisk(pub RwLock<()>);

impl StagedFiles for HangingDisk {
    fn confirm_and_retain(&self, _: [u8; 32], _: u64) -> bool {
        if std::thread::current().name() == Some("raft-log") {
            drop(self.0.read());
        }
        true
    }

    fn open(&self, sha256: [u8; 32]) -> io::Result<std::fs::File> {
        NoStagedFiles.open(sha256)
    }

    fn receive(&self, sha256: [u8; 32], len: u64) -> io::Result<Box<dyn StagedWriter>> {
        NoStagedFiles.receive(sha256, len)
    }

    fn remove_unreferenced(&self, _: &HashSet<[u8; 32]>) -> io::Result<()> {
        Ok(())
    }
}

pub struct Running {
    pub raft: RaftNode,
    pub replica: Arc<TestReplica>,
    pub disk: Arc<HangingDisk>,
    loan: JoinHandle<()>,
}

pub struct Cluster {
    pub net: Arc<Net>,
    pub witness: Arc<Mutex<FakeWitness>>,
    pub directories: BTreeMap<u64, TempDir>,
    pub nodes: BTreeMap<u64, Running>,
    pub can_share: Arc<AtomicBool>,
    pub has_room: Arc<AtomicBool>,
    pub shares: Arc<AtomicUsize>,
    sequence: u64,
}

pub fn member(id: u64) -> Member {
    Member { name: format!("n{id}"), address: String::new() }
}

impl Cluster {
    /// Returns the cluster when the witness votes, with its leader and its follower.
    pub async fn new() -> (Self, u64, u64) {
        let mut cluster = Self {
            net: Net::new(0),
            witness: Arc::new(Mutex::new(FakeWitness::new())),
            directories: (1..=3).map(|id| (id, tempfile::tempdir().unwrap())).collect(),
            nodes: BTreeMap::new(),
            can_share: Arc::new(AtomicBool::new(true)),
            has_room: Arc::new(AtomicBool::new(true)),
            shares: Arc::default(),
            sequence: 0,
        };
        *cluster.net.favourite.lock().unwrap() = Some(1);
        cluster.start(1).await;
        cluster.start(2).await;
        let witness = WitnessRegistration { id: 7, address: "w".into(), token: String::new() };
        while cluster
            .leader()
            .await
            .change_registry(Change::SetWitness(Some(witness.clone())))
            .await
            .is_err()
        {}
        cluster.adjust_until(|membership| membership.witness.is_some()).await;
        let entry = cluster.commit().await;
        cluster.converge(entry).await;
        let leader = cluster.leader().await.status().id.0;
        (cluster, leader, 3 - leader)
    }

    pub async fn start(&mut self, id: u64) {
        let witness = Arc::clone(&self.witness);
        let has_room = Arc::clone(&self.has_room);
        let config = RaftConfig {
            bootstrap: (id < 3).then(|| (1..=2).map(|id| (NodeId(id), member(id))).collect()),
            peers: (1..=2).filter(|other| *other != id).map(NodeId).collect(),
            has_new_id: id == 3,
            heartbeat: Duration::from_millis(15),
            election: (Duration::from_millis(60), Duration::from_millis(120)),
            log: super::SMALL_LOG,
            compaction: Compaction {
                trigger_bytes: 1 << 30,
                keep_bytes: 200,
                keep_bytes_max: 1 << 30,
            },
            dial: Arc::new(move |registration| {
                let address = registration.address.clone();
                Arc::new(FakeClient { node: id, address, witness: Arc::clone(&witness) })
            }),
            check_room: Arc::new(move || {
                has_room.load(SeqCst).then_some(()).ok_or(io::ErrorKind::StorageFull.into())
            }),
            ..RaftConfig::new(NodeId(id), self.directories[&id].path())
        };
        let replica = TestReplica::empty();
        let disk = Arc::<HangingDisk>::default();
        let links = Arc::new(NetLinks { net: Arc::clone(&self.net), id });
        let raft = RaftNode::start_with(config, links, replica.clone(), disk.clone());
        let raft = raft.await.unwrap();
        self.net.join(id, &raft.inner.services);
        self.witness.lock().proxies.insert(id, Arc::clone(&raft.inner.services.witness_proxy));
        let node = raft.clone();
        let can_share = self.can_share.clone();
        let shares = self.shares.clone();
        let share = move || {
            shares.fetch_add(1, SeqCst);
            std::future::ready(can_share.load(SeqCst))
        };
        let loan = tokio::spawn(async move { node.manage_loan(share).await });
        self.nodes.insert(id, Running { raft, replica, disk, loan });
    }

    pub async fn stop(&mut self, id: u64) {
        let Running { raft, loan, .. } = self.nodes.remove(&id).unwrap();
        self.net.leave(id);
        loan.abort();
        raft.stop().await;
    }

    pub fn raft(&self, id: u64) -> &RaftNode {
        &self.nodes[&id].raft
    }

    pub fn record(&self) -> WitnessRecord {
        self.witness.lock().lender.record().clone()
    }

    pub fn holder(&self) -> Option<u64> {
        self.record().holder.map(|node| node.0)
    }

    pub fn allow_loan(&self, id: u64) {
        self.witness.lock().borrowers.insert(id);
    }

    /// The leader of the newest term.
    pub async fn leader(&self) -> RaftNode {
        let leader = || {
            let nodes =
                self.nodes.values().map(|node| (&node.raft, *node.raft.leadership().borrow()));
            let newest = nodes.max_by_key(|(_, now)| (now.term, now.is_leader));
            newest.filter(|(_, now)| now.first_entry_applied).map(|(raft, _)| raft.clone())
        };
        until("a leader", || leader().is_some()).await;
        leader().unwrap()
    }

    /// Does what the leader's maintenance does, until all nodes have such members.
    pub async fn adjust_until(&self, holds: impl Fn(&crate::Membership) -> bool) {
        let is_done = |node: &Running| {
            let membership = node.raft.membership().borrow().clone();
            !membership.joint && holds(&membership)
        };
        let adjust = async {
            loop {
                let step = self.leader().await.adjust_witness("test").await;
                if !step.is_ok_and(|was_taken| was_taken) && self.nodes.values().all(is_done) {
                    return;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_mins(1), adjust).await.unwrap();
    }

    pub fn next_id(&mut self) -> TransactionId {
        self.sequence += 1;
        TransactionId { node: NodeId(1), boot: Boot(1), sequence: self.sequence }
    }

    pub async fn commit(&mut self) -> EntryId {
        for _ in 0..60 {
            let command = Command::Abandon { id: self.next_id() };
            let leader = self.leader().await;
            let replica = &self.nodes[&leader.status().id.0].replica;
            let proposed = timeout(Duration::from_secs(1), replica.propose(&leader, command));
            if let Ok(Ok(entry)) = proposed.await {
                return entry;
            }
        }
        panic!("nothing was committed");
    }

    /// Waits until the log of each running node has this committed entry.
    pub async fn converge(&self, entry: EntryId) {
        let has_it = |node: &Running| node.raft.state().applied().index >= entry.index;
        until("all nodes to apply the entry", || self.nodes.values().all(has_it)).await;
        for log in self.nodes.values().map(|node| &node.raft.inner.log) {
            assert!(log.id_at(entry.index).is_none_or(|there| there == entry));
        }
    }

    /// Waits until the node has had time to borrow. It asks the witness once a second, even without a reason.
    pub async fn let_it_try(&self, id: u64) {
        let requests = || self.witness.lock().requests.get(&id).copied().unwrap_or(0);
        let before = requests();
        until("requests to the witness", || requests() >= before + 4).await;
    }
}
