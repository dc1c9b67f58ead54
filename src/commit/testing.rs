//! A test harness for this crate and those above it: nodes in one process, over a log in memory.
//!
//! A [`TestNode`] has the real write path, locks, state machine and store, but no Raft, no network and no FUSE mount.
//! Its [`TestGroup`] stands in for Raft, and appends each proposal to a [`TestLog`] that all nodes share and apply at
//! once. A test injects [`Faults`] there. [`JournalWriter`] plays an application, by making the file operations that
//! SQLite would.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, clippy::missing_errors_doc)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use crate::consensus::group::{Group, GroupError, Leadership};
use crate::consensus::rpc::ProposeCall;
use crate::database::{Database, Shared};
use crate::databases::AllDatabases;
use crate::file_api::{
    Access, DatabaseFiles, Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer,
};
use crate::service::{Service, StagedFetches};
use crate::settings::Settings;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{Boot, DatabaseName, EntryId, Incarnation, NodeId, SystemClock};
use litefs_py_logic::cluster::{Command, State};
use litefs_py_logic::sqlite::journal::JournalHeader;
use litefs_py_logic::sqlite::locks::{PENDING, RESERVED, SHARED_FIRST, SHARED_SIZE};
use litefs_py_mesh::Call;
use litefs_py_raft::IncomingDatabase;
use litefs_py_raft::testing::copy_database;
use litefs_py_store::{OwnConnection, OwnPages, OwnTransaction, Store};

/// The node that leads at first.
pub const ME: NodeId = NodeId(1);

/// Only a test that fails waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// The name of the database at this path.
pub fn name(name: &str) -> DatabaseName {
    DatabaseName::from_path(name).unwrap()
}

/// Waits until the condition is true.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// What a test does to the nodes of a [`TestLog`].
#[derive(Default)]
pub struct Faults {
    /// These nodes neither make nor answer calls.
    pub cut: BTreeSet<NodeId>,
    /// These nodes get no entries, like one that needs a snapshot.
    pub withheld: BTreeSet<NodeId>,
    /// The log accepts no proposal.
    pub lacks_quorum: bool,
    /// Staged files, which have the transactions that are too large for a log entry, do not arrive.
    pub holds_staging: bool,
}

/// The log that the nodes of a test share. Each entry is applied at once on all nodes.
#[derive(Default)]
pub struct TestLog {
    entries: Mutex<Vec<(EntryId, Command)>>,
    groups: Mutex<BTreeMap<NodeId, Weak<TestGroup>>>,
    pub faults: Mutex<Faults>,
    /// The number of refused proposals.
    pub refused: AtomicUsize,
    /// The number of fetches of staged files that have begun.
    pub stagings: AtomicUsize,
    /// A sync of the commit mark, the log's commit index on disk, waits for this lock. A test holds it to delay the
    /// sync.
    pub mark: Mutex<()>,
    /// The number of syncs of the commit mark that have begun.
    pub mark_syncs: AtomicUsize,
}

impl TestLog {
    pub fn last_index(&self) -> u64 {
        self.entries.lock().len() as u64
    }

    fn groups(&self) -> Vec<Arc<TestGroup>> {
        self.groups.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn service(&self, node: NodeId) -> Option<Arc<Service>> {
        self.groups.lock().get(&node)?.upgrade()?.service.get()?.upgrade()
    }

    fn deliver(&self, entries: &[(EntryId, Command)]) {
        let withheld = self.faults.lock().withheld.clone();
        for group in self.groups().iter().filter(|group| !withheld.contains(&group.me)) {
            group.apply(entries);
        }
    }

    /// Ends all faults, and gives each node the entries after its state.
    pub fn heal(&self) {
        let entries = self.entries.lock();
        *self.faults.lock() = Faults::default();
        self.deliver(&entries);
    }

    /// Begins the next term.
    pub fn elect(&self, leader: NodeId) {
        for group in self.groups() {
            let term = group.leadership.borrow().term + 1;
            let ready = group.me == leader;
            group.leadership.send_replace(Leadership { term, leader: Some(leader), ready });
        }
    }
}

/// One node's access to a [`TestLog`]. It records the node's proposals and calls. A call to a member that is no
/// [`TestNode`] gets an empty answer of success.
pub struct TestGroup {
    me: NodeId,
    pub log: Arc<TestLog>,
    leadership: watch::Sender<Leadership>,
    pub others: Mutex<Vec<NodeId>>,
    pub in_touch: AtomicBool,
    pub proposed: Mutex<Vec<Command>>,
    pub calls: watch::Sender<Vec<Bytes>>,
    /// The cluster's state machine, after the entries that the node has got.
    pub state: Mutex<State>,
    service: OnceLock<Weak<Service>>,
}

impl TestGroup {
    /// The group of [`ME`] alone.
    pub fn new(leadership: watch::Sender<Leadership>) -> Self {
        Self {
            me: ME,
            log: Arc::default(),
            leadership,
            others: Mutex::default(),
            in_touch: AtomicBool::new(true),
            proposed: Mutex::default(),
            calls: watch::Sender::default(),
            state: Mutex::default(),
            service: OnceLock::new(),
        }
    }

    /// Makes a command the next entry of the log.
    pub fn append(&self, command: &Command) {
        let term = self.leadership.borrow().term;
        let mut entries = self.log.entries.lock();
        let entry = EntryId { term, index: entries.len() as u64 + 1 };
        entries.push((entry, command.clone()));
        self.log.deliver(&entries);
    }

    /// Gives a withheld node the entries up to this one. It returns before readers of its databases see them.
    pub fn apply_up_to(&self, index: u64) {
        self.apply(&self.log.entries.lock()[..index as usize]);
    }

    fn apply(&self, entries: &[(EntryId, Command)]) {
        let Some(service) = self.log.service(self.me) else { return };
        let mut state = self.state.lock();
        for (entry, command) in entries.iter().skip(state.applied().index as usize) {
            let effect = state.apply_command(*entry, command);
            service.databases.entry_applier().apply(*entry, Some(command), Some(effect));
        }
    }

    fn staged_path(&self, node: NodeId, sha256: [u8; 32]) -> Option<PathBuf> {
        Some(self.log.service(node)?.databases.shared().staged_path(&sha256))
    }
}

impl Group for TestGroup {
    fn own_id(&self) -> NodeId {
        self.me
    }

    fn others(&self) -> Vec<NodeId> {
        self.others.lock().clone()
    }

    fn can_reach(&self, _: NodeId) -> bool {
        true
    }

    fn has_quorum_contact(&self) -> bool {
        self.in_touch.load(Ordering::SeqCst)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        if self.log.faults.lock().lacks_quorum || self.leadership.borrow().term != term {
            self.log.refused.fetch_add(1, Ordering::SeqCst);
            return async { Err(GroupError::call("not the leader")) }.boxed();
        }
        self.proposed.lock().push(command.clone());
        self.append(&command);
        async { Ok(()) }.boxed()
    }

    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        self.calls.send_modify(|calls| calls.push(request.clone()));
        Box::pin(async move {
            if !self.log.faults.lock().cut.is_disjoint(&[self.me, to].into()) {
                return Err(GroupError::call("unreachable"));
            }
            let Some(service) = self.log.service(to) else {
                return Ok(ProposeCall::write_answer(&()).unwrap());
            };
            let answer = tokio::time::timeout(timeout, service.call(self.me, &request)).await;
            answer.map_err(GroupError::call)?.map_err(GroupError::call)
        })
    }

    fn keep_staged(&self, _: [u8; 32], _: u64) {}

    /// Copies the file to all nodes, as Raft would before they apply its entry.
    fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        _: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            self.log.stagings.fetch_add(1, Ordering::SeqCst);
            while self.log.faults.lock().holds_staging {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let source = self.staged_path(from, sha256).ok_or(GroupError::Starting)?;
            let groups = self.log.groups();
            let paths = groups.iter().filter_map(|group| self.staged_path(group.me, sha256));
            for path in paths.filter(|path| !path.exists()) {
                std::fs::copy(&source, path).map_err(GroupError::call)?;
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
            let databases = &self.log.service(from).ok_or(GroupError::Starting)?.databases;
            copy_database(
                &**databases,
                &name,
                (incarnation, at_least),
                &databases.shared().staging_directory,
            )
            .map_err(GroupError::call)
        })
    }

    fn read_index(&self, _: Duration) -> BoxFuture<'_, Result<u64, GroupError>> {
        Box::pin(async {
            let lacks_quorum = self.log.faults.lock().lacks_quorum;
            if lacks_quorum {
                Err(GroupError::call("no quorum"))
            } else {
                Ok(self.log.last_index())
            }
        })
    }

    fn lag_ms(&self) -> i64 {
        0
    }

    fn sync_committed_mark(&self) -> std::io::Result<()> {
        self.log.mark_syncs.fetch_add(1, Ordering::SeqCst);
        drop(self.log.mark.lock());
        Ok(())
    }
}

/// A node with a store in a temporary directory.
pub struct TestNode {
    /// The runtime is dropped first, so that no task outlives the files.
    pub runtime: Runtime,
    pub databases: Arc<AllDatabases>,
    pub group: Arc<TestGroup>,
    _service: Arc<Service>,
    pub directory: TempDir,
}

impl TestNode {
    /// A node of this log that has not begun to serve.
    pub fn join(log: &Arc<TestLog>, me: NodeId, others: Vec<NodeId>, settings: Settings) -> Self {
        let directory = TempDir::new().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let leadership = Leadership { term: 1, leader: Some(ME), ready: me == ME };
        let alone = TestGroup::new(watch::Sender::new(leadership));
        let group =
            Arc::new(TestGroup { me, log: Arc::clone(log), others: others.into(), ..alone });
        let staged = directory.path().join("staged");
        std::fs::create_dir(&staged).unwrap();
        let socket = staged.with_file_name("api.sock");
        let shared =
            Shared::new(group.clone(), runtime.handle().clone(), Boot(1), settings, staged, socket);
        let (store, recovered) = Store::open(directory.path(), SystemTime::now()).unwrap();
        let names = Box::new(|node: NodeId| Some(format!("n{}", node.0)));
        let databases = AllDatabases::new(&shared, store, recovered.databases, names);
        let arbiter = databases.create_arbiter(Arc::new(SystemClock::default()));
        let service = Arc::new(Service {
            group: group.clone(),
            arbiter: Arc::clone(&arbiter),
            databases: Arc::clone(&databases),
            fetching: StagedFetches::default(),
        });
        group.service.set(Arc::downgrade(&service)).unwrap();
        log.groups.lock().insert(me, Arc::downgrade(&group));
        runtime.spawn(arbiter.run());
        Self { runtime, databases, group, _service: service, directory }
    }

    /// A node that is its own leader, and has not begun to serve.
    pub fn replaying() -> Self {
        let settings = Settings { lock_wait: TIMEOUT, turn_to_wal: false, ..Settings::default() };
        Self::join(&Arc::default(), ME, Vec::new(), settings)
    }

    /// A node that is its own leader, and is open to applications.
    pub fn serving() -> Self {
        let node = Self::replaying();
        node.databases.begin_to_serve().unwrap();
        node
    }

    pub fn state(&self) -> State {
        self.group.state.lock().clone()
    }

    /// The databases of `state` as they are now, in the order in which another node installs them.
    pub fn snapshot(&self, state: &State) -> Vec<IncomingDatabase> {
        let copies = state.databases().map(|(name, at)| {
            let wanted = (at.incarnation, state.applied().index);
            copy_database(&*self.databases, name, wanted, self.directory.path()).unwrap()
        });
        let mut databases: Vec<_> = copies.collect();
        databases.sort_by_key(|database| !database.name.is_tree());
        databases
    }

    /// Makes a transaction with the daemon's own SQLite, without committing it.
    pub fn transaction(&self, name: &DatabaseName, sql: &str) -> OwnTransaction {
        let mut connection = OwnConnection::open().unwrap();
        self.databases.own_databases().begin(name, &mut connection).unwrap();
        connection.set_overlay(&OwnPages::default());
        connection.sql.execute_batch(sql).unwrap();
        let transaction = connection.take_transaction().unwrap();
        self.databases.own_databases().end(name, &mut connection);
        transaction
    }

    /// Commits a transaction, and returns its database when a new reader sees the change.
    pub fn commit(&self, name: &DatabaseName, sql: &str) -> Arc<Database> {
        let own = self.databases.own_databases();
        let reservation = own.reserve(name, Instant::now() + TIMEOUT).unwrap();
        let transaction = self.transaction(name, sql);
        let outcome = own.commit(name, reservation, &transaction, Vec::new(), TIMEOUT);
        assert!(matches!(outcome, Ok(crate::OwnOutcome::Shown)));
        // The log may still be busy with the entry.
        drop(self.group.state.lock());
        self.databases.find(name).unwrap()
    }

    /// A serving node whose database `app.db` has one transaction.
    pub fn with_database() -> (Self, Arc<Database>) {
        let node = Self::serving();
        let database = node.commit(&name("app.db"), "CREATE TABLE a(x)");
        (node, database)
    }

    /// An empty database, as an application creates it.
    pub fn create(&self, path: &str) -> Arc<Database> {
        self.databases.catalog().find_or_create(&name(path)).unwrap()
    }

    /// All bytes of a database.
    pub fn bytes_of(&self, name: &DatabaseName) -> Vec<u8> {
        let mut export = self.databases.export(name, self.directory.path(), TIMEOUT).unwrap();
        let mut bytes = Vec::new();
        std::io::copy(&mut export.file, &mut bytes).unwrap();
        bytes
    }
}

/// A reply, and the channel that gets its result.
pub fn reply<T: Send + 'static>() -> (Reply<T>, Receiver<Result<T, Errno>>) {
    let (sender, receiver) = channel();
    (Box::new(move |result| _ = sender.send(result)), receiver)
}

/// Makes a call, and waits for its reply.
pub fn answer<T: Send + 'static>(call: impl FnOnce(Reply<T>)) -> Result<T, Errno> {
    let (reply, receiver) = reply();
    call(reply);
    receiver.recv_timeout(TIMEOUT).unwrap()
}

/// An application that writes the first page of an empty database with a rollback journal, in SQLite's steps.
pub struct JournalWriter<'a>(&'a Database);

impl<'a> JournalWriter<'a> {
    pub const HANDLE: Handle = Handle(1);
    pub const OWNER: Owner = Owner(7);
    pub const PID: u32 = 7;

    /// A request of this writer for the bytes from `start` to `end` of the database file.
    pub fn request(kind: LockKind, start: u64, end: u64) -> LockRequest {
        let range = ByteRange { start, end };
        LockRequest {
            handle: Self::HANDLE,
            owner: Self::OWNER,
            pid: Self::PID,
            file: LockFile::Database,
            range,
            kind,
            wait: false,
        }
    }

    /// Opens the database, and takes SHARED.
    pub fn open(database: &'a Database) -> Self {
        database.open(FileKind::Database, Self::HANDLE, Access::Write).unwrap();
        let writer = Self(database);
        writer.lock(LockKind::Shared, SHARED_FIRST, SHARED_FIRST + SHARED_SIZE - 1).unwrap();
        writer
    }

    fn lock(&self, kind: LockKind, start: u64, end: u64) -> Result<(), Errno> {
        answer(|reply| self.0.set_lock(Self::request(kind, start, end), reply))
    }

    fn write(&self, kind: FileKind, data: &[u8]) -> Result<u32, Errno> {
        let writer = Writer { owner: Some(Self::OWNER), pid: &|| Self::PID };
        answer(|reply| self.0.write(kind, Self::HANDLE, writer, 0, data.to_vec(), reply))
    }

    /// Takes RESERVED, which begins a write transaction.
    pub fn reserve(&self) -> Result<(), Errno> {
        self.lock(LockKind::Exclusive, RESERVED, RESERVED)
    }

    /// Does everything between RESERVED and the unlink of the journal.
    pub fn write_page(&self, page: &[u8]) {
        self.0.create_file(FileKind::Journal, Self::PID).unwrap();
        let header = JournalHeader {
            records: Some(0),
            nonce: 1,
            original_pages: 0,
            sector_size: 512,
            page_size: 4096,
        };
        let mut sector = header.encode().to_vec();
        sector.resize(512, 0);
        self.write(FileKind::Journal, &sector).unwrap();
        self.lock(LockKind::Exclusive, PENDING, PENDING).unwrap();
        self.lock(LockKind::Exclusive, SHARED_FIRST, SHARED_FIRST + SHARED_SIZE - 1).unwrap();
        self.write(FileKind::Database, page).unwrap();
    }

    /// Unlinks the journal, which commits the transaction.
    pub fn commit(&self) -> Result<(), Errno> {
        answer(|reply| self.0.unlink_file(FileKind::Journal, Self::PID, reply))
    }

    pub fn close(self) {
        self.0.release(FileKind::Database, Self::HANDLE, Some(Self::OWNER));
    }
}

/// The only page of a database without tables, in rollback mode (SQLite file format, 1.3).
pub fn first_page() -> Vec<u8> {
    let mut page = vec![0; 4096];
    page[..24].copy_from_slice(b"SQLite format 3\0\x10\0\x01\x01\0\x40\x20\x20");
    for offset in [27, 31, 59, 95] {
        // The change counter, the size, the encoding and the counter's copy.
        page[offset] = 1;
    }
    page[100..108].copy_from_slice(&[0x0d, 0, 0, 0, 0, 0x10, 0, 0]);
    page
}
