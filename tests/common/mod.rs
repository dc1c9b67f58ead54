//! Several nodes in one process over one log kept in memory: the real mount, write path, locks,
//! state machine and store; no Raft and no network.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::missing_panics_doc, dead_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use litefs_py_base::{Boot, DatabaseName, EntryId, Incarnation, NodeId, SystemClock};
use litefs_py_blocks::Blocks;
use litefs_py_commit::peers::{Group, GroupError, Leadership};
use litefs_py_commit::{AllDatabases, Arbiter, Database, Fetching, Service, Settings, Shared};
use litefs_py_files::{Files, Permissions, Timing};
use litefs_py_logic::cluster::{Command, State};
use litefs_py_mesh::Purpose;
use litefs_py_mount::{Mount, MountConfig};
use litefs_py_raft::links::{LinkError, Links, Stream};
use litefs_py_raft::{Content, IncomingDatabase, Replica, SnapshotDatabase};
use litefs_py_store::Store;
use tokio::sync::watch;

mod client;
pub use client::Client;

/// The log that all nodes share, and who is cut off from it.
pub struct Log {
    inner: Mutex<Inner>,
    leadership: watch::Sender<Leadership>,
    /// A sync of the commit mark waits for this lock.
    pub mark: Mutex<()>,
    /// The number of syncs of the commit mark that have begun.
    pub mark_syncs: AtomicUsize,
}

struct Inner {
    entries: Vec<Command>,
    state: State,
    nodes: BTreeMap<NodeId, Arc<Node>>,
    /// Nodes that neither make nor answer calls for now.
    cut: BTreeSet<NodeId>,
    /// Nodes that get no entries for now.
    withheld: BTreeSet<NodeId>,
    given: BTreeMap<NodeId, usize>,
    /// The log accepts no proposal.
    stopped: bool,
    /// The number of refused proposals.
    refused: usize,
    /// Staged files are on their way, and do not arrive.
    staging_held: bool,
    /// The number of transactions that wait for their staged file.
    staging: usize,
}

pub struct Node {
    pub id: NodeId,
    pub databases: Arc<AllDatabases>,
    service: Service,
    state: Mutex<State>,
    _arbiter: Arc<Arbiter>,
    mount: Mutex<Option<Mount>>,
    pub path: PathBuf,
}

struct LogGroup {
    me: NodeId,
    /// As this node sees it: ready only where it leads itself.
    leadership: watch::Sender<Leadership>,
    log: Weak<Log>,
    others: Vec<NodeId>,
}

impl Log {
    fn append(&self, term: u64, command: Command) -> Result<(), GroupError> {
        let mut inner = self.inner.lock().unwrap();
        if inner.stopped || self.leadership.borrow().term != term {
            inner.refused += 1;
            return Err(GroupError::call("not the leader"));
        }
        inner.entries.push(command);
        self.give(&mut inner);
        Ok(())
    }

    fn give(&self, inner: &mut Inner) {
        let term = self.leadership.borrow().term;
        for (id, node) in &inner.nodes {
            if inner.withheld.contains(id) {
                continue;
            }
            let given = inner.given.entry(*id).or_default();
            while *given < inner.entries.len() {
                let command = &inner.entries[*given];
                *given += 1;
                let entry = EntryId { term, index: *given as u64 };
                let effect = node.state.lock().unwrap().apply(entry, command);
                node.databases.log_entries().apply(entry, Some(command), Some(effect));
            }
        }
    }
}

/// These tests write no large files, so no block travels.
struct NoLinks;

impl Links for NoLinks {
    fn call(
        &self,
        _: u64,
        _: u8,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async { Err(LinkError::new("there is no network")) })
    }

    fn stream(&self, _: u64, _: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>> {
        Box::pin(async { Err(LinkError::new("there is no network")) })
    }
}

impl Group for LogGroup {
    fn me(&self) -> NodeId {
        self.me
    }

    fn others(&self) -> Vec<NodeId> {
        self.others.clone()
    }

    fn reaches(&self, _: NodeId) -> bool {
        true
    }

    fn in_touch(&self) -> bool {
        true
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let log = self.log.upgrade().ok_or("gone").map_err(GroupError::call)?;
            log.append(term, command)
        })
    }

    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        Box::pin(async move {
            let log = self.log.upgrade().ok_or("gone").map_err(GroupError::call)?;
            let node = {
                let inner = log.inner.lock().unwrap();
                if inner.cut.contains(&to) || inner.cut.contains(&self.me) {
                    return Err(GroupError::call("unreachable"));
                }
                inner.nodes.get(&to).cloned().ok_or("unknown").map_err(GroupError::call)?
            };
            tokio::time::timeout(timeout, node.service.call(self.me, &request))
                .await
                .map_err(|_| GroupError::call("timed out"))?
                .map_err(GroupError::call)
        })
    }

    fn keep_staged(&self, _sha256: [u8; 32], _len: u64) {}

    fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        _len: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let log = self.log.upgrade().ok_or("gone").map_err(GroupError::call)?;
            log.inner.lock().unwrap().staging += 1;
            while log.inner.lock().unwrap().staging_held {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let mut inner = log.inner.lock().unwrap();
            inner.staging -= 1;
            let source = inner.nodes[&from].databases.shared().staged_path(&sha256);
            for node in inner.nodes.values() {
                let to = node.databases.shared().staged_path(&sha256);
                if !to.exists() {
                    std::fs::copy(&source, &to).map_err(GroupError::call)?;
                }
            }
            Ok(())
        })
    }

    fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, GroupError>> {
        Box::pin(async move {
            let log = self.log.upgrade().ok_or("gone").map_err(GroupError::call)?;
            let node = log
                .inner
                .lock()
                .unwrap()
                .nodes
                .get(&from)
                .cloned()
                .ok_or("unknown")
                .map_err(GroupError::call)?;
            let found = node.databases.database(&name, incarnation, at_least);
            let found = found.map_err(GroupError::call)?;
            let SnapshotDatabase { name, incarnation, index, reader } = found;
            Ok(IncomingDatabase { name, incarnation, index, content: Content::Ltx(reader) })
        })
    }

    fn read_index(&self, _timeout: Duration) -> BoxFuture<'_, Result<u64, GroupError>> {
        Box::pin(async move {
            let log = self.log.upgrade().ok_or("gone").map_err(GroupError::call)?;
            let inner = log.inner.lock().unwrap();
            if inner.stopped {
                Err(GroupError::call("no quorum"))
            } else {
                Ok(inner.entries.len() as u64)
            }
        })
    }

    fn lag_ms(&self) -> i64 {
        0
    }

    fn sync_committed_mark(&self) -> std::io::Result<()> {
        if let Some(log) = self.log.upgrade() {
            log.mark_syncs.fetch_add(1, Ordering::SeqCst);
            drop(log.mark.lock());
        }
        Ok(())
    }
}

/// The nodes, each mounted in a directory of its own. Unmounted when dropped.
pub struct Cluster {
    pub log: Arc<Log>,
    pub nodes: Vec<Arc<Node>>,
    pub directory: tempfile::TempDir,
}

impl Cluster {
    pub fn start(count: u64, settings: Settings) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let leadership = Leadership { term: 1, leader: Some(NodeId(1)), ready: true };
        let log = Arc::new(Log {
            inner: Mutex::new(Inner {
                entries: Vec::new(),
                state: State::default(),
                nodes: BTreeMap::new(),
                cut: BTreeSet::new(),
                withheld: BTreeSet::new(),
                given: BTreeMap::new(),
                stopped: false,
                refused: 0,
                staging_held: false,
                staging: 0,
            }),
            leadership: watch::Sender::new(leadership),
            mark: Mutex::default(),
            mark_syncs: AtomicUsize::new(0),
        });
        let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let nodes: Vec<Arc<Node>> =
            ids.iter().map(|id| Self::node(*id, &ids, &log, directory.path(), settings)).collect();
        for node in &nodes {
            log.inner.lock().unwrap().nodes.insert(node.id, Arc::clone(node));
        }
        Self { log, nodes, directory }
    }

    fn node(
        id: NodeId,
        ids: &[NodeId],
        log: &Arc<Log>,
        directory: &std::path::Path,
        settings: Settings,
    ) -> Arc<Node> {
        let data = directory.join(format!("n{}/data", id.0));
        let path = directory.join(format!("n{}/mount", id.0));
        for made in [&data, &path, &data.join("staged")] {
            std::fs::create_dir_all(made).unwrap();
        }
        let (group, databases, arbiter) = Self::databases(id, ids, log, &data, settings);
        databases.begin_to_serve().unwrap();
        let service = Service {
            group,
            arbiter: Arc::clone(&arbiter),
            databases: Arc::clone(&databases),
            fetching: Fetching::default(),
        };
        let defaults = Permissions { mode: libc::S_IFREG | 0o660, uid: 0, gid: 0 };
        let files = Files::load(
            Arc::clone(&databases),
            Blocks::new(
                databases.shared().group.me(),
                data.join("blocks"),
                Arc::new(NoLinks),
                databases.shared().runtime.clone(),
            ),
            data.join("files"),
            defaults,
            Timing::default(),
            false,
        )
        .unwrap();
        files.start(Duration::ZERO).unwrap();
        let config = MountConfig {
            path: path.clone(),
            owner: 0,
            group: 0,
            mode: 0o660,
            allow_other: true,
            exec: true,
            passthrough: true,
            immutable: false,
            helper: None,
            data,
            files: Some(files),
            first_handle: 1,
        };
        let mount = Mount::start(config, Arc::clone(&databases) as _)
            .expect("the tests of the write path need root and /dev/fuse");
        Arc::new(Node {
            id,
            databases,
            service,
            state: Mutex::default(),
            _arbiter: arbiter,
            mount: Mutex::new(Some(mount)),
            path,
        })
    }

    /// Builds the parts that a node needs before applications can use it.
    fn databases(
        id: NodeId,
        ids: &[NodeId],
        log: &Arc<Log>,
        data: &std::path::Path,
        settings: Settings,
    ) -> (Arc<dyn Group>, Arc<AllDatabases>, Arc<Arbiter>) {
        let others: Vec<NodeId> = ids.iter().copied().filter(|other| *other != id).collect();
        let runtime = tokio::runtime::Handle::current();
        let seen = Self::follow(id, log, &runtime);
        let group: Arc<dyn Group> =
            Arc::new(LogGroup { me: id, leadership: seen, log: Arc::downgrade(log), others });
        let staged = data.join("staged");
        let shared = Shared::new(Arc::clone(&group), runtime.clone(), Boot(1), settings, staged);
        let (store, recovered) = Store::open(data, SystemTime::now()).unwrap();
        let names = Box::new(|id: NodeId| Some(format!("n{}", id.0)));
        let databases = AllDatabases::new(&shared, store, recovered.databases, names);
        let arbiter = databases.with_arbiter(Arc::new(SystemClock::default()));
        runtime.spawn(Arc::clone(&arbiter).run());
        (group, databases, arbiter)
    }

    /// A node that begins with nothing, and that nobody uses yet: it gets the log's entries by `more`.
    pub fn newcomer(&self, settings: Settings) -> Newcomer {
        let id = NodeId(99);
        let data = self.directory.path().join("n99/data");
        std::fs::create_dir_all(data.join("staged")).unwrap();
        let (_, databases, arbiter) = Self::databases(id, &[id], &self.log, &data, settings);
        Newcomer {
            log: Arc::clone(&self.log),
            databases,
            _arbiter: arbiter,
            state: State::default(),
            given: 0,
        }
    }

    fn follow(
        id: NodeId,
        log: &Arc<Log>,
        runtime: &tokio::runtime::Handle,
    ) -> watch::Sender<Leadership> {
        let seen_by = move |mut leadership: Leadership| {
            leadership.ready = leadership.ready && leadership.leader == Some(id);
            leadership
        };
        let seen = watch::Sender::new(seen_by(*log.leadership.borrow()));
        let sender = seen.clone();
        let mut changes = log.leadership.subscribe();
        runtime.spawn(async move {
            while changes.changed().await.is_ok() {
                sender.send_replace(seen_by(*changes.borrow_and_update()));
            }
        });
        seen
    }

    /// The database's path on a node, from 1.
    pub fn path(&self, node: usize, name: &str) -> PathBuf {
        self.nodes[node - 1].path.join(name)
    }

    pub fn database(&self, node: usize, name: &str) -> Arc<Database> {
        self.nodes[node - 1].databases.find(&DatabaseName::new(name).unwrap()).unwrap()
    }

    /// The cluster state that a node has derived from the log.
    pub fn state(&self, node: usize) -> State {
        self.nodes[node - 1].state.lock().unwrap().clone()
    }

    /// Neither entries nor calls reach the node until [`Self::heal`].
    pub fn cut(&self, node: u64) {
        self.withhold_log(node);
        self.log.inner.lock().unwrap().cut.insert(NodeId(node));
    }

    /// The node gets no entries, like one that needs a snapshot. It can still ask for locks and propose.
    pub fn withhold_log(&self, node: u64) {
        self.log.inner.lock().unwrap().withheld.insert(NodeId(node));
    }

    /// The node has installed a snapshot with this state, and gets the entries after it.
    pub fn resume_log_after(&self, node: u64, state: State) {
        let mut inner = self.log.inner.lock().unwrap();
        inner.given.insert(NodeId(node), usize::try_from(state.applied().index).unwrap());
        *inner.nodes[&NodeId(node)].state.lock().unwrap() = state;
        drop(inner);
        self.heal();
    }

    pub fn heal(&self) {
        let mut inner = self.log.inner.lock().unwrap();
        inner.cut.clear();
        inner.withheld.clear();
        self.log.give(&mut inner);
    }

    /// No quorum: nothing is committed until it is back.
    pub fn stop_log(&self, stopped: bool) {
        self.log.inner.lock().unwrap().stopped = stopped;
    }

    /// The number of refused proposals.
    pub fn refused(&self) -> usize {
        self.log.inner.lock().unwrap().refused
    }

    /// Delays the transfer of staged files until they are released.
    pub fn hold_staging(&self, held: bool) {
        self.log.inner.lock().unwrap().staging_held = held;
    }

    pub fn staging(&self) -> usize {
        self.log.inner.lock().unwrap().staging
    }

    pub fn lead(&self, node: u64) {
        self.log.leadership.send_modify(|leadership| {
            leadership.term += 1;
            leadership.leader = Some(NodeId(node));
        });
    }

    pub fn entries(&self) -> usize {
        self.log.inner.lock().unwrap().entries.len()
    }
}

/// A node that is not mounted yet.
pub struct Newcomer {
    log: Arc<Log>,
    pub databases: Arc<AllDatabases>,
    _arbiter: Arc<Arbiter>,
    state: State,
    given: usize,
}

impl Newcomer {
    /// Delivers the log's entries up to this one. Returns before they are applied.
    pub fn more(&mut self, up_to: usize) {
        let inner = self.log.inner.lock().unwrap();
        for command in &inner.entries[self.given..up_to] {
            self.given += 1;
            let entry = EntryId { term: 1, index: self.given as u64 };
            let effect = self.state.apply(entry, command);
            self.databases.log_entries().apply(entry, Some(command), Some(effect));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            if let Some(mount) = node.mount.lock().unwrap().take() {
                mount.stop().unwrap();
            }
        }
        self.log.inner.lock().unwrap().nodes.clear();
    }
}

/// Waits for a condition, with a deadline.
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(40);
    while !condition() {
        assert!(Instant::now() < deadline, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Runs the sqlite3 shell on a database, and returns its output or its error.
pub fn sqlite(path: &std::path::Path, sql: &str) -> Result<String, String> {
    let output = std::process::Command::new("sqlite3")
        .args(["-batch", "-cmd", ".timeout 20000"])
        .arg(path)
        .arg(sql)
        .output()
        .expect("the sqlite3 shell is installed");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() && output.stderr.is_empty() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}
