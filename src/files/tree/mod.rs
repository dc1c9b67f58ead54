//! Runs reads and transactions on the *tree*, the internal SQLite database of all directories, ordinary files and
//! locks.
//!
//! The tree is replicated like any database, but only the daemons write it. All SQL runs on a private connection, whose
//! written pages stay in memory. There are two ways to replicate a change:
//!
//! - **As a transaction** ([`commit`], [`fold`]), which proposes the written pages to the Raft log.
//! - **As a record** ([`record`]), a short description of the change, which all nodes replay in memory. That is
//!   cheaper, but possible only in the directory of an application, which one node at a time may write.
//!
//! So there is the *stored* tree, and on top of it the *overlay*: the pages in memory that the records have changed.
//! [`Tree::read`] sees both. The next transaction includes the overlay's pages, and so *folds* the records into the
//! stored tree. It also stores *marks*, the number of the last folded record of each node and directory, so that no
//! record is replayed twice.
//!
//! This file has the shared state and the reads. [`connections`] lends the SQLite connections. Other modules of the
//! crate add methods to [`Tree`] too, and use its fields: cached reads, checks of permission to write, and waits.

mod commit;
mod connections;
mod fold;
mod record;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::expiry::{Holds, WriteThrottle};
use super::lookups::{LookupCache, Revision};
use super::pool::Pool;
use super::records::{Overlay, OwnRecords};
use super::space::{CONTENT_RESERVE_BYTES, SizeLimit, check_reserve};
use super::tables::{Entry, Permissions, Tables, schema};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_logic::cluster::Marks;
use litefs_py_store::{OwnConnection, OwnPages, OwnTransaction, off_worker};

/// How long the node waits for the Raft log to accept or refuse a transaction or a batch of records, before it proposes
/// to abandon it. A program's call still waits for the outcome.
pub const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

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
/// - `work` may run more than once: after another node's commit, the move of an application, or the repair of a page.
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
    /// The readers, such as a backup, for which content that files have given up must not be deleted early.
    pub holds: Holds,
    /// Slows writers down while the deletion of replaced content cannot keep up.
    pub throttle: WriteThrottle,
    /// The permissions from the settings, for entries that no program has created.
    pub defaults: Permissions,
    /// See [`Self::timed_out_commits`].
    timed_out_commits: AtomicU64,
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
            timed_out_commits: AtomicU64::new(0),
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

    /// The directory for the temporary copies that are made when a file becomes a database, or the reverse.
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
    pub fn timed_out_commits(&self) -> u64 {
        self.timed_out_commits.load(Ordering::SeqCst)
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
        self.with_stored_connection(|connection| schema::format_of(&connection.sql))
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
            self.with_tables(connection, &work)
        };
        // `off_worker` keeps the blocking work from stalling the other tasks of the async runtime.
        off_worker(|| self.with_connection(&read))
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.read(|tables| tables.entries().at(path))
    }

    /// Returns the marks of the stored tree.
    pub fn stored_marks(&self) -> Result<Marks> {
        self.read_without_overlay(|tables| tables.marks().all())
    }

    /// Reads only the stored tree, without the records that are not folded yet.
    pub fn read_without_overlay<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        self.with_stored_connection(|connection| self.with_tables(connection, &work))
    }

    /// Lends `work` a connection that sees the stored tree, with an empty overlay.
    fn with_stored_connection<T>(&self, work: impl Fn(&OwnConnection) -> Result<T>) -> Result<T> {
        let read = |connection: &mut OwnConnection| {
            self.databases.own_databases().begin(&self.name, connection)?;
            // The connection may still have the overlay of its previous use.
            connection.set_overlay(&OwnPages::default());
            work(connection)
        };
        off_worker(|| self.with_connection(&read))
    }

    /// Returns the deadline of a change that is requested now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.databases.cluster().settings().stall_timeout()
    }

    /// Checks that the tree may grow to this many pages. Fails with ENOSPC if the disk lacks `reserve_bytes` of free
    /// space, or if file content makes the tree too large for another node.
    fn check_growth(&self, pages: u32, reserve_bytes: u64) -> Result<()> {
        check_reserve(&self.directory, reserve_bytes)?;
        let tree_bytes = u64::from(pages) * u64::from(OwnTransaction::PAGE_SIZE);
        // Only file content has to leave this much free (`ChangeKind::reserve_bytes`). Other changes ignore the limit.
        let stores_content = reserve_bytes >= CONTENT_RESERVE_BYTES;
        match &*self.size_limit.lock() {
            Some(limit) if stores_content => limit.check(tree_bytes),
            _ => Ok(()),
        }
    }
}
