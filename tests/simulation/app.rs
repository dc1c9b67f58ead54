//! The applications: real SQLite, on every node at once, with answers that can be checked.
//!
//! Each transaction adds one row to a list, counts it, and moves money between accounts. Some transactions are large,
//! some are rolled back, and some applications die in the middle of one. Readers read the list, the counter and the sum
//! in one snapshot. The list's row numbers give the order of the commits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use litefs_py_base::DatabaseName;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::checker::Fate;
use crate::contents::{Contents, ReadError};
use crate::habits::Habits;
use crate::kernel::{Kernel, Process};
use crate::net::Event;
use crate::node::{Sim, Up};
use crate::os::threads::{NODES, machine};
use crate::os::{Chance, threads};
use crate::run::Do;
use crate::vfs;

/// What the applications of a run do.
#[derive(Debug, Clone)]
pub struct Work {
    pub databases: Vec<String>,
    pub writers: u64,
    pub readers: u64,
    /// The value for `pragma journal_mode`. With `wal`, the daemon switches the database to WAL mode.
    pub journal: &'static str,
    /// The longest pause between two transactions of one application, in nanoseconds.
    pub pause: u64,
    /// One transaction in so many is large.
    pub large: u64,
    pub synchronous: &'static str,
    /// Whether the programs of [`crate::comings`] replay recordings, and create and delete a database.
    pub plays: bool,
    pub scratches: bool,
    pub habits: Habits,
    pub groups: Groups,
}

/// Whether the commits of a run form groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Groups {
    Off,
    /// Most connections take part.
    On,
    /// Also, a node is sometimes cut off just before a COMMIT, so that its group is withdrawn.
    Isolated,
}

/// Set when the applications must not begin anything new.
static QUIET: AtomicU64 = AtomicU64::new(0);
/// How many applications run on each node.
static RUNNING: [AtomicU64; NODES] = [const { AtomicU64::new(0) }; NODES];
/// No two processes, and no two rows, have the same number.
static NUMBERS: AtomicU64 = AtomicU64::new(1);

#[derive(Default)]
pub struct AppCounts {
    pub busy: AtomicU64,
    pub errors: AtomicU64,
    pub reader_busy: AtomicU64,
    pub deaths: AtomicU64,
    pub checkpoints: AtomicU64,
    pub rolled_back: AtomicU64,
    pub vacuums: AtomicU64,
    pub files: AtomicU64,
    pub instances: AtomicU64,
    pub durable_steps: AtomicU64,
    pub loans: AtomicU64,
    pub wipes: AtomicU64,
    /// Outages in which a node has committed alone.
    pub outages: AtomicU64,
    /// Outages that began after the survivor had said that its partner can stop.
    pub stops: AtomicU64,
    pub snapshots: AtomicU64,
    /// The calls of a clone that a node has taken.
    pub clone_calls: AtomicU64,
    pub halts: AtomicU64,
    pub cached_locks: AtomicU64,
    /// Commits that have waited in a group, by their outcome.
    pub grouped: AtomicU64,
    pub withdrawn: AtomicU64,
    pub mode_changes: AtomicU64,
    pub exclusive_commits: AtomicU64,
    pub deletions: AtomicU64,
    /// Recordings that were replayed to their end.
    pub played: AtomicU64,
    /// Daemons that resumed the previous daemon's mount, and those that could not.
    pub resumed: AtomicU64,
    pub not_resumed: AtomicU64,
    /// The longest that a transaction took, in simulated milliseconds.
    pub longest: AtomicU64,
}

pub static COUNTS: AppCounts = AppCounts {
    busy: AtomicU64::new(0),
    errors: AtomicU64::new(0),
    reader_busy: AtomicU64::new(0),
    deaths: AtomicU64::new(0),
    checkpoints: AtomicU64::new(0),
    rolled_back: AtomicU64::new(0),
    vacuums: AtomicU64::new(0),
    files: AtomicU64::new(0),
    instances: AtomicU64::new(0),
    durable_steps: AtomicU64::new(0),
    loans: AtomicU64::new(0),
    wipes: AtomicU64::new(0),
    outages: AtomicU64::new(0),
    stops: AtomicU64::new(0),
    snapshots: AtomicU64::new(0),
    clone_calls: AtomicU64::new(0),
    halts: AtomicU64::new(0),
    cached_locks: AtomicU64::new(0),
    grouped: AtomicU64::new(0),
    withdrawn: AtomicU64::new(0),
    mode_changes: AtomicU64::new(0),
    exclusive_commits: AtomicU64::new(0),
    deletions: AtomicU64::new(0),
    played: AtomicU64::new(0),
    resumed: AtomicU64::new(0),
    not_resumed: AtomicU64::new(0),
    longest: AtomicU64::new(0),
};

pub fn add(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub fn number() -> u64 {
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}

/// Whether applications still run on this node.
pub fn runs(node: usize) -> bool {
    RUNNING[node].load(Ordering::Relaxed) > 0
}

/// Counts one more running application.
pub fn begins(node: usize) {
    add(&RUNNING[node]);
}

pub fn ends(node: usize) {
    RUNNING[node].fetch_sub(1, Ordering::Relaxed);
}

pub fn is_quiet() -> bool {
    QUIET.load(Ordering::Relaxed) > 0
}

pub fn become_quiet() {
    QUIET.store(1, Ordering::Relaxed);
    threads::wake(QUIET.as_ptr() as usize, usize::MAX);
}

/// Sleeps, but does not hold up the end of the run.
pub fn pause(nanos: u64) {
    if !is_quiet() {
        threads::wait(QUIET.as_ptr() as usize, Some(machine().now + nanos));
    }
}

#[derive(Clone)]
struct App {
    sim: Arc<Sim>,
    kernel: Arc<Kernel>,
    node: usize,
    name: String,
    writes: bool,
    /// This application creates the schema.
    first: bool,
}

/// Starts the applications of a node, which serves from now on.
pub fn begin(sim: &Arc<Sim>, up: &Up) {
    let work = &sim.work;
    let before = threads::become_node(sim.applications_of(up.life.node));
    // The applications from before the node's restart have ended with it.
    RUNNING[up.life.node].store(0, Ordering::Relaxed);
    for name in &work.databases {
        for which in 0..work.writers + work.readers {
            let app = App {
                sim: Arc::clone(sim),
                kernel: Arc::clone(&up.kernel),
                node: up.life.node,
                name: name.clone(),
                writes: which < work.writers,
                first: which == 0 && up.life.node == 1,
            };
            begins(up.life.node);
            app.spawn();
        }
    }
    crate::comings::begin(sim, up);
    threads::become_node(before);
}

/// What went wrong in a transaction.
pub enum Failed {
    /// Another connection has the lock.
    Busy,
    Error,
}

impl From<rusqlite::Error> for Failed {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Failed::Busy,
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                let at = machine().now as f64 / 1e9;
                crate::os::symbols::die(
                    &format!("at {at:.6} s on n{}: {error}", threads::node()),
                    1,
                )
            }
            _ => Failed::Error,
        }
    }
}

pub fn chance() -> &'static mut Chance {
    &mut machine().chances.work
}

impl App {
    fn spawn(self) {
        let thread = std::thread::Builder::new().stack_size(512 << 10);
        let _runs = thread.spawn(move || self.run()).unwrap();
    }

    fn run(self) {
        loop {
            if is_quiet() {
                ends(self.node);
                return;
            }
            let process = number();
            match self.connect(process) {
                Ok(connection) => {
                    if self.first {
                        self.begin_schema(&connection);
                    }
                    self.use_connection(&connection);
                }
                Err(Failed::Busy) => add(&COUNTS.busy),
                Err(Failed::Error) => add(&COUNTS.errors),
            }
            // No connection can get exclusive use of a database, or leave WAL mode, while a reader has it open.
            let makes_room = self.sim.work.habits.has_any() && !self.writes;
            let away = if makes_room { 3_000_000_000 } else { 50_000_000 };
            pause(1_000_000 + chance().below(away));
        }
    }

    fn connect(&self, number: u64) -> Result<Connection, Failed> {
        let name = DatabaseName::new(self.name.clone()).unwrap();
        let process = Process::new(&self.kernel, &name, number).map_err(|_errno| Failed::Error)?;
        if self.writes && !self.first && chance().one_in(6) {
            let next = self.clone();
            let dies_in = 20 + chance().below(600);
            process.dies_in(
                dies_in,
                Box::new(move || {
                    add(&COUNTS.deaths);
                    next.spawn();
                }),
            );
        }
        let file = format!("p{number}");
        vfs::admit(&file, &process);
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs(&file, flags, vfs::NAME)?;
        connection.busy_timeout(std::time::Duration::from_millis(500 + chance().below(2500)))?;
        if self.writes && self.has_schema() {
            self.sim.work.habits.before_first_access(&connection)?;
        }
        let cache = if chance().one_in(3) { 5 } else { 200 };
        let checkpoint = if chance().one_in(3) { 20 } else { 1000 };
        let synchronous = self.sim.work.synchronous;
        connection.execute_batch(&format!(
            "pragma temp_store=memory; pragma cache_size={cache};
             pragma wal_autocheckpoint={checkpoint}; pragma synchronous={synchronous}"
        ))?;
        if self.sim.work.groups != Groups::Off && !chance().one_in(5) {
            connection.execute_batch("pragma litefs_group_commit=on")?;
        }
        if self.sim.work.journal != "wal" {
            let mode = self.sim.work.journal;
            connection.query_row(&format!("pragma journal_mode={mode}"), [], |_| Ok(()))?;
        }
        Ok(connection)
    }

    fn has_schema(&self) -> bool {
        self.sim.ledger.lock().unwrap().first.contains_key(&self.name)
    }

    /// Creates the tables once, and records how many transactions came before the first row.
    fn begin_schema(&self, connection: &Connection) {
        let name = &self.name;
        let mut tries = 0;
        while !is_quiet() && !self.has_schema() {
            let made = connection.execute_batch(
                "begin immediate;
                 create table if not exists list(k integer primary key autoincrement, id int);
                 create table if not exists counter(n int);
                 create table if not exists bank(account integer primary key, balance int);
                 create table if not exists pad(k integer primary key, bytes blob);
                 insert into counter select 0 where not exists (select 1 from counter);
                 insert or ignore into bank values (1, 1000), (2, 1000), (3, 1000), (4, 1000);
                 commit",
            );
            if made.is_err() {
                let _over = connection.execute_batch("rollback");
            }
            let mode: Result<String, _> =
                connection.query_row("pragma journal_mode", [], |row| row.get(0));
            tries += 1;
            let wal = mode.is_ok_and(|mode| mode == "wal");
            if made.is_ok() && (wal || self.sim.work.journal != "wal" || tries > 100) {
                let begun = connection.execute_batch("begin immediate");
                let rows: Result<i64, _> =
                    connection.query_row("select count(*) from list", [], |row| row.get(0));
                if begun.is_ok() && rows.is_ok_and(|rows| rows == 0) {
                    let mut ledger = self.sim.ledger.lock().unwrap();
                    let first = ledger.applied_here(name, self.node);
                    ledger.first.insert(name.clone(), first);
                }
                let _over = connection.execute_batch("rollback");
            }
            threads::sleep(20_000_000);
        }
    }

    fn use_connection(&self, connection: &Connection) {
        let habits = self.sim.work.habits;
        let most = if habits.has_any() && !self.writes { 4 } else { 30 };
        let transactions = 1 + chance().below(most);
        for _ in 0..transactions {
            if is_quiet() || !self.has_schema() {
                threads::sleep(20_000_000);
                if is_quiet() {
                    return;
                }
                continue;
            }
            let began = machine().now;
            let done = if !self.writes || chance().one_in(5) {
                self.read(connection)
            } else if habits.has_any() && chance().one_in(4) {
                habits.change(connection)
            } else if chance().one_in(if habits.has_any() { 8 } else { 25 }) {
                self.checkpoint(connection)
            } else if chance().one_in(60) {
                add(&COUNTS.vacuums);
                connection.execute_batch("vacuum").map_err(Failed::from)
            } else {
                self.write(connection)
            };
            let took = (machine().now - began) / 1_000_000;
            COUNTS.longest.fetch_max(took, Ordering::Relaxed);
            match done {
                Ok(()) => {}
                Err(Failed::Busy) => add(&COUNTS.busy),
                Err(Failed::Error) => {
                    add(&COUNTS.errors);
                    let _over = connection.execute_batch("rollback");
                    if chance().one_in(2) {
                        return;
                    }
                }
            }
            pause(chance().below(self.sim.work.pause));
        }
    }

    fn checkpoint(&self, connection: &Connection) -> Result<(), Failed> {
        let mode = *chance().pick(&["passive", "full", "restart", "truncate"]).unwrap();
        add(&COUNTS.checkpoints);
        connection.query_row(&format!("pragma wal_checkpoint({mode})"), [], |_| Ok(()))?;
        Ok(())
    }

    fn write(&self, connection: &Connection) -> Result<(), Failed> {
        let node = self.node;
        let name = &self.name;
        let id = number() * 1000 + node as u64;
        let began = machine().now;
        // The outcome counts as unknown until COMMIT returns.
        self.sim.ledger.lock().unwrap().fate(name, id, Fate::Unknown);
        let rolls_back = chance().one_in(12);
        let made = self.make(connection, id);
        let rows = match made {
            Ok(rows) if !rolls_back => rows,
            other => {
                // COMMIT was never asked for.
                let over = connection.execute_batch("rollback");
                if over.is_ok() || connection.is_autocommit() {
                    add(&COUNTS.rolled_back);
                    self.sim.ledger.lock().unwrap().fate(name, id, Fate::Absent);
                }
                return other.map(drop);
            }
        };
        if self.sim.work.groups == Groups::Isolated && chance().one_in(10) {
            self.sim.net.at(machine().now, Event::Run(Do::IsolateWriter(node)));
        }
        match connection.execute_batch("commit") {
            Ok(()) => {
                self.sim.work.habits.committed(connection);
                let mut ledger = self.sim.ledger.lock().unwrap();
                ledger.fate(name, id, Fate::Acknowledged);
                ledger.sees(name, node, rows);
                ledger.made(node, began);
                Ok(())
            }
            Err(error) => {
                let _over = connection.execute_batch("rollback");
                Err(error.into())
            }
        }
    }

    /// Runs a transaction up to its COMMIT. Returns how many rows the list has then.
    fn make(&self, connection: &Connection, id: u64) -> Result<u64, Failed> {
        if chance().one_in(4) {
            connection.execute_batch("begin")?;
            connection.query_row("select n from counter", [], |_| Ok(()))?;
        } else {
            connection.execute_batch("begin immediate")?;
        }
        if self.sim.work.groups != Groups::Off && chance().one_in(4) {
            connection.execute_batch("pragma litefs_group_commit=wait")?;
            let list = self.look(connection)?;
            self.sim.ledger.lock().unwrap().saw(self.node, &self.name, &list, 0);
        }
        connection.execute("insert into list(id) values (?1)", [id as i64])?;
        connection.execute("update counter set n = n + 1", [])?;
        let below = |end| chance().below(end) as i64;
        let from = 1 + below(4);
        let to = 1 + below(4);
        let amount = below(50);
        connection
            .execute("update bank set balance = balance - ?1 where account = ?2", [amount, from])?;
        if chance().one_in(8) {
            connection.execute_batch("savepoint s")?;
            connection.execute("delete from bank where account = ?1", [to])?;
            connection.execute_batch("rollback to s; release s")?;
        }
        connection
            .execute("update bank set balance = balance + ?1 where account = ?2", [amount, to])?;
        if chance().one_in(30) {
            connection.execute_batch("drop index if exists i; create index i on pad(bytes)")?;
        }
        if chance().one_in(self.sim.work.large) {
            let keys = 1 + below(20);
            let bytes = 500 + below(6000);
            for _ in 0..keys {
                let key = below(40);
                connection.execute(
                    "insert or replace into pad values (?1, randomblob(?2))",
                    [key, bytes],
                )?;
            }
            if chance().one_in(4) {
                connection.execute("delete from pad where k < ?1", [below(40)])?;
            }
        }
        let rows: i64 = connection.query_row("select n from counter", [], |row| row.get(0))?;
        Ok(rows as u64)
    }

    /// Reads everything in one snapshot.
    fn read(&self, connection: &Connection) -> Result<(), Failed> {
        let node = self.node;
        let name = &self.name;
        let known = self.sim.ledger.lock().unwrap().known(name, node);
        connection.execute_batch("begin")?;
        let read = self.look(connection);
        let lingers = chance().one_in(6);
        if lingers {
            pause(chance().below(2_000_000_000));
        }
        let again = if lingers && read.is_ok() { Some(self.look(connection)) } else { None };
        let _over = connection.execute_batch("rollback");
        let list = read.inspect_err(|failed| {
            if matches!(failed, Failed::Busy) {
                add(&COUNTS.reader_busy);
            }
        })?;
        if let Some(Ok(again)) = again
            && again != list
        {
            self.sim
                .ledger
                .lock()
                .unwrap()
                .wrong(&format!("{name} on n{node}: a snapshot changed"));
        }
        self.sim.ledger.lock().unwrap().saw(node, name, &list, known);
        Ok(())
    }

    fn look(&self, connection: &Connection) -> Result<Vec<u64>, Failed> {
        let list = list(connection)?;
        let count: i64 = connection.query_row("select n from counter", [], |row| row.get(0))?;
        let sum: i64 =
            connection.query_row("select sum(balance) from bank", [], |row| row.get(0))?;
        if count != list.len() as i64 || sum != 4000 {
            let why = format!(
                "{} on n{}: {} rows, counted {count}, sum {sum}",
                self.name,
                self.node,
                list.len()
            );
            self.sim.ledger.lock().unwrap().wrong(&why);
        }
        Ok(list)
    }
}

pub fn list(connection: &Connection) -> Result<Vec<u64>, rusqlite::Error> {
    let mut statement = connection.prepare_cached("select id from list order by k")?;
    let rows = statement.query_map([], |row| row.get::<_, i64>(0).map(|id| id as u64))?;
    rows.collect()
}

/// Reads a whole database of a node, and checks its integrity. It must be called on a thread of that node.
pub fn read_all(up: &Up, name: &str) -> Result<Contents, ReadError> {
    let database = DatabaseName::new(name.to_owned()).unwrap();
    let number = number();
    let process = Process::new(&up.kernel, &database, number);
    let process = process.map_err(ReadError::Open)?;
    let file = format!("p{number}");
    vfs::admit(&file, &process);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(&file, flags, vfs::NAME)?;
    connection.execute_batch("pragma temp_store=memory; begin")?;
    let sound: String = connection.query_row("pragma integrity_check", [], |row| row.get(0))?;
    if sound != "ok" {
        return Err(ReadError::Integrity(sound));
    }
    let list = list(&connection)?;
    let mut all = Vec::new();
    for table in ["counter", "bank", "pad"] {
        let mut statement = connection.prepare(&format!(
            "select quote(rowid) || '|' || quote(t.{}) from {table} t order by rowid",
            match table {
                "counter" => "n",
                "bank" => "balance",
                _ => "bytes",
            }
        ))?;
        let rows = statement.query_map([], |row| row.get::<_, String>(0))?;
        for row in rows {
            all.push(row?);
        }
    }
    let hash = crate::checker::hash_of(&(&list, &all));
    Ok((list, hash))
}
