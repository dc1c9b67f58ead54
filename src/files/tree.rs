//! Runs reads and transactions on the *tree*, the internal SQLite database of all directories, ordinary files and
//! locks.
//!
//! The tree is replicated like any database, but only the daemons write it. All SQL runs on a private connection, whose
//! written pages stay in memory. There are two ways to replicate a change:
//!
//! - **As a transaction.** [`Tree::commit`] proposes the written pages to the Raft log. If the log refuses them,
//!   because another node's transaction came first, the SQL runs again.
//! - **As a record**, which is cheaper. An application (a service that the cluster supervises) runs on one node at a
//!   time. That node has its *grant*, and is the only one that may write the application's directory, so its changes
//!   there cannot conflict. [`Tree::record`] only logs a short [description](crate::records) of such a change, with a
//!   rising number. All nodes replay these records in memory.
//!
//! So there is the *stored* tree, and on top of it the *overlay*: the pages in memory that the records have changed.
//! [`Tree::read`] sees both. The next transaction includes the overlay's pages, and so *folds* the records into the
//! stored tree. It also stores *marks*, the number of the last folded record of each node and directory, so that no
//! record is replayed twice.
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

/// How long the node waits for the Raft log to accept or refuse a transaction or a batch of records, before it proposes
/// to abandon it. A program's call still waits for the outcome.
pub const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the repair of a corrupt page may take, and how often the page is read meanwhile.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many idle connections are kept, each with a cache of 2 MB, and how many prepared statements each one keeps.
const IDLE_MAX: usize = 4;
const STATEMENTS_MAX: usize = 128;

/// How many attempts [`Tree::begin_with_overlay`] makes. One fails if a fold is committed in the middle of it, so the
/// next one normally succeeds. They all fail only while the tree is being replaced by a Raft snapshot.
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
/// - A record of this node is in the node's journal, a file on its disk, before anybody sees it. It is dropped only
///   when it is folded, or when it can never be committed and its content was moved to `lost+found`.
/// - `work` always finds the newest version of the tree's schema.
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
    /// The directory for this node's uncommitted writes and its locks, which is on the disk of the data directory.
    pub directory: PathBuf,
    /// How large the tree may grow, going by the disks of the other nodes.
    pub size_limit: Mutex<Option<SizeLimit>>,
    /// What keeps replaced content from being deleted early.
    pub holds: Holds,
    /// Slows writers down while the deletion of replaced content cannot keep up.
    pub throttle: WriteThrottle,
    /// The permissions from the settings, for entries that no program has created.
    pub defaults: Permissions,
    /// See [`Self::failed_commits`].
    failed_commits: AtomicU64,
    /// The connections that are not in use.
    idle: Mutex<Vec<OwnConnection>>,
    overlay: Mutex<Overlay>,
    /// The records that this node has made, and their journal.
    pub(super) own_records: OwnRecords,
    /// The results of recent reads, which are valid for one [`Revision`].
    pub(super) lookups: LookupCache,
    /// The calls that wait for a quorum queue on this mutex, so that only the first of them polls.
    pub(super) quorum_waiters: tokio::sync::Mutex<()>,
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
            name: DatabaseName::tree(),
            directory,
            size_limit: Mutex::default(),
            holds: Holds::default(),
            throttle: WriteThrottle::default(),
            idle: Mutex::default(),
            overlay: Mutex::default(),
            own_records,
            lookups: LookupCache::default(),
            quorum_waiters: tokio::sync::Mutex::default(),
        }
    }

    /// Returns this node's id, in the form in which the tables store it.
    pub fn node(&self) -> i64 {
        self.databases.cluster().own_id().0.cast_signed()
    }

    /// The directory for copies that are needed only during a conversion.
    pub fn scratch(&self) -> PathBuf {
        self.directory.join("scratch")
    }

    pub fn position(&self) -> Position {
        self.databases.position_of(&self.name)
    }

    /// Returns a value that changes whenever the stored tree or the records on top of it change.
    pub fn revision(&self) -> Revision {
        let generation =
            self.databases.cluster().records_generation() + self.own_records.generation();
        Revision::new(self.position(), generation)
    }

    /// Returns how many transactions of this daemon have timed out before the log accepted or refused them.
    pub fn failed_commits(&self) -> u64 {
        self.failed_commits.load(Ordering::SeqCst)
    }

    /// Whether anything was ever committed to the tree.
    pub fn exists(&self) -> bool {
        self.position() != Position::EMPTY
    }

    /// Whether this node is the Raft leader.
    pub fn leads(&self) -> bool {
        self.databases.cluster().leads()
    }

    pub fn is_stopped(&self) -> bool {
        self.databases.cluster().is_stopped()
    }

    /// Returns the schema version of the stored tree. An old schema is upgraded with the next commit. Until then, each
    /// reader upgrades it in memory.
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

    /// Reads the tree as programs see it: the stored tree, with the overlay on top. Blocks the calling thread.
    pub fn read<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        let read = |connection: &mut OwnConnection| {
            self.begin_with_overlay(&mut self.overlay.lock(), connection)?;
            self.run(connection, &work)
        };
        // `off_worker` keeps the blocking work from stalling the other tasks of the async runtime.
        off_worker(|| self.with_connection(&read))
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.read(|tables| tables.entries().at(path))
    }

    /// Returns the marks of the stored tree.
    pub fn stored_marks(&self) -> Result<Marks> {
        self.read_folded(|tables| tables.marks().all())
    }

    /// Reads only the stored tree, without the records that are not folded yet.
    pub fn read_folded<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        self.read_stored(|connection| self.run(connection, &work))
    }

    /// Lends `work` a connection that sees the stored tree, with an empty overlay.
    fn read_stored<T>(&self, work: impl Fn(&OwnConnection) -> Result<T>) -> Result<T> {
        let read = |connection: &mut OwnConnection| {
            self.databases.own_databases().begin(&self.name, connection)?;
            connection.set_overlay(&OwnPages::default());
            work(connection)
        };
        off_worker(|| self.with_connection(&read))
    }

    /// Runs `work`, and makes a record of its changes, which readers on this node see from then on. `writer` names the
    /// application's directory and the grant. New ids come from the reserved `numbers`, which are advanced.
    /// `durability` says when the record has to reach a quorum. Returns the result of `work`, and the record's number.
    ///
    /// `None` means that nothing was changed, and the caller has to use a transaction. That is the case if `work`
    /// returns `None`, the grant has ended, the overlay is full, or the journal fails. It is also the case if a growing
    /// tree would not leave `reserve_bytes` of the disk free. The transaction then reports that error.
    pub fn record<T>(
        &self,
        writer: &SoleWriter,
        numbers: &mut Range<i64>,
        (durability, reserve_bytes): (Durability, u64),
        work: &dyn Fn(&Tables<'_>) -> Result<Option<T>>,
    ) -> Result<Option<(T, i64)>> {
        let reserved = numbers.clone();
        let run_and_describe = |tables: &Tables<'_>| {
            tables.transaction().use_reserved(reserved.clone());
            let Some(value) = work(tables)? else { return Ok(None) };
            let record = Record {
                number: tables.next_number()?,
                time_ns: tables.now_ns(),
                actions: tables.take_performed(),
            };
            Ok(Some((value, record, tables.transaction().take_changed())))
        };
        let make_record = |connection: &mut OwnConnection| {
            // Check that a record is possible.
            let (applications, overlay_generation, overlay_bytes) = {
                let mut overlay = self.overlay.lock();
                let applications = self.begin_with_overlay(&mut overlay, connection)?;
                (applications, overlay.generation(), overlay.bytes())
            };
            let own_id = self.databases.cluster().own_id();
            if !applications.has_grant(own_id, &writer.directory, writer.epoch)
                || overlay_bytes > OVERLAY_BYTES_MAX
            {
                return Ok(None);
            }

            // Run the change. So far, its pages are only in the connection.
            let pages_before = connection.pages();
            let Some((value, record, changed_keys)) = self.run(connection, run_and_describe)?
            else {
                return Ok(None);
            };
            if record.actions.is_empty() {
                return Ok(Some((value, record.number)));
            }
            let has_grown = connection.pages() > pages_before;
            if has_grown && self.check_growth(connection.pages(), reserve_bytes).is_err() {
                return Ok(None);
            }

            // Write the journal before the overlay, so that a killed daemon forgets no change that a reader has seen.
            // `add_record` puts the record in order with the application's SQLite commits that no quorum has yet, and
            // says whether it follows one.
            let own_record = OwnRecord::new(writer.clone(), &record, durability, changed_keys)?;
            let mut overlay = self.overlay.lock();
            let add_to_journal =
                |follows_commit| self.own_records.add(OwnRecord { follows_commit, ..own_record });
            if self.databases.cluster().add_record(writer.epoch, add_to_journal).is_err() {
                return Ok(None);
            }
            overlay.add(connection, overlay_generation, (own_id, &writer.directory), record.number);
            Ok(Some((value, record.number)))
        };
        let recorded = off_worker(|| self.with_connection(&make_record))?;
        if let Some((_, number)) = &recorded {
            // The record's own number is the last one that was allocated.
            numbers.start = *number + 1;
        }
        Ok(recorded)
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
        loop {
            // This waits for the tree's write lock, which one node of the cluster has at a time.
            let reservation = self.databases.own_databases().reserve(&self.name, deadline)?;
            if self.try_to_commit(reservation, reserve_bytes, work)? {
                return Ok(());
            }
        }
    }

    /// Folds the records in one attempt, without waiting for the cluster's write lock or for the commit queue. Blocks
    /// the calling thread.
    pub fn fold_now(&self) -> Result<()> {
        let reserve_bytes = 0;
        let no_change = |_: &Tables<'_>| -> Result<()> { Ok(()) };
        self.try_to_commit(WriteReservation::NONE, reserve_bytes, &no_change).map(drop)
    }

    /// Builds one transaction and proposes it. `reservation` is this node's hold on the tree's write lock. Returns
    /// false if the transaction has to be built again, because another one came first or the grants have changed.
    fn try_to_commit(
        &self,
        reservation: WriteReservation,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<bool> {
        // Build the transaction: the overlay's pages, the marks of their records, and the changes of `work`.
        let build = |connection: &mut OwnConnection| {
            let fold_input = {
                let mut overlay = self.overlay.lock();
                let applications = self.begin_with_overlay(&mut overlay, connection)?;
                overlay.fold_input(applications, self.databases.cluster(), &self.own_records)
            };
            let (keys, marks) = self.run(connection, |tables| {
                self.complete_fold(tables, &fold_input)?;
                work(tables)?;
                // The marks are needed only for dropping this node's records after the commit.
                let marks = if self.own_records.is_empty() {
                    Marks::default()
                } else {
                    tables.marks().all()?
                };
                Ok((tables.transaction().take_changed(), marks))
            })?;
            let written = connection.has_written().then(|| connection.take_transaction());
            Ok((fold_input, keys, marks, written))
        };
        let (fold_input, mut keys, marks, written) = self.with_connection(&build)?;
        if written.is_some() {
            // With write-behind, an application's COMMIT returns before a quorum has it. Neither the folded records nor
            // this change may overtake such a commit, so wait for all those below the root (the empty path).
            block_on(self.databases.cluster().commit_pending(b"", VERDICT_TIMEOUT))?;
        }

        // Check that the transaction is still valid. If the grants have changed meanwhile, `work` may have changed a
        // directory whose last records it has not seen.
        if !Arc::ptr_eq(&fold_input.applications, &self.databases.cluster().applications()) {
            return Ok(false);
        }
        // The outer `None` means that nothing was written, and the inner one that the tree has changed meanwhile.
        let Some(transaction) = written else { return Ok(true) };
        let Some(transaction) = transaction else { return Ok(false) };
        if transaction.grows {
            self.check_growth(transaction.pages, reserve_bytes)?;
        }

        // Propose it. The keys identify the changed names and entries, for which the other nodes drop their caches.
        keys.extend(fold_input.uncommitted.iter().flat_map(Uncommitted::keys));
        keys.sort_unstable();
        keys.dedup();
        let own_databases = self.databases.own_databases();
        match own_databases.commit(&self.name, reservation, &transaction, keys, VERDICT_TIMEOUT)? {
            // It is committed, and applied on this node.
            OwnOutcome::Shown => {
                // A reader that has begun on the previous tree still needs the folded records. It holds the overlay's
                // lock while it replays them, so they are dropped under that lock.
                let _overlay = self.overlay.lock();
                self.own_records.drop_folded(self.databases.cluster().own_id(), &marks);
                Ok(true)
            }
            OwnOutcome::Refused => Ok(false),
            // The wait has timed out. The transaction may still be committed.
            OwnOutcome::Open(undecided) => {
                self.failed_commits.fetch_add(1, Ordering::SeqCst);
                Err(FileError::Undecided(undecided, transaction.new.txid))
            }
        }
    }

    /// Completes a fold. The pages of the records are in the transaction already, so this stores their marks. It also
    /// moves the content of lost records to `lost+found`. A record is lost if its grant ended before the log had it.
    fn complete_fold(&self, tables: &Tables<'_>, input: &FoldInput) -> Result<()> {
        tables.marks().raise_all(&input.marks)?;
        for lost in &input.lost {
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
            // Only a change that stores file content asks for so large a reserve. Other changes ignore the limit.
            Some(limit) if reserve_bytes >= CONTENT_RESERVE_BYTES => limit.check(tree_bytes),
            _ => Ok(()),
        }
    }

    /// Begins the connection's transaction on the newest stored tree, and lays the up-to-date overlay over it. Returns
    /// the applications with their grants, which have decided which records are valid.
    fn begin_with_overlay(
        &self,
        overlay: &mut Overlay,
        connection: &mut OwnConnection,
    ) -> Result<Arc<Applications>> {
        let cluster = self.databases.cluster();
        for _ in 0..BEGIN_ATTEMPTS_MAX {
            let applications = cluster.applications();
            self.databases.own_databases().begin(&self.name, connection)?;
            let sources = (cluster, &self.own_records);
            if overlay.update_and_attach(
                connection,
                &applications,
                sources,
                &|connection, work| self.run(connection, work),
            )? {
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
            // Upgrade the schema, if it is an old one.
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
            let outcome = work(&mut connection);
            // After an error, SQLite's transaction may still be open.
            let sql = &connection.sql;
            let is_clean = sql.is_autocommit()
                || sql
                    .prepare_cached("ROLLBACK")
                    .and_then(|mut rollback| rollback.execute([]))
                    .is_ok();
            // Without a stored tree, `run` has created the schema only in this connection.
            let is_reusable = is_clean && connection.position() != Position::EMPTY;
            let has_read_corrupt_page =
                self.databases.own_databases().end(&self.name, &mut connection);
            if has_read_corrupt_page && Instant::now() < deadline {
                std::thread::sleep(REPAIR_POLL_INTERVAL);
                continue;
            }
            let mut idle = self.idle.lock();
            if is_reusable && idle.len() < IDLE_MAX {
                idle.push(connection);
            }
            return outcome;
        }
    }
}
