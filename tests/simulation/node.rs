//! One node of the cluster, on the simulated machine and network. It has the real store, write path, locks, state
//! machine and Raft, and builds them with the daemon's own [`wiring`].

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use litefs_py_base::{Boot, DatabaseName, EntryId, Incarnation, NodeId, Position};
use litefs_py_blocks::Blocks;
use litefs_py_commit::file_api::Databases;
use litefs_py_commit::peers::{Group, GroupError, Leadership};
use litefs_py_commit::{AllDatabases, Arbiter, Service, Settings, WRITE_METHOD};
use litefs_py_files::Files;
use litefs_py_logic::cluster::{Command, State};
use litefs_py_members::{RaftPort, leadership_of};
use litefs_py_mesh::{HandlerError, Purpose, RpcHandler};
use litefs_py_node::wiring::{self, Wiring};
use litefs_py_raft::links::{Links, Stream};
use litefs_py_raft::{
    Applied, Compaction, IncomingDatabase, LogConfig, Member, OutgoingDatabase, PageReader,
    RaftConfig, RaftError, RaftHandlers, RaftNode, Replica,
};
use litefs_py_store::StoreError;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};

use crate::app::{COUNTS, add};
use crate::checker::Ledger;
use crate::kernel::Kernel;
use crate::net::{Life, Net, NetLinks};
use crate::os::threads;
use crate::requests::Daemon;
use crate::witness::SimWitness;

/// The exit code of a node that has halted, because a leader's history has forked from its own.
pub const HALTED: i32 = 78;

const COMPARISON_INTERVAL: Duration = Duration::from_millis(50);

/// What all nodes of a run have in common.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "a seed combines them freely")]
pub struct Plan {
    pub nodes: usize,
    pub has_witness: bool,
    /// Machines are restored, cloned or left off.
    pub has_machine_faults: bool,
    pub settings: Settings,
    pub compaction: Compaction,
    pub segment: u64,
    /// The worker threads of each node's runtime. 0 selects the single-threaded runtime.
    pub workers: usize,
    pub base: PathBuf,
    /// Mounts, and the applications on them, outlive their daemon.
    pub keeps_mount: bool,
    /// The longest pause of the programs that write ordinary files, in nanoseconds.
    pub file_pause_ns: u64,
    /// The nodes take an application from each other ([`crate::instances`]).
    pub has_application: bool,
}

/// The shared state of a run.
pub struct Sim {
    pub plan: Plan,
    pub work: crate::app::Work,
    pub net: Net,
    pub ledger: Mutex<Ledger>,
    /// The nodes that serve now.
    pub up: Mutex<BTreeMap<usize, Up>>,
    /// Mounts that outlive their daemon.
    pub kernels: Mutex<BTreeMap<usize, Arc<Kernel>>>,
}

impl Sim {
    /// To which simulated node the threads of a node's applications belong.
    pub fn applications_of(&self, node: usize) -> usize {
        if self.plan.keeps_mount { threads::APPLICATIONS + node } else { node }
    }

    /// Ends a mount, and kills the applications that use it.
    pub fn end_mount(&self, node: usize) {
        if let Some(kernel) = self.kernels.lock().unwrap().remove(&node) {
            threads::kill(self.applications_of(node));
            std::mem::forget(kernel);
        }
    }

    fn give_up_mount(&self, node: usize, why: &StoreError) {
        add(&COUNTS.not_resumed);
        crate::say(&format!("n{node}: its mount ends: {why}"));
        self.end_mount(node);
    }
}

/// A node that serves.
#[derive(Clone)]
pub struct Up {
    pub life: Life,
    pub runtime: Handle,
    pub calls: Arc<Calls>,
    pub databases: Arc<AllDatabases>,
    pub files: Arc<Files>,
    pub raft: Arc<RaftNode>,
    pub arbiter: Arc<Arbiter>,
    /// The kernel of the node's applications.
    pub kernel: Arc<Kernel>,
    pub stop: Arc<Mutex<Option<oneshot::Sender<()>>>>,
}

/// Answers the calls and streams of other nodes.
pub struct Calls {
    raft: RaftHandlers,
    writes: Service,
    log: Arc<RaftNode>,
    blocks: Arc<Blocks>,
}

impl Calls {
    pub async fn call(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> Result<Bytes, HandlerError> {
        if method == WRITE_METHOD {
            self.writes.call(from, &request).await
        } else if method == crate::instances::METHOD {
            crate::instances::answer(&self.log, &request).await
        } else {
            self.raft.call(from, method, request).await
        }
    }

    pub async fn stream(&self, from: NodeId, purpose: Purpose, stream: Stream) {
        if purpose == Purpose::Blocks {
            return self.blocks.serve(stream).await;
        }
        self.raft.serve(from, purpose, stream).await;
    }
}

/// The write path's [`Group`], on Raft and the simulated network.
struct SimGroup {
    me: NodeId,
    others: Vec<NodeId>,
    links: Arc<NetLinks>,
    raft: RaftPort,
    leadership: watch::Sender<Leadership>,
}

impl SimGroup {
    fn follow(self: &Arc<Self>, raft: &Arc<RaftNode>, sim: &Arc<Sim>) {
        let mut leadership = raft.leadership();
        if !self.raft.connect(raft) {
            return;
        }
        let group = Arc::clone(self);
        let sim = Arc::clone(sim);
        tokio::spawn(async move {
            loop {
                let now = *leadership.borrow_and_update();
                if now.is_leader {
                    sim.ledger.lock().unwrap().leads(group.links.me.node, now.term);
                }
                group.leadership.send_replace(leadership_of(now));
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        });
    }
}

impl Group for SimGroup {
    fn own_id(&self) -> NodeId {
        self.me
    }

    fn others(&self) -> Vec<NodeId> {
        self.others.clone()
    }

    fn works_alone(&self) -> bool {
        self.raft.get().is_some_and(|raft| raft.works_alone())
    }

    fn can_reach(&self, _: NodeId) -> bool {
        true
    }

    fn has_quorum_contact(&self) -> bool {
        self.raft.get().is_some_and(|raft| {
            let leads = raft.leadership().borrow().is_leader;
            !leads
                || raft.acknowledged_heartbeat_age().is_some_and(|age| age < Duration::from_secs(3))
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let raft = self.raft.running()?;
            Ok(raft.submit(self.me, term, command).await?)
        })
    }

    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        Box::pin(async move {
            let answer = self.links.call(to.0, WRITE_METHOD, request, timeout).await;
            answer.map_err(GroupError::call)
        })
    }

    fn keep_staged(&self, sha256: [u8; 32], len: u64) {
        self.raft.keep_staged(sha256, len);
    }

    fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(self.raft.fetch_staged(from, sha256, len))
    }

    fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, GroupError>> {
        Box::pin(self.raft.fetch_database(from, name, incarnation, at_least))
    }

    fn read_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, GroupError>> {
        Box::pin(self.raft.read_index(timeout))
    }

    fn lag_ms(&self) -> i64 {
        0
    }

    fn sync_committed_mark(&self) -> io::Result<()> {
        self.raft.sync_committed_mark()
    }
}

/// Passes Raft's calls on to the databases, and records them in the ledger.
struct Observed {
    databases: Arc<AllDatabases>,
    sim: Arc<Sim>,
    me: usize,
}

impl Replica for Observed {
    fn on_replay_start(&self, state: &State) -> io::Result<()> {
        self.sim.ledger.lock().unwrap().begins(self.me, state.applied().index);
        self.databases.on_replay_start(state)
    }

    fn applied(&self, applied: Applied) {
        let entry = applied.entry;
        let effect = applied.effect;
        self.sim.ledger.lock().unwrap().applied(self.me, entry, applied.command.as_ref(), effect);
        Replica::applied(&*self.databases, applied);
    }

    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        self.databases.make_durable(up_to)
    }

    fn open_for_sending(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        self.databases.open_for_sending(name, incarnation, at_least)
    }

    fn open_local_pages(&self, name: &DatabaseName) -> Option<Box<dyn PageReader>> {
        self.databases.open_local_pages(name)
    }

    fn is_at(&self, name: &DatabaseName, incarnation: Incarnation, position: Position) -> bool {
        self.databases.is_at(name, incarnation, position)
    }

    fn note_snapshot_begun(&self) {
        self.databases.note_snapshot_begun();
    }

    fn install_snapshot(
        &self,
        state: &State,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        add(&COUNTS.snapshots);
        self.sim.ledger.lock().unwrap().installs(self.me, state.applied().index);
        // A database in the snapshot may be ahead of the state, and has an index of its own.
        let mut databases = databases.inspect(|incoming| {
            self.sim.ledger.lock().unwrap().installs(self.me, incoming.index);
        });
        self.databases.install_snapshot(state, &mut databases)
    }
}

/// Starts a node's daemon on a thread of its own. The node appears in [`Sim::up`] when it runs.
pub fn start(sim: &Arc<Sim>, life: Life) {
    let before = threads::become_node(life.node);
    let sim = Arc::clone(sim);
    let thread = std::thread::Builder::new().name(format!("n{}", life.node));
    let _runs = thread.spawn(move || run(&sim, life)).unwrap();
    threads::become_node(before);
}

fn run(sim: &Arc<Sim>, life: Life) {
    let workers = sim.plan.workers;
    let mut builder =
        if workers == 0 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    if workers > 0 {
        builder.worker_threads(workers);
    }
    let runtime = builder.enable_time().build().unwrap();
    let ended = runtime.block_on(serve(sim, life));
    match ended {
        // The thread never returns, so nothing of the node is dropped.
        Ok(()) => threads::exit(0),
        Err(why) if matches!(why.downcast_ref(), Some(RaftError::Halted(_))) => {
            threads::exit(HALTED)
        }
        Err(why) => {
            crate::say(&format!("n{} ends: {why}", life.node));
            threads::exit(1)
        }
    }
}

/// Compares the node's files with its log, as the daemon's status does. That may find something only after a fork.
async fn compare_with_log(sim: Arc<Sim>, up: Up) {
    loop {
        tokio::time::sleep(COMPARISON_INTERVAL).await;
        let node = up.clone();
        let compare = move || node.databases.close_databases_of_other_history(&node.raft.state());
        let names = tokio::task::spawn_blocking(compare).await.unwrap_or_default();
        let mut ledger = sim.ledger.lock().unwrap();
        ledger.contradicting.retain(|(_, node)| *node != up.life.node);
        for name in names {
            let why = format!("n{}: the files of {name} contradict its log", up.life.node);
            ledger.forks("files match the log", &why);
            ledger.contradicting.insert((name.to_string(), up.life.node));
        }
    }
}

async fn serve(sim: &Arc<Sim>, life: Life) -> Result<(), Box<dyn Error>> {
    let plan = &sim.plan;
    let me = sim.net.id_of(life.node);
    let directory = plan.base.join(format!("n{}", life.node));
    let has_inherited_mount = sim.kernels.lock().unwrap().contains_key(&life.node);
    let socket = directory.join("api.sock");
    let (store, recovered) = wiring::open_store(&directory, &socket, has_inherited_mount, |why| {
        sim.give_up_mount(life.node, why);
    })?;
    for (aside, why) in &recovered.set_aside {
        let why = format!("n{}: {}: {why}", life.node, aside.directory.display());
        sim.ledger.lock().unwrap().damaged(life.node, &why);
    }
    let staged = wiring::open_staged(&directory)?;
    let links = Arc::new(NetLinks { net: sim.net.clone(), me: life });
    let ids: Vec<NodeId> = (1..=plan.nodes as u64).map(NodeId).collect();
    let group = Arc::new(SimGroup {
        me,
        others: ids.iter().copied().filter(|id| *id != me).collect(),
        links: Arc::clone(&links),
        raft: RaftPort::new(Arc::clone(&staged)),
        leadership: watch::Sender::new(Leadership::default()),
    });
    let wiring = Wiring {
        data_dir: &directory,
        socket: &socket,
        boot: Boot(life.life),
        settings: plan.settings,
        group: group.clone(),
        links: links.clone(),
    };
    let name_of = |id: NodeId| Some(format!("n{}", id.0));
    let (databases, blocks) = wiring.build(store, recovered.databases, name_of);
    let daemon =
        Daemon { life: life.life, databases: Arc::clone(&databases) as Arc<dyn Databases> };
    let inherited = sim.kernels.lock().unwrap().get(&life.node).cloned();
    if let Some(kernel) = &inherited {
        databases.resume()?;
        kernel.resume(&daemon);
    } else {
        databases.resume_without_mount()?;
    }
    let writes = wiring::create_write_service(&databases);
    let arbiter = Arc::clone(&writes.arbiter);
    let (fatal, mut failed) = watch::channel(None);
    let member = |id: &NodeId| (*id, Member { name: format!("n{}", id.0), address: String::new() });
    let witness = Arc::new(SimWitness(Arc::clone(&links)));
    let config = RaftConfig {
        dial: Arc::new(move |_| witness.clone()),
        bootstrap: Some(ids.iter().map(member).collect()),
        peers: ids.iter().copied().filter(|id| *id != me).collect(),
        log: LogConfig { segment: plan.segment, cache: plan.segment / 2, ..LogConfig::default() },
        compaction: plan.compaction,
        on_fatal: Arc::new(move |why| {
            fatal.send_replace(Some(why));
        }),
        ..RaftConfig::new(me, directory.join("raft"))
    };
    let replica = Arc::new(Observed {
        databases: Arc::clone(&databases),
        sim: Arc::clone(sim),
        me: life.node,
    });
    let raft = RaftNode::start_with(config, links, replica, staged).await;
    let raft = Arc::new(raft?);
    let mut halted = raft.halted();
    tokio::spawn(async move {
        if halted.wait_for(Option::is_some).await.is_ok() {
            threads::exit(HALTED);
        }
    });
    group.follow(&raft, sim);
    let calls = Arc::new(Calls {
        raft: raft.handlers(),
        writes,
        log: Arc::clone(&raft),
        blocks: Arc::clone(&blocks),
    });
    tokio::spawn(Arc::clone(&arbiter).run());
    // The node answers other nodes from now on, and its applications a little later.
    let (stop, stops) = oneshot::channel();
    let kernel = inherited
        .clone()
        .unwrap_or_else(|| Kernel::new((!plan.keeps_mount).then(|| daemon.clone())));
    // The programs that write files end with their daemon, so none of them has a file open.
    let files = Files::load(
        Arc::clone(&databases),
        blocks,
        directory.join("files"),
        crate::files::PERMISSIONS,
        crate::files::TIMING,
        litefs_py_files::Start::NewMount,
    );
    let up = Up {
        files: files?,
        life,
        runtime: Handle::current(),
        calls,
        databases: Arc::clone(&databases),
        raft: Arc::clone(&raft),
        arbiter,
        kernel: Arc::clone(&kernel),
        stop: Arc::new(Mutex::new(Some(stop))),
    };
    sim.up.lock().unwrap().insert(life.node, up.clone());
    if plan.has_witness {
        crate::witness::begin(&up);
    }
    wiring::begin_to_serve(&databases).await?;
    if !databases.lost().is_empty() {
        sim.ledger.lock().unwrap().damaged(life.node, &format!("n{}: databases lost", life.node));
    }
    tokio::spawn(Arc::clone(&databases).fetch_lost());
    tokio::spawn(compare_with_log(Arc::clone(sim), up.clone()));
    if plan.keeps_mount {
        kernel.serve(&daemon);
        sim.kernels.lock().unwrap().insert(life.node, Arc::clone(&kernel));
    }
    if inherited.is_some() {
        add(&COUNTS.resumed);
    } else {
        crate::app::begin(sim, &up);
    }
    crate::files::begin(sim, &up);
    crate::instances::begin(sim, &up);
    tokio::select! {
        _ = stops => {}
        why = failed.wait_for(Option::is_some) => {
            return Err(why.ok().and_then(|why| why.clone()).unwrap_or_default().into());
        }
    }
    // A clean stop hands leadership over first.
    if raft.leadership().borrow().is_leader {
        let status = raft.status();
        let voters = status.peers.into_iter().filter(|(id, _)| status.voters.contains(id));
        if let Some((to, _)) = voters.max_by_key(|(_, progress)| progress.matched) {
            let _handed =
                tokio::time::timeout(Duration::from_secs(3), raft.transfer_leadership(to)).await;
        }
    }
    if plan.keeps_mount {
        wiring::pause_for_restart(&databases, move || kernel.leave()).await?;
    }
    let up_to = *databases.applied().borrow();
    let durable = tokio::task::spawn_blocking(move || databases.make_durable(up_to));
    let _durable = tokio::time::timeout(Duration::from_secs(3), durable).await;
    let _stopped = tokio::time::timeout(Duration::from_secs(3), raft.stop()).await;
    Ok(())
}
