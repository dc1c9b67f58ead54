//! The inode table, which has the databases whose inodes the kernel holds.
//!
//! The kernel counts how often it was given an inode, and returns that count with FORGET. A database leaves the table
//! when the kernel holds none of its inodes, and its name refers to another incarnation or to none.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};

use crate::nodes::bindings::Bindings;
use crate::nodes::copies::Copies;
use crate::nodes::inodes::{self, Inode};
use crate::nodes::names::Part;
use crate::nodes::notify::{DatabaseCache, Removals, report};
use crate::nodes::shm::Shm;
use litefs_py_base::ports::KernelCache;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::file_api::{DatabaseFiles, Databases};
use litefs_py_files::{Entry, Files, Revision};
use litefs_py_fuse::{Connection, Errno, INodeNo, Notifier};

/// No file has this number.
const NO_INODE: u64 = 0;
/// Deleted databases are swept from the table when it reaches this size, and then whenever its size has doubled.
const SWEEP_SIZE_MIN: usize = 64;

/// One incarnation of a database, as the kernel knows it.
pub(crate) struct KnownDatabase {
    pub(crate) files: Arc<dyn DatabaseFiles>,
    pub(crate) name: DatabaseName,
    pub(crate) slot: u64,
    pub(crate) shm: Shm,
    /// The inode of the database file. It is decided when a program first asks.
    pub(crate) main: OnceLock<INodeNo>,
    pub(crate) copies: Copies,
    /// A program has removed its `-wal` or `-shm` since it was last opened.
    pub(crate) is_wal_removed: AtomicBool,
    /// The user who last created its journal. It is 0 for root, who changes the journal's owner (`robustFchown`,
    /// `os_unix.c`).
    pub(crate) journal_creator: AtomicU32,
    /// Its entry in the tree, and the tree's position at which that was read.
    entry: Mutex<Option<(Revision, Option<Arc<Entry>>)>>,
    /// The total number of references that the kernel holds to its inodes.
    references: Mutex<u64>,
    modified: Mutex<(Position, SystemTime)>,
    /// The inode through which the WAL is being written, or [`NO_INODE`].
    wal_in_use: AtomicU64,
}

impl KnownDatabase {
    fn new(files: Arc<dyn DatabaseFiles>) -> Self {
        let position = files.position();
        Self {
            name: files.name(),
            slot: files.slot(),
            files,
            shm: Shm::default(),
            main: OnceLock::new(),
            copies: Copies::default(),
            is_wal_removed: AtomicBool::new(false),
            journal_creator: AtomicU32::new(0),
            entry: Mutex::default(),
            references: Mutex::new(0),
            modified: Mutex::new((position, SystemTime::now())),
            wal_in_use: AtomicU64::new(NO_INODE),
        }
    }

    /// The inode number that a lookup of the WAL gets now. The kernel keeps an inode locked until its write is
    /// answered, which takes long for a COMMIT without a quorum. A program that opens the WAL as root needs that lock,
    /// because SQLite calls fchown(2) (`robustFchown`, `os_unix.c`). So it gets the WAL's other inode (readers-go-on).
    /// Both inodes have the same bytes, because the WAL is never cached.
    pub(crate) fn wal_number(&self) -> Option<INodeNo> {
        let first = Inode::Part { slot: self.slot, part: Part::Wal }.number()?;
        let in_use = self.wal_in_use.load(Ordering::Acquire);
        if in_use == first.0 { inodes::second_wal(self.slot) } else { Some(first) }
    }

    pub(crate) fn wal_write_begins(&self, inode: INodeNo) {
        self.wal_in_use.store(inode.0, Ordering::Release);
    }

    pub(crate) fn wal_write_ended(&self) {
        self.wal_in_use.store(NO_INODE, Ordering::Release);
    }

    /// When the mount first saw the present position. It is the mtime of a database whose last commit has no known
    /// time. The kernel's caching does not depend on it (`FUSE_EXPLICIT_INVAL_DATA`).
    pub(crate) fn modified(&self) -> SystemTime {
        let position = self.files.position();
        let mut seen = self.modified.lock();
        if seen.0 != position {
            *seen = (position, SystemTime::now());
        }
        seen.1
    }

    /// Counts a reference to one of its inodes that the kernel is about to get.
    pub(crate) fn add_reference(&self) {
        let mut references = self.references.lock();
        *references = references.saturating_add(1);
    }

    /// Subtracts `count` references, and returns whether none is left.
    fn forget(&self, count: u64) -> bool {
        let mut references = self.references.lock();
        *references = references.saturating_sub(count);
        *references == 0
    }
}

/// What the kernel may have cached for an inode that a database gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CachedPages {
    Valid,
    Outdated,
}

pub(crate) struct InodeTable {
    pub(crate) databases: Arc<dyn Databases>,
    pub(crate) files: Arc<Files>,
    pub(crate) bindings: Bindings,
    known: RwLock<HashMap<u64, Arc<KnownDatabase>>>,
    /// The size of the table at which the next sweep runs.
    sweep_size: AtomicUsize,
    connection: OnceLock<Arc<Connection>>,
    pub(crate) removals: Removals,
}

impl InodeTable {
    pub(crate) fn new(databases: Arc<dyn Databases>, files: Arc<Files>, bindings: PathBuf) -> Self {
        Self {
            databases,
            files,
            bindings: Bindings::new(bindings),
            known: RwLock::default(),
            sweep_size: AtomicUsize::new(SWEEP_SIZE_MIN),
            connection: OnceLock::new(),
            removals: Removals::default(),
        }
    }

    /// Called once, before the first request.
    pub(crate) fn use_connection(&self, connection: &Arc<Connection>) {
        let _ = self.connection.set(Arc::clone(connection));
    }

    /// Resumes the previous daemon's mount, for which the kernel may hold inodes of any database.
    pub(crate) fn resume(&self, connection: &Arc<Connection>) {
        self.use_connection(connection);
        let bound = self.bindings.load();
        for files in self.databases.list() {
            let inherited = files.inherited_backing();
            let known = self.get_or_insert(files);
            let node = bound.get(&known.slot).copied();
            if known.main.get().is_none() && (node.is_some() || known.files.is_open()) {
                self.set_main(&known, node, CachedPages::Valid);
            }
            if let Some((id, open)) = inherited {
                known.shm.resume(connection.known_backing(id), open, known.files.as_ref());
            }
        }
    }

    /// Drops what the kernel has cached of databases that no application has open.
    pub(crate) fn invalidate_closed_databases(&self) {
        let known: Vec<_> = self.known.read().values().cloned().collect();
        let closed = known.iter().filter(|known| !known.files.is_open());
        let ranges: Vec<_> =
            closed.filter_map(|known| Some((self.cache_of(known)?.inode, 0, 0))).collect();
        if let Some(connection) = self.connection.get() {
            Notifier::new(connection).drop_pages(&ranges).unwrap_or_else(|error| report(&error));
        }
    }

    /// The database that has this name now.
    pub(crate) fn find(&self, name: &DatabaseName) -> Option<Arc<KnownDatabase>> {
        self.databases.get(name).map(|files| self.get_or_insert(files))
    }

    /// The database that was assigned this slot.
    pub(crate) fn of(&self, slot: u64) -> Option<Arc<KnownDatabase>> {
        self.known.read().get(&slot).cloned()
    }

    /// Whether its name still refers to it. That ends with a deletion or a restore.
    pub(crate) fn is_current(&self, known: &KnownDatabase) -> bool {
        self.databases.get(&known.name).is_some_and(|files| files.slot() == known.slot)
    }

    /// Finds the database in the table, or adds it.
    pub(crate) fn get_or_insert(&self, files: Arc<dyn DatabaseFiles>) -> Arc<KnownDatabase> {
        let slot = files.slot();
        if let Some(known) = self.of(slot) {
            return known;
        }
        let fresh = Arc::new(KnownDatabase::new(files));
        let mut table = self.known.write();
        if let Some(known) = table.get(&slot) {
            return known.clone();
        }
        table.insert(slot, fresh.clone());
        let count = table.len();
        drop(table);
        if count >= self.sweep_size.load(Ordering::Relaxed) {
            let left = self.sweep();
            self.sweep_size.store(left.saturating_mul(2).max(SWEEP_SIZE_MIN), Ordering::Relaxed);
        }
        fresh
    }

    /// Gives the database file the inode of an entry, or else that of its slot.
    pub(crate) fn set_main(
        &self,
        known: &KnownDatabase,
        node: Option<INodeNo>,
        pages: CachedPages,
    ) {
        let Some(node) = node.or(Inode::Part { slot: known.slot, part: Part::Database }.number())
        else {
            return;
        };
        if let Some(cache) = self.cache_at(known, node).map(Arc::new) {
            known.files.use_cache(cache.clone());
            if pages == CachedPages::Outdated {
                cache.invalidate(0, 0);
            }
        }
        let _ = known.main.set(node);
    }

    pub(crate) fn cache_of(&self, known: &KnownDatabase) -> Option<DatabaseCache> {
        self.cache_at(known, *known.main.get()?)
    }

    fn cache_at(&self, known: &KnownDatabase, inode: INodeNo) -> Option<DatabaseCache> {
        let notifier = Notifier::new(self.connection.get()?);
        let name = known.name.clone();
        let removals = self.removals.clone();
        Some(DatabaseCache { notifier, inode, slot: known.slot, name, removals })
    }

    /// The tree's entry beneath a database. While the tree cannot be read, it returns the last known entry.
    pub(crate) fn entry(&self, known: &KnownDatabase) -> Result<Option<Arc<Entry>>, Errno> {
        let now = self.files.revision();
        let mut seen = known.entry.lock();
        if seen.as_ref().is_none_or(|(then, _)| *then != now)
            && let Ok(entry) = self.files.entry_at(known.name.as_str().as_bytes())
        {
            *seen = Some((now, entry.map(Arc::new)));
        }
        seen.as_ref().map(|(_, entry)| entry.clone()).ok_or(Errno::EIO)
    }

    /// The kernel gives `count` references back.
    pub(crate) fn forget(&self, slot: u64, count: u64) {
        if let Some(known) = self.of(slot)
            && known.forget(count)
        {
            self.drop_if_gone(&known);
        }
    }

    /// Removes the databases that were deleted after the kernel had forgotten them. Returns the new size of the table.
    fn sweep(&self) -> usize {
        let idle: Vec<_> = {
            let table = self.known.read();
            table.values().filter(|known| known.forget(0)).cloned().collect()
        };
        for known in idle {
            self.drop_if_gone(&known);
        }
        self.known.read().len()
    }

    fn drop_if_gone(&self, known: &KnownDatabase) {
        // References from before it was a database, or from the previous daemon, were not counted.
        if self.is_current(known) || known.files.is_open() {
            return;
        }
        let mut table = self.known.write();
        if known.forget(0) {
            table.remove(&known.slot);
            known.main.get().inspect(|node| self.bindings.remove(**node, known.slot));
        }
    }
}
