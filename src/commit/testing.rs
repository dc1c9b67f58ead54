//! For the unit tests: a node that is its own leader, with a log in memory and a store in a temporary directory.

use std::sync::atomic::{AtomicBool, Ordering};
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
use crate::consensus::rpc::{ProposeCall, UNREADABLE};
use crate::database::{Database, Shared};
use crate::databases::AllDatabases;
use crate::file_api::{DatabaseFiles, Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer};
use crate::settings::Settings;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{Boot, DatabaseName, EntryId, Incarnation, NodeId, SystemClock};
use litefs_py_logic::cluster::{Command, State};
use litefs_py_logic::sqlite::journal::JournalHeader;
use litefs_py_logic::sqlite::locks::{PENDING, RESERVED, SHARED_FIRST, SHARED_SIZE};
use litefs_py_mesh::Call;
use litefs_py_raft::IncomingDatabase;
use litefs_py_store::{OwnConnection, OwnPages, OwnTransaction, Store};

pub const ME: NodeId = NodeId(1);

/// Only a test that fails waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Members that behave in a certain way. All others confirm each call.
pub const EARLIER_VERSION: NodeId = NodeId(8);
pub const UNREACHABLE: NodeId = NodeId(9);

pub fn name(name: &str) -> DatabaseName {
    DatabaseName::of_path(name).unwrap()
}

/// A group that records proposals and calls. Its log applies the proposals only if it has a replica.
pub struct TestGroup {
    leadership: watch::Sender<Leadership>,
    pub others: Mutex<Vec<NodeId>>,
    pub in_touch: AtomicBool,
    pub proposed: Mutex<Vec<Command>>,
    pub calls: watch::Sender<Vec<Bytes>>,
    pub state: Mutex<State>,
    replica: OnceLock<Weak<AllDatabases>>,
}

impl TestGroup {
    pub fn new(leadership: watch::Sender<Leadership>) -> Self {
        Self {
            leadership,
            others: Mutex::default(),
            in_touch: AtomicBool::new(true),
            proposed: Mutex::default(),
            calls: watch::Sender::default(),
            state: Mutex::default(),
            replica: OnceLock::new(),
        }
    }

    /// Applies a command as the next entry of the log.
    pub fn append(&self, command: &Command) {
        let Some(replica) = self.replica.get().and_then(Weak::upgrade) else { return };
        let mut state = self.state.lock();
        let entry = EntryId { term: 1, index: state.applied().index + 1 };
        let effect = state.apply(entry, command);
        replica.log_entries().apply(entry, Some(command), Some(effect));
    }
}

impl Group for TestGroup {
    fn me(&self) -> NodeId {
        ME
    }

    fn others(&self) -> Vec<NodeId> {
        self.others.lock().clone()
    }

    fn reaches(&self, node: NodeId) -> bool {
        node != UNREACHABLE
    }

    fn in_touch(&self) -> bool {
        self.in_touch.load(Ordering::SeqCst)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn propose_here(&self, _term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        self.proposed.lock().push(command.clone());
        self.append(&command);
        async { Ok(()) }.boxed()
    }

    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        _: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        self.calls.send_modify(|calls| calls.push(request));
        let answer = if to == EARLIER_VERSION {
            Err(GroupError::call(UNREADABLE))
        } else {
            Ok(ProposeCall::write_answer(&()).unwrap())
        };
        async { answer }.boxed()
    }

    fn keep_staged(&self, _: [u8; 32], _: u64) {}

    fn fetch_staged(
        &self,
        _: NodeId,
        _: [u8; 32],
        _: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        async { Err(GroupError::call("nobody is there")) }.boxed()
    }

    fn fetch_database(
        &self,
        _: NodeId,
        _: DatabaseName,
        _: Incarnation,
        _: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, GroupError>> {
        async { Err(GroupError::call("nobody is there")) }.boxed()
    }

    fn read_index(&self, _: Duration) -> BoxFuture<'_, Result<u64, GroupError>> {
        async { Ok(self.state.lock().applied().index) }.boxed()
    }

    fn lag_ms(&self) -> i64 {
        0
    }

    fn sync_committed_mark(&self) -> std::io::Result<()> {
        Ok(())
    }
}

pub struct TestNode {
    /// It is dropped first, so that no task outlives the files.
    pub runtime: Runtime,
    pub databases: Arc<AllDatabases>,
    pub group: Arc<TestGroup>,
    _arbiter: Arc<crate::Arbiter>,
    pub directory: TempDir,
}

impl TestNode {
    /// A node that has not begun to serve.
    pub fn replaying() -> Self {
        let directory = TempDir::new().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let leadership = Leadership { term: 1, leader: Some(ME), ready: true };
        let group = Arc::new(TestGroup::new(watch::Sender::new(leadership)));
        let settings = Settings { lock_wait: TIMEOUT, turn_to_wal: false, ..Settings::default() };
        let staged = directory.path().join("staged");
        let shared =
            Shared::new(group.clone(), runtime.handle().clone(), Boot(1), settings, staged);
        let (store, recovered) = Store::open(directory.path(), SystemTime::now()).unwrap();
        let names = Box::new(|node: NodeId| Some(format!("n{}", node.0)));
        let databases = AllDatabases::new(&shared, store, recovered.databases, names);
        group.replica.set(Arc::downgrade(&databases)).unwrap();
        let arbiter = databases.with_arbiter(Arc::new(SystemClock::default()));
        runtime.spawn(Arc::clone(&arbiter).run());
        Self { runtime, databases, group, _arbiter: arbiter, directory }
    }

    pub fn serving() -> Self {
        let node = Self::replaying();
        node.databases.begin_to_serve().unwrap();
        node
    }

    /// Makes a transaction with the daemon's own SQLite, without committing it.
    pub fn transaction(&self, name: &DatabaseName, sql: &str) -> OwnTransaction {
        let mut connection = OwnConnection::open().unwrap();
        self.databases.own_databases().begin(name, &mut connection).unwrap();
        connection.show(&OwnPages::default());
        connection.sql.execute_batch(sql).unwrap();
        let transaction = connection.take_transaction().unwrap();
        self.databases.own_databases().end(name, &mut connection);
        transaction
    }

    /// Commits a transaction, and returns its database when that shows it.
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
    let (tell, told) = channel();
    (Box::new(move |result| _ = tell.send(result)), told)
}

/// Makes a call, and waits for its reply.
pub fn answer<T: Send + 'static>(call: impl FnOnce(Reply<T>)) -> Result<T, Errno> {
    let (reply, told) = reply();
    call(reply);
    told.recv_timeout(TIMEOUT).unwrap()
}

/// An application that writes the first page of an empty database with a rollback journal, in SQLite's steps.
pub struct JournalWriter<'a>(&'a Database);

impl<'a> JournalWriter<'a> {
    pub const HANDLE: Handle = Handle(1);
    pub const OWNER: Owner = Owner(7);
    pub const PID: u32 = 7;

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
        database.open(FileKind::Database, Self::HANDLE, true).unwrap();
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

    pub fn reserve(&self) -> Result<(), Errno> {
        self.lock(LockKind::Exclusive, RESERVED, RESERVED)
    }

    /// Does everything between RESERVED and the commit point.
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
