//! Runs reads and transactions on the *tree*, the internal SQLite database of all directories, ordinary files and
//! locks.
//!
//! The tree is replicated like any database, but only the daemons write it. A change runs as SQL on a private
//! connection, whose written pages stay in memory. [`Tree::commit`] proposes these pages to the Raft log, and runs the
//! SQL again if another node's transaction came first. The log's decision is the *verdict*.
//!
//! A node with an application's *grant*, the right to run it and to write its directory, has a cheaper way:
//! [`Tree::record`] describes the change as a [record](crate::records). All reads see the stored tree with the
//! *overlay* on top, the pages that records have changed. A transaction is built on the same view, and so *folds* the
//! records into the stored tree, whose *marks* say up to which record it has them.
//!
//! Other modules add methods to [`Tree`]: cached reads, checks of grants, and waits.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::expiry::{Holds, WriteThrottle};
use super::lookups::{LookupCache, Revision};
use super::old_formats;
use super::pool::Pool;
use super::records::{
    Durability, FoldInput, Overlay, OwnRecord, OwnRecords, Record, SoleWriter, Uncommitted,
    set_aside_lost,
};
use super::space::{CONTENT_RESERVE_BYTES, SizeLimit, check_reserve};
use super::tables::{Entry, Permissions, Tables, Transaction, now_ns, schema};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Block, Blocks};
use litefs_py_commit::{AllDatabases, OwnOutcome, WriteReservation};
use litefs_py_logic::cluster::Marks;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_store::{OwnConnection, OwnPages, OwnTransaction, off_worker};

/// How long the node waits for the verdict on a transaction or a batch of records, before it proposes to abandon it. A
/// program's call still waits for the outcome.
pub const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the repair of a corrupt page may take, and how often the page is read meanwhile.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many idle connections are kept, each with a cache of 2 MB, and how many prepared statements each one keeps.
const IDLE_MAX: usize = 4;
const STATEMENTS_MAX: usize = 128;

/// How often a connection begins again, because a fold has made its tree too old for the records. Only a tree that is
/// being replaced by a snapshot stays too old.
const BEGIN_ATTEMPTS_MAX: usize = 8;

/// With a larger overlay, a change becomes a transaction, which folds the records. That still fits into one Raft entry.
const OVERLAY_BYTES_MAX: u64 = 768 << 10;

/// This node's access to the tree. Its callers pass a closure, `work`, which gets the [`Tables`] of one transaction.
///
/// # Life cycle
///
/// There is one for each daemon, which all parts of [`Files`](crate::Files) share. The database exists only from its
/// first commit on, and until then reads find an empty root directory. Each [read](Self::read), [record](Self::record)
/// or [commit](Self::commit) borrows a connection for one transaction of SQLite. What that writes stays in the
/// connection, and reaches the database only through the Raft log.
///
/// # Invariants
///
/// - What was read stays valid as long as the [`Revision`] is the same.
/// - `work` may run more than once: after another node's commit, a change of the grants, or the repair of a page.
/// - `work` runs without the lock of the overlay, so it may read the tree itself.
/// - A record of this node is in the journal before anybody sees it. It is dropped only when the stored tree has it, or
///   has set it aside as lost.
/// - `work` always finds the newest format.
pub struct Tree {
    pub databases: Arc<AllDatabases>,
    /// The store of the blocks, the immutable files that hold the content of large files.
    pub blocks: Arc<Blocks>,
    /// The threads for reading blocks from the disk, and for making blocks of written files.
    pub block_pool: Pool,
    /// The name of the tree among the databases.
    pub name: DatabaseName,
    /// How long content stays after its last use.
    pub expiry: Duration,
    /// The directory for drafts and locks, which is on the disk of the data directory.
    pub directory: PathBuf,
    /// How large the tree may grow, going by the disks of the other nodes.
    pub size_limit: Mutex<Option<SizeLimit>>,
    /// What keeps replaced content from being deleted early.
    pub holds: Holds,
    pub throttle: WriteThrottle,
    /// The permissions from the settings, for entries that no program has created.
    pub defaults: Permissions,
    failed_commits: AtomicU64,
    /// The connections that are not in use.
    idle: Mutex<Vec<OwnConnection>>,
    overlay: Mutex<Overlay>,
    pub(super) own_records: OwnRecords,
    pub(super) lookups: LookupCache,
    /// The calls that wait for a quorum queue on this mutex, so that only the first of them polls.
    pub(super) quorum_line: tokio::sync::Mutex<()>,
}

impl Tree {
    pub fn new(
        databases: Arc<AllDatabases>,
        blocks: Arc<Blocks>,
        directory: PathBuf,
        expiry: Duration,
        defaults: Permissions,
        own_records: OwnRecords,
    ) -> Self {
        Self {
            block_pool: Pool::new(databases.cluster().runtime()),
            databases,
            blocks,
            expiry,
            defaults,
            failed_commits: AtomicU64::new(0),
            name: DatabaseName::of_tree(),
            directory,
            size_limit: Mutex::default(),
            holds: Holds::default(),
            throttle: WriteThrottle::default(),
            idle: Mutex::default(),
            overlay: Mutex::default(),
            own_records,
            lookups: LookupCache::default(),
            quorum_line: tokio::sync::Mutex::default(),
        }
    }

    /// Returns this node's id, in the form in which the tables store it.
    pub fn node(&self) -> i64 {
        self.databases.cluster().me().0.cast_signed()
    }

    /// The directory for copies that are needed only during a conversion.
    pub fn scratch(&self) -> PathBuf {
        self.directory.join("scratch")
    }

    pub fn position(&self) -> Position {
        self.databases.position_of(&self.name)
    }

    pub fn revision(&self) -> Revision {
        let generation =
            self.databases.cluster().records_generation() + self.own_records.generation();
        Revision::new(self.position(), generation)
    }

    /// Returns how many transactions of this daemon have timed out without a verdict.
    pub fn failed_commits(&self) -> u64 {
        self.failed_commits.load(Ordering::SeqCst)
    }

    /// Whether anything was ever committed to the tree.
    pub fn exists(&self) -> bool {
        self.position() != Position::EMPTY
    }

    pub fn leads(&self) -> bool {
        self.databases.cluster().leads()
    }

    pub fn is_stopped(&self) -> bool {
        self.databases.cluster().is_stopped()
    }

    /// Returns the format of the stored tree. An old one is upgraded with the next commit, and in memory for all
    /// readers.
    pub fn stored_format(&self) -> Result<u32> {
        self.read_stored(|connection| schema::format_of(&connection.sql))
    }

    /// Fails with EROFS on a read-only node.
    pub fn check_writable(&self) -> Result<()> {
        if self.databases.cluster().is_read_only() {
            Err(FileError::Errno(libc::EROFS))
        } else {
            Ok(())
        }
    }

    /// Reads what this node shows: the stored tree, with all records on top of it.
    pub fn read<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        let read = |connection: &mut OwnConnection| {
            self.begin(&mut self.overlay.lock(), connection)?;
            self.run(connection, &work)
        };
        off_worker(|| self.with_connection(&read))
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.read(|tables| tables.entries().at(path))
    }

    /// Returns the marks of the stored tree.
    pub fn stored_marks(&self) -> Result<Marks> {
        self.read_folded(|tables| tables.marks().all())
    }

    /// Reads the tree without the records on top of it.
    pub fn read_folded<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        self.read_stored(|connection| self.run(connection, &work))
    }

    fn read_stored<T>(&self, work: impl Fn(&OwnConnection) -> Result<T>) -> Result<T> {
        let read = |connection: &mut OwnConnection| {
            self.databases.own_databases().begin(&self.name, connection)?;
            connection.show(&OwnPages::default());
            work(connection)
        };
        off_worker(|| self.with_connection(&read))
    }

    /// Makes a record of the actions that `work` performs, and shows it from now on. It allocates ids from the reserved
    /// `numbers`, and returns the result of `work` with the record's number.
    ///
    /// `None` means that nothing has happened, and the change needs a transaction. That is the case if `work` returns
    /// `None`, the grant has ended, the overlay is full, or the journal fails. It is also the case if a growing tree
    /// would not leave `reserve_bytes` of the disk free, which the transaction then reports.
    pub fn record<T>(
        &self,
        writer: &SoleWriter,
        numbers: &mut Range<i64>,
        (durability, reserve_bytes): (Durability, u64),
        work: &dyn Fn(&Tables<'_>) -> Result<Option<T>>,
    ) -> Result<Option<(T, i64)>> {
        let reserved = numbers.clone();
        let make = |tables: &Tables<'_>| {
            tables.transaction().use_reserved(reserved.clone());
            let Some(value) = work(tables)? else { return Ok(None) };
            let record = Record {
                number: tables.next_number()?,
                time_ns: tables.now_ns(),
                actions: tables.take_performed(),
            };
            Ok(Some((value, record, tables.transaction().take_changed())))
        };
        let record = |connection: &mut OwnConnection| {
            let (applications, stamp, bytes) = {
                let mut overlay = self.overlay.lock();
                (self.begin(&mut overlay, connection)?, overlay.stamp(), overlay.bytes())
            };
            let own_id = self.databases.cluster().me();
            if !applications.has_grant(own_id, &writer.directory, writer.epoch)
                || bytes > OVERLAY_BYTES_MAX
            {
                return Ok(None);
            }
            let pages = connection.pages();
            let Some((value, record, keys)) = self.run(connection, make)? else {
                return Ok(None);
            };
            if !record.actions.is_empty() {
                if connection.pages() > pages
                    && self.check_growth(connection.pages(), reserve_bytes).is_err()
                {
                    return Ok(None);
                }
                let own = OwnRecord::new(writer.clone(), &record, durability, keys)?;
                let mut overlay = self.overlay.lock();
                // The journal comes first, so that a killed daemon forgets no change that it has shown.
                let add =
                    |follows_commit| self.own_records.add(OwnRecord { follows_commit, ..own });
                if self.databases.cluster().add_record(writer.epoch, add).is_err() {
                    return Ok(None);
                }
                overlay.add(connection, stamp, (own_id, &writer.directory), record.number);
            }
            Ok(Some((value, record.number)))
        };
        let recorded = off_worker(|| self.with_connection(&record))?;
        Ok(recorded.inspect(|(_, number)| numbers.start = number + 1))
    }

    /// Returns the deadline of a change that is requested now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.databases.cluster().settings().stall_timeout()
    }

    /// Runs `work` on the newest tree, and returns when a quorum has what it changed. It runs again if another node
    /// came first. A tree that grows must leave `reserve_bytes` of the disk free. Only the commit queue calls this.
    pub fn commit(
        &self,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<()> {
        self.check_writable()?;
        let deadline = self.deadline();
        while !self.try_to_commit(
            self.databases.own_databases().reserve(&self.name, deadline)?,
            reserve_bytes,
            work,
        )? {}
        Ok(())
    }

    /// Folds the records in one attempt, without waiting for the cluster's write lock or for the commit queue. Blocks
    /// the calling thread.
    pub fn fold_now(&self) -> Result<()> {
        self.try_to_commit(WriteReservation::NONE, 0, &|_| Ok(())).map(drop)
    }

    /// Builds one transaction and proposes it. `turn` is this node's reservation of the tree's write lock. Returns
    /// false if it has to be built again, because another transaction came first or the grants have changed.
    fn try_to_commit(
        &self,
        turn: WriteReservation,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<bool> {
        let build = |connection: &mut OwnConnection| {
            let shown = {
                let mut overlay = self.overlay.lock();
                let applications = self.begin(&mut overlay, connection)?;
                overlay.shown(applications, self.databases.cluster(), &self.own_records)
            };
            let (keys, marks) = self.run(connection, |tables| {
                self.fold(tables, &shown)?;
                work(tables)?;
                let marks = if self.own_records.is_empty() {
                    Marks::default()
                } else {
                    tables.marks().all()?
                };
                Ok((tables.transaction().take_changed(), marks))
            })?;
            Ok((
                shown,
                keys,
                marks,
                connection.has_written().then(|| connection.take_transaction()),
            ))
        };
        let (shown, mut keys, marks, written) = self.with_connection(&build)?;
        if written.is_some() {
            // With write-behind, a COMMIT of a database may have returned before a quorum has it. Neither the folded
            // records nor this change may overtake it.
            block_on(self.databases.cluster().commit_pending(b"", VERDICT_TIMEOUT))?;
        }
        // If the grants have changed meanwhile, `work` may have changed a directory whose last records it has not seen.
        if !Arc::ptr_eq(&shown.applications, &self.databases.cluster().applications()) {
            return Ok(false);
        }
        // The outer `None` means that nothing was written, and the inner one that the tree has changed meanwhile.
        let Some(transaction) = written else { return Ok(true) };
        let Some(transaction) = transaction else { return Ok(false) };
        if transaction.grows {
            self.check_growth(transaction.pages, reserve_bytes)?;
        }
        // The keys identify the changed names and entries, which are announced to the other nodes' caches.
        keys.extend(shown.uncommitted.iter().flat_map(Uncommitted::keys));
        keys.sort_unstable();
        keys.dedup();
        let own = self.databases.own_databases();
        match own.commit(&self.name, turn, &transaction, keys, VERDICT_TIMEOUT)? {
            OwnOutcome::Shown => {
                // A reader that has begun on the previous tree still needs these records, and holds this lock
                // meanwhile.
                let _overlay = self.overlay.lock();
                self.own_records.drop_folded(self.databases.cluster().me(), &marks);
                Ok(true)
            }
            OwnOutcome::Refused => Ok(false),
            OwnOutcome::Open(undecided) => {
                self.failed_commits.fetch_add(1, Ordering::SeqCst);
                Err(FileError::Undecided(undecided, transaction.new.txid))
            }
        }
    }

    /// Completes the fold. The pages of the records are in the transaction already, so this stores their marks. It also
    /// moves the content of lost records, which missed the end of their grant, to `lost+found`.
    fn fold(&self, tables: &Tables<'_>, shown: &FoldInput) -> Result<()> {
        tables.marks().raise_all(&shown.marks)?;
        for lost in &shown.lost {
            self.own_records.note_loss(lost, set_aside_lost(tables, lost, self.defaults)?);
        }
        Ok(())
    }

    /// Fails with ENOSPC if the disk lacks `reserve_bytes`, or if new content makes a tree of this many pages too large
    /// for another node.
    fn check_growth(&self, pages: u32, reserve_bytes: u64) -> Result<()> {
        check_reserve(&self.directory, reserve_bytes)?;
        let tree_bytes = u64::from(pages) * u64::from(OwnTransaction::PAGE_SIZE);
        match &*self.size_limit.lock() {
            Some(limit) if reserve_bytes >= CONTENT_RESERVE_BYTES => limit.check(tree_bytes),
            _ => Ok(()),
        }
    }

    /// Shows the connection the newest tree with all records. Returns the grants that have decided which those are.
    fn begin(
        &self,
        overlay: &mut Overlay,
        connection: &mut OwnConnection,
    ) -> Result<Arc<Applications>> {
        let cluster = self.databases.cluster();
        for _ in 0..BEGIN_ATTEMPTS_MAX {
            let applications = cluster.applications();
            self.databases.own_databases().begin(&self.name, connection)?;
            let sources = (cluster, &self.own_records);
            if overlay.show(connection, &applications, sources, &|connection, work| {
                self.run(connection, work)
            })? {
                return Ok(applications);
            }
        }
        Err(TransferError::Unavailable(
            "this node does not have its newest files yet; try again".to_owned(),
        )
        .into())
    }

    /// Runs `work` in one SQLite transaction, whose writes stay in the connection. If there is no tree yet, `work`
    /// finds an empty one.
    fn run<T>(
        &self,
        connection: &OwnConnection,
        work: impl FnOnce(&Tables<'_>) -> Result<T>,
    ) -> Result<T> {
        let read_block = |block: &Block, index| self.blocks.read_piece(block, index);
        let transaction = Transaction::new(&connection.sql, self.node(), now_ns());
        let tables = Tables::from_transaction(
            transaction.with_block_reader(&read_block).with_expiry(self.expiry),
        );
        tables.transaction().begin()?;
        if connection.position() == Position::EMPTY {
            schema::create(&connection.sql)?;
        } else {
            old_formats::tree::raise(&connection.sql)?;
        }
        let value = work(&tables)?;
        tables.transaction().commit().map(|()| value)
    }

    /// Lends `work` a connection. If it has read a corrupt page, it runs again while that page is being repaired.
    fn with_connection<T>(&self, work: &dyn Fn(&mut OwnConnection) -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        loop {
            let idle = self.idle.lock().pop();
            let mut connection = idle.map_or_else(OwnConnection::open, Ok)?;
            connection.sql.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
            let done = work(&mut connection);
            let sql = &connection.sql;
            let is_clean = sql.is_autocommit()
                || sql.prepare_cached("ROLLBACK").and_then(|mut it| it.execute([])).is_ok();
            let is_reusable = is_clean && connection.position() != Position::EMPTY;
            if self.databases.own_databases().end(&self.name, &mut connection)
                && Instant::now() < deadline
            {
                std::thread::sleep(REPAIR_POLL_INTERVAL);
                continue;
            }
            let mut idle = self.idle.lock();
            if is_reusable && idle.len() < IDLE_MAX {
                idle.push(connection);
            }
            return done;
        }
    }
}
