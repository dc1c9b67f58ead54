//! An application that must run only once, under grants that end at any moment (one-instance).
//!
//! A program on each node takes the grant from whoever has it, without waiting for any lease. Its instance then counts
//! in memory, into a database and into a file. No instance is ever stopped: it goes on until a write fails, and keeps
//! its handles even then. So only the checks of the epoch and the fencing of handles keep the counts in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::executor::block_on;
use litefs_py_base::applications::ApplicationOptions;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    self as files, Entry, FileError, FileId, NewEntry, Opener, Permissions, ROOT, RequestId,
    WriteMode,
};
use litefs_py_logic::cluster::Change;
use litefs_py_logic::cluster::applications::{Application, ApplicationChange, Step};
use litefs_py_mesh::HandlerError;
use litefs_py_raft::RaftNode;
use litefs_py_raft::links::Links;
use rusqlite::{Connection, OpenFlags};

use crate::app::{self, COUNTS, add};
use crate::history::History;
use crate::kernel::Process;
use crate::net::{CLONE, NetLinks};
use crate::node::{Sim, Up};
use crate::os::threads::{self, NODES};
use crate::vfs;

/// The name of the application, and of its directory.
pub const NAME: &str = "web";

/// The call that has the leader commit a change of the application.
pub const METHOD: u8 = 200;

const MILLI: u64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(1);

static RUNNING: [AtomicBool; NODES] = [const { AtomicBool::new(false) }; NODES];

pub fn runs(node: usize) -> bool {
    RUNNING[node].load(Ordering::Relaxed)
}

pub async fn answer(raft: &RaftNode, request: &[u8]) -> Result<bytes::Bytes, HandlerError> {
    let change = Change::Application(postcard::from_bytes(request).unwrap());
    let changed = raft.change_registry(change).await.map_err(HandlerError::failed)?;
    changed.map(|()| bytes::Bytes::new()).map_err(HandlerError::failed)
}

/// Starts the program of a node. It ends with the node's daemon.
pub fn begin(sim: &Arc<Sim>, up: &Up) {
    if !sim.plan.has_application || up.life.node == CLONE {
        return;
    }
    let guard = Guard { sim: Arc::clone(sim), up: up.clone() };
    let node = up.life.node;
    RUNNING[node].store(true, Ordering::Relaxed);
    let run = move || {
        let mut instances: Vec<Instance> = Vec::new();
        let mut history = None;
        while !app::is_quiet() {
            if app::chance().one_in(12) {
                // Only the end of its process keeps an instance from changing names in a later epoch.
                history = None;
                if let Some(instance) = guard.take_grant().and_then(|epoch| guard.start(epoch)) {
                    history = guard.resume_history(&instance);
                    instances.push(instance);
                }
            }
            if let Some(newest) = instances.last() {
                history = history.and_then(|history| guard.continue_history(history, newest));
            }
            for instance in instances.iter_mut().rev().take(2) {
                instance.count(&guard.up);
            }
            threads::sleep(app::chance().below(300 * MILLI));
        }
        drop(instances);
        RUNNING[node].store(false, Ordering::Relaxed);
    };
    let _runs = std::thread::Builder::new().stack_size(512 << 10).spawn(run).unwrap();
}

struct Guard {
    sim: Arc<Sim>,
    up: Up,
}

struct Instance {
    epoch: u64,
    directory: FileId,
    connection: Connection,
    file: files::FileInstance,
    /// The next counts of the database and of the file. Each is `None` while the outcome of a write is not known.
    next: [Option<u64>; 2],
}

impl Guard {
    fn application(&self) -> Option<Application> {
        self.up.databases.shared().applications.borrow().get(NAME).cloned()
    }

    fn wait<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Option<T> {
        block_on(self.up.runtime.spawn(async { tokio::time::timeout(TIMEOUT, task).await }))
            .ok()?
            .ok()
    }

    /// Returns the application when this node has applied the step.
    fn take(&self, base: u64, step: Step) -> Option<Application> {
        let change = ApplicationChange::Step { name: NAME.into(), base, step };
        let request = postcard::to_vec(&change).unwrap();
        let up = self.up.clone();
        let links = NetLinks { net: self.sim.net.clone(), me: self.up.life };
        let commit = async move {
            let leader = up.raft.leadership().borrow().leader?;
            if leader == NodeId(up.life.node as u64) {
                answer(&up.raft, &request).await.ok()?;
            } else {
                links.call(leader.0, METHOD, request.into(), TIMEOUT).await.ok()?;
            }
            let mut all = up.databases.shared().applications.subscribe();
            let applied = all.wait_for(|all| all.get(NAME).is_some_and(|now| now.index > base));
            applied.await.ok()?.get(NAME).cloned()
        };
        self.wait(commit)?
    }

    fn take_grant(&self) -> Option<u64> {
        let options = ApplicationOptions {
            directory: NAME.into(),
            address: None,
            preferred: None,
            lease_ms: 4000,
            proxy_protocol: false,
            keep_running: false,
        };
        let mut application =
            self.application().or_else(|| self.take(0, Step::Configure(options)))?;
        if application.grant.is_some() {
            application =
                self.take(application.index, Step::Expire).filter(|now| now.grant.is_none())?;
        }
        self.up.files.epochs.fence_directory(NAME).ok()?;
        let first = self.up.databases.fence_directory(NAME);
        let after = self.take(application.index, Step::Grant(first))?;
        after
            .grant
            .filter(|_| after.grant_count == application.grant_count + 1)
            .map(|grant| grant.epoch)
    }

    fn make(&self, parent: FileId, path: &str, kind: u32) -> Option<Entry> {
        let request = RequestId { number: app::number(), is_resent: false };
        let permissions = Permissions { mode: kind | 0o755, uid: 0, gid: 0 };
        let new = NewEntry { permissions, target: Vec::new(), request };
        let name = path.rsplit('/').next()?;
        match block_on(self.up.files.names.make(parent, name.as_bytes(), new)) {
            Err(FileError::Errno(libc::EEXIST)) => self.up.files.entry_at(path.as_bytes()).ok()?,
            made => made.ok(),
        }
    }

    fn start(&self, epoch: u64) -> Option<Instance> {
        let files = &self.up.files;
        let databases = Arc::clone(&self.up.databases);
        self.wait(async move { databases.visibility().until_directory_shows(NAME, epoch).await })?;
        block_on(files.epochs.begin_epoch(NAME)).ok()?;
        let directory = self.make(ROOT, NAME, libc::S_IFDIR)?;
        let entry = self.make(directory.id, "web/counts", libc::S_IFREG)?;
        let file = files.open_files.instance_of(&entry, |_| false).ok()?;
        files.content.open(file, app::number(), Access::Write, Opener::default()).ok()?;
        let bytes = block_on(files.content.read(file, 0, u32::MAX)).ok()?;
        let numbers: Vec<u64> =
            bytes.as_chunks().0.iter().map(|one| u64::from_be_bytes(*one)).collect();
        let in_file: Vec<_> = numbers.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        let connection = self.connect("web/counts.db")?;
        let in_database = read_counts(&connection).ok()?;
        let next = [("database", in_database), ("file", in_file)].map(|(place, counts)| {
            let is_in_order = counts.iter().map(|(count, _)| *count).eq(0..counts.len() as u64)
                && counts.is_sorted_by_key(|(_, epoch)| *epoch);
            if !is_in_order {
                self.sim
                    .ledger
                    .lock()
                    .unwrap()
                    .wrong(&format!("one-instance: the {place} has {counts:?}"));
            }
            Some(counts.len() as u64)
        });
        add(&COUNTS.instances);
        Some(Instance { epoch, directory: directory.id, connection, file, next })
    }

    /// Three of four instances become ready, so that their node makes records.
    fn resume_history(&self, instance: &Instance) -> Option<History> {
        let Instance { epoch, directory, .. } = *instance;
        let files = &self.up.files;
        let is_granted =
            |application: &Application| application.grant.is_some_and(|it| it.epoch == epoch);
        let unsynced = |path| {
            let connection = self.connect(path)?;
            connection.execute_batch("pragma journal_mode=wal; pragma synchronous=normal").ok()?;
            Some(connection)
        };
        let mut history = History {
            epoch,
            directory,
            last_step: 0,
            is_behind: !app::chance().one_in(3),
            unsynced: [unsynced("web/even.db")?, unsynced("web/odd.db")?],
            gate: self.up.databases.shared().pending.begin_counting_epoch(epoch).ok()?,
            runtime: self.up.runtime.clone(),
        };
        let found = history.read(files, &instance.connection)?;
        let application = self.application().filter(is_granted)?;
        files.set_write_behind(NAME, history.is_behind);
        if history.is_behind && !app::chance().one_in(4) {
            history.gate.allow_commits();
        }
        if !app::chance().one_in(4) {
            self.take(application.index, Step::Ready(true))?;
        }
        history.resume(&self.sim, files, &found).map(|()| history)
    }

    /// Now and then the grant ends right after a step, before the node would send its records by itself.
    fn continue_history(&self, mut history: History, instance: &Instance) -> Option<History> {
        for _ in 0..app::chance().below(4) {
            history.take_step(&self.sim, &self.up.files, &instance.connection)?;
        }
        if app::chance().one_in(5) {
            self.take(self.application()?.index, Step::Expire);
            return None;
        }
        Some(history)
    }

    fn connect(&self, path: &str) -> Option<Connection> {
        let name = DatabaseName::from_path(path).unwrap();
        let number = app::number();
        let file = format!("p{number}");
        vfs::admit(&file, &Process::new(&self.up.kernel, &name, number).ok()?);
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs(&file, flags, vfs::NAME).ok()?;
        connection.busy_timeout(Duration::from_millis(200)).ok()?;
        connection
            .execute_batch("pragma temp_store=memory; create table if not exists counts(n, epoch); create table if not exists steps(step)")
            .ok()?;
        Some(connection)
    }
}

fn read_counts(connection: &Connection) -> rusqlite::Result<Vec<(u64, u64)>> {
    let mut statement = connection.prepare("select n, epoch from counts order by rowid")?;
    let rows = statement
        .query_map([], |row| Ok((row.get::<_, i64>(0)? as u64, row.get::<_, i64>(1)? as u64)))?;
    rows.collect()
}

impl Instance {
    fn count(&mut self, up: &Up) {
        let [in_database, in_file] = &mut self.next;
        if let Some(count) = *in_database {
            let values = [count as i64, self.epoch as i64];
            *in_database =
                match self.connection.execute("insert into counts values (?1, ?2)", values) {
                    Ok(_) => Some(count + 1),
                    Err(error) => matches!(error.into(), app::Failed::Busy).then_some(count),
                };
        }
        if let Some(count) = *in_file {
            let record = [count.to_be_bytes(), self.epoch.to_be_bytes()].concat();
            let how = WriteMode::Append { request: app::number() };
            *in_file =
                match block_on(up.files.content.write(self.file, count * 16, &record, how, 0)) {
                    Ok(()) => {
                        block_on(up.files.content.sync(self.file, 0)).ok().map(|()| count + 1)
                    }
                    Err(error) => (error.errno() == libc::EROFS).then_some(count),
                };
        }
    }
}
