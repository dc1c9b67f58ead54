//! A small cluster that tests can start, stop and query.
//!
//! Node 1 is elected at the start. No timer begins another election or ends a lease, however slow the machine is, unless a
//! test asks for [`World::use_default_timers`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid,
};
use litefs_py_logic::cluster::{Command, Commit, Payload};
use litefs_py_mesh::{
    Ca, Handlers, Listening, Mesh, MeshConfig, NoJoins, NoStreams, Peer, PeerEventKind,
};
use litefs_py_raft::testing::{TestDatabases, TestReplica};
use litefs_py_raft::{
    Compaction, LogConfig, Member, ProposeError, RaftConfig, RaftNode, StagedDirectory, StagedFiles,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

/// A generous timeout, which allows for a busy machine.
pub const SOON: Duration = Duration::from_mins(1);

const NEVER: (Duration, Duration) = (Duration::from_mins(30), Duration::from_hours(1));

pub struct Running {
    pub node: RaftNode,
    pub replica: Arc<TestReplica>,
    pub staged: Arc<dyn StagedFiles>,
    mesh: Mesh,
    listening: Listening,
    events: tokio::task::JoinHandle<()>,
}

pub struct World {
    ca: Ca,
    peers: Vec<Peer>,
    directories: BTreeMap<NodeId, TempDir>,
    pub running: BTreeMap<NodeId, Running>,
    durable: BTreeMap<NodeId, TestDatabases>,
    pub compaction: Compaction,
    /// How long a staged file stays that no entry refers to.
    pub retention: Duration,
    /// The election timeout is a random time between these two.
    election: (Duration, Duration),
    /// The nodes that have never run.
    newcomers: BTreeSet<NodeId>,
    /// The number of initial members.
    first: usize,
    pub sequence: u64,
}

pub async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut check: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + SOON;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(Instant::now() < deadline, "not in time: {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// Uses a separate loopback address, so that an outgoing connection from 127.0.0.1 cannot take the port meanwhile.
fn free_address() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    let listener = TcpListener::bind((ip, 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}

impl World {
    /// `first` of `all` nodes are members; none is started.
    pub fn new(first: usize, all: usize) -> Self {
        let ca = Ca::create("test").unwrap();
        let peers = (1..=all as u64).map(|id| Peer {
            id: NodeId(id),
            name: format!("node{id}"),
            address: free_address(),
        });
        let peers: Vec<_> = peers.collect();
        let directories = peers.iter().map(|peer| (peer.id, tempfile::tempdir().unwrap()));
        Self {
            ca,
            directories: directories.collect(),
            newcomers: peers.iter().map(|peer| peer.id).collect(),
            peers,
            running: BTreeMap::new(),
            durable: BTreeMap::new(),
            compaction: Compaction::default(),
            retention: Duration::ZERO,
            election: NEVER,
            first,
            sequence: 0,
        }
    }

    /// Starts three nodes, and returns them with their leader.
    pub async fn three() -> (Self, NodeId) {
        Self::new(3, 3).started().await
    }

    /// Starts the initial members, and returns them with their leader.
    pub async fn started(mut self) -> (Self, NodeId) {
        let ids: Vec<_> = self.peers.iter().take(self.first).map(|peer| peer.id).collect();
        for id in &ids {
            self.start_held(*id).await;
        }
        // A node votes only for a candidate that it reaches.
        until("all connections", || async {
            let mut pairs = ids.iter().flat_map(|a| ids.iter().map(move |b| (a, b)));
            let is_up = |a, b| self.running[a].mesh.peer_state(b) == Some(PeerEventKind::Up);
            pairs.all(|(a, b)| a == b || is_up(a, *b)).then_some(())
        })
        .await;
        for id in ids {
            self.node(id).allow_campaigning().await.unwrap();
        }
        let leader = self.leader().await;
        self.converged(leader).await;
        (self, leader)
    }

    /// The nodes that are started from now on elect a leader by themselves. On a busy machine they may do so at any time.
    pub fn use_default_timers(&mut self) {
        self.election = RaftConfig::new(NodeId(1), Path::new("")).election;
    }

    pub fn member(&self, id: NodeId) -> Member {
        let peer = self.peers.iter().find(|peer| peer.id == id).unwrap();
        Member { name: peer.name.clone(), address: peer.address.clone() }
    }

    pub async fn start(&mut self, id: NodeId) {
        self.start_held(id).await;
        self.node(id).allow_campaigning().await.unwrap();
    }

    async fn start_held(&mut self, id: NodeId) {
        let me = self.peers.iter().find(|peer| peer.id == id).unwrap().clone();
        let mesh = Mesh::new(MeshConfig {
            cluster: "test".into(),
            identity: self.ca.issue(&me.name).unwrap(),
            local: me,
            peers: self.peers.clone(),
            ca_pem: self.ca.certificate_pem().into(),
        })
        .unwrap();
        let directory = self.directories[&id].path();
        let staged: Arc<dyn StagedFiles> = Arc::new(
            StagedDirectory::open(&directory.join("staged"))
                .unwrap()
                .with_retention(self.retention),
        );
        let durable = self.durable.get(&id).cloned().unwrap_or_default();
        let replica = TestReplica::new(durable, Arc::clone(&staged));
        let members = self.peers.iter().take(self.first);
        let members: BTreeMap<_, _> = members.map(|peer| (peer.id, self.member(peer.id))).collect();
        let others = members.keys().copied().filter(|peer| *peer != id).collect();
        let newcomer = self.newcomers.remove(&id);
        let config = RaftConfig {
            bootstrap: (newcomer && id.0 == 1).then_some(members),
            has_new_id: newcomer,
            defers_campaigning: true,
            peers: others,
            // A thread that prepares files would outlive its node.
            log: LogConfig { segment: 1 << 16, background: false, ..LogConfig::default() },
            compaction: self.compaction,
            election: self.election,
            on_fatal: Arc::new(|why| println!("FATAL: {why}")),
            ..RaftConfig::new(id, directory)
        };
        let node =
            RaftNode::start(config, mesh.clone(), Arc::clone(&replica) as _, Arc::clone(&staged))
                .await
                .unwrap();
        let handlers = node.handlers();
        let handlers = Handlers {
            application: Arc::new(litefs_py_mesh::NoStreams),
            raft: handlers.raft(),
            bulk: handlers.bulk(),
            litefs: Arc::new(NoStreams),
            blocks: Arc::new(NoStreams),
            joins: Arc::new(NoJoins),
            rpc: Arc::new(handlers),
        };
        let mut news = mesh.peer_events();
        let listening = mesh.listen(handlers).await.unwrap();
        let told = node.clone();
        let events = tokio::spawn(async move {
            while let Ok(event) = news.recv().await {
                match event.kind {
                    PeerEventKind::Refused => told.peer_died(event.node),
                    PeerEventKind::Up => told.peer_came_back(event.node),
                    PeerEventKind::Broken => {}
                }
            }
        });
        let running = Running { node, replica, staged, mesh, listening, events };
        self.running.insert(id, running);
    }

    /// As if the process died: its connections break, its port is closed.
    pub async fn kill(&mut self, id: NodeId) {
        let Running { node, replica, mesh, listening, events, .. } =
            self.running.remove(&id).unwrap();
        events.abort();
        listening.stop().await;
        drop(mesh);
        // Only so that the directory can be opened again in the same process.
        node.stop().await;
        drop(node);
        self.durable.insert(id, replica.state.lock().durable.clone());
    }

    pub fn directory(&self, id: NodeId) -> &std::path::Path {
        self.directories[&id].path()
    }

    /// Its disk is lost, and it gets an empty one.
    pub fn wipe(&mut self, id: NodeId) {
        self.directories.insert(id, tempfile::tempdir().unwrap());
        self.durable.remove(&id);
    }

    pub fn node(&self, id: NodeId) -> &RaftNode {
        &self.running[&id].node
    }

    /// Waits until the newest term has a leader that knows everything that is committed.
    pub async fn leader(&self) -> NodeId {
        until("a leader", || async {
            let all = self.running.iter().map(|(id, one)| (*id, *one.node.leadership().borrow()));
            let (id, newest) = all.max_by_key(|(_, now)| (now.term, now.is_leader))?;
            newest.first_entry_applied.then_some(id)
        })
        .await
    }

    /// The next transaction of a database, as the leader knows it.
    pub fn commit(&mut self, leader: NodeId, name: &str, payload: Payload) -> Command {
        self.sequence += 1;
        let database = DatabaseName::from_path(name).unwrap();
        let state = self.node(leader).state();
        let present = state.database(&database);
        let base = present.map_or(Position::EMPTY, |present| present.position);
        let txid = Txid(base.txid.0 + 1);
        Command::Commit(Commit {
            id: TransactionId { node: leader, boot: Boot(1), sequence: self.sequence },
            incarnation: present.map(|present: &_| -> Incarnation { present.incarnation }),
            database,
            base,
            new: Position { txid, checksum: Checksum(Checksum::FLAG | txid.0) },
            page_size: 512,
            pages: 1,
            payload,
        })
    }

    /// Proposes a command on the leader, and waits until it is applied there.
    pub async fn propose(&self, leader: NodeId, command: Command) -> Result<EntryId, ProposeError> {
        let Running { node, replica, .. } = &self.running[&leader];
        replica.propose(node, command).await
    }

    /// Commits this many bytes, and waits until the leader has applied them.
    pub async fn write(&mut self, name: &str, bytes: usize) -> EntryId {
        let payload = Payload::Inline(Bytes::from(vec![self.sequence as u8; bytes]));
        let command = self.commit(self.leader().await, name, payload);
        // With the default timers a leader can be replaced, or refuse a proposal, which is then repeated.
        let patience = if self.election == NEVER { SOON } else { Duration::from_secs(1) };
        until("a commit", || async {
            let leader = self.leader().await;
            timeout(patience, self.propose(leader, command.clone())).await.ok()?.ok()
        })
        .await
    }

    /// Waits until all running nodes hold the same as the leader.
    pub async fn converged(&self, leader: NodeId) {
        until("all nodes the same", || async {
            let wanted = self.running[&leader].replica.databases();
            let state = self.node(leader).state();
            self.running
                .values()
                .all(|running| {
                    running.replica.databases() == wanted && *running.node.state() == *state
                })
                .then_some(())
        })
        .await;
    }
}
