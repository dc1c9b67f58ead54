//! The inode table, which keeps the mount's state for each database whose inodes the kernel may hold.
//!
//! The request handlers use it to get from a name or an inode number to a [`KnownDatabase`]. It is indexed by *slot*, the
//! number from which a database's inode numbers are derived. Each *incarnation* of a name, from the creation of a
//! database to its deletion, has a new slot. So a deleted database that is still open can be in the table beside its
//! successor. The *tree* is the replicated store of directories and ordinary files. Its entry at a database's path has
//! that database's owner and mode.
//!
//! The kernel counts how often it was given an inode, and returns that count with FORGET. A database leaves the table
//! when the kernel holds none of its inodes, and its name refers to another incarnation or to none.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use std::{fs, io};

use parking_lot::{Mutex, RwLock};

use crate::nodes::caching::{DatabaseCache, Removals, report};
use crate::nodes::copies::CopyTracker;
use crate::nodes::inodes::{self, Inode};
use crate::nodes::names::Part;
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

/// The result of the last successful search for a database's entry in the tree.
struct CachedEntry {
    /// The tree's revision at that time. The result is valid while the revision stays the same.
    revision: Revision,
    entry: Option<Arc<Entry>>,
}

/// A position of a database (transaction number and checksum), and when the mount first saw it.
struct ObservedPosition {
    position: Position,
    since: SystemTime,
}

/// One incarnation of a database, as the kernel knows it.
pub(crate) struct KnownDatabase {
    /// The database's files, as the crate `commit` stores them.
    pub(crate) files: Arc<dyn DatabaseFiles>,
    pub(crate) name: DatabaseName,
    pub(crate) slot: u64,
    pub(crate) shm: Shm,
    /// The inode of the main file: that of the ordinary file which the database began as, or else the slot's own. It is
    /// chosen when a program first asks for the database.
    pub(crate) main: OnceLock<INodeNo>,
    /// The processes that may be copying the database without SQLite.
    pub(crate) copies: CopyTracker,
    /// Whether a program has removed the `-wal` or `-shm` since the database was last opened, which only hides them.
    pub(crate) is_wal_removed: AtomicBool,
    /// The user who last created the journal, and who is shown as its owner. The value 0 is ignored, because root sets
    /// the journal's owner itself (`robustFchown`, `os_unix.c`).
    pub(crate) journal_creator: AtomicU32,
    entry: Mutex<Option<CachedEntry>>,
    /// The total number of references that the kernel holds to its inodes.
    references: Mutex<u64>,
    modified: Mutex<ObservedPosition>,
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
            copies: CopyTracker::default(),
            is_wal_removed: AtomicBool::new(false),
            journal_creator: AtomicU32::new(0),
            entry: Mutex::default(),
            references: Mutex::new(0),
            modified: Mutex::new(ObservedPosition { position, since: SystemTime::now() }),
            wal_in_use: AtomicU64::new(NO_INODE),
        }
    }

    /// Returns the inode number for a lookup of the WAL, which is one through which no write is in progress.
    ///
    /// The kernel keeps an inode locked until its write is answered, which takes long for a COMMIT without a quorum. A
    /// program that opens the WAL as root needs that lock, because SQLite calls fchown(2) (`robustFchown`, `os_unix.c`).
    /// So it gets the WAL's other inode, and readers are not blocked. Both inodes have the same bytes, because the WAL is
    /// never cached.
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

    /// Returns when the mount first saw the present position. That serves as the mtime of a database whose last commit
    /// has no known time. The kernel's caching does not depend on it (`FUSE_EXPLICIT_INVAL_DATA`).
    pub(crate) fn modified(&self) -> SystemTime {
        let position = self.files.position();
        let mut seen = self.modified.lock();
        if seen.position != position {
            *seen = ObservedPosition { position, since: SystemTime::now() };
        }
        seen.since
    }

    /// Counts a reference to one of its inodes that the kernel is about to get.
    pub(crate) fn add_reference(&self) {
        let mut references = self.references.lock();
        *references = references.saturating_add(1);
    }

    /// Subtracts `count` references, and returns whether none is left. A count of 0 only asks.
    fn forget(&self, count: u64) -> bool {
        let mut references = self.references.lock();
        *references = references.saturating_sub(count);
        *references == 0
    }
}

/// The state of the pages that the kernel may have cached for the inode that a database is given.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CachedPages {
    Valid,
    Outdated,
}

/// The databases whose inodes the kernel may hold.
pub(crate) struct InodeTable {
    /// All databases of this node.
    pub(crate) databases: Arc<dyn Databases>,
    /// The tree.
    pub(crate) files: Arc<Files>,
    pub(crate) bindings: Bindings,
    /// The databases by their slots.
    known: RwLock<HashMap<u64, Arc<KnownDatabase>>>,
    /// The size of the table at which the next sweep runs.
    sweep_size: AtomicUsize,
    connection: OnceLock<Arc<Connection>>,
    /// The unanswered requests during which the kernel keeps a directory locked.
    pub(crate) removals: Removals,
}

impl InodeTable {
    /// `bindings` is the directory in which the [`Bindings`] are stored.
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

    /// Sets the connection through which the kernel's cache is invalidated. It is called once, before the first request.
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

    /// Returns the database that has this name at the moment, and adds it to the table if necessary.
    pub(crate) fn find(&self, name: &DatabaseName) -> Option<Arc<KnownDatabase>> {
        self.databases.get(name).map(|files| self.get_or_insert(files))
    }

    /// Returns the database that was assigned this slot, if it is in the table.
    pub(crate) fn by_slot(&self, slot: u64) -> Option<Arc<KnownDatabase>> {
        self.known.read().get(&slot).cloned()
    }

    /// Whether the database's name still refers to this incarnation. That ends with a deletion or a restore.
    pub(crate) fn is_current(&self, known: &KnownDatabase) -> bool {
        self.databases.get(&known.name).is_some_and(|files| files.slot() == known.slot)
    }

    /// Finds the database in the table, or adds it.
    pub(crate) fn get_or_insert(&self, files: Arc<dyn DatabaseFiles>) -> Arc<KnownDatabase> {
        let slot = files.slot();
        if let Some(known) = self.by_slot(slot) {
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

    /// Sets the inode of a database's main file to `node`, or to the slot's own inode if that is `None`. From then on,
    /// changes of the database invalidate the kernel's cache of that inode.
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

    /// Returns the kernel's cache of the main file, or `None` while that has no inode or the mount has no connection.
    pub(crate) fn cache_of(&self, known: &KnownDatabase) -> Option<DatabaseCache> {
        self.cache_at(known, *known.main.get()?)
    }

    fn cache_at(&self, known: &KnownDatabase, inode: INodeNo) -> Option<DatabaseCache> {
        let notifier = Notifier::new(self.connection.get()?);
        let name = known.name.clone();
        let removals = self.removals.clone();
        Some(DatabaseCache { notifier, inode, slot: known.slot, name, removals })
    }

    /// Returns the tree's entry at the database's path, if there is one. While the tree cannot be read, it returns the
    /// last known result, or EIO if there is none.
    pub(crate) fn entry(&self, known: &KnownDatabase) -> Result<Option<Arc<Entry>>, Errno> {
        let now = self.files.revision();
        let mut seen = known.entry.lock();
        if seen.as_ref().is_none_or(|cached| cached.revision != now)
            && let Ok(entry) = self.files.entry_at(known.name.as_str().as_bytes())
        {
            *seen = Some(CachedEntry { revision: now, entry: entry.map(Arc::new) });
        }
        seen.as_ref().map(|cached| cached.entry.clone()).ok_or(Errno::EIO)
    }

    /// Handles FORGET, with which the kernel gives back `count` references to the inodes of this slot.
    pub(crate) fn forget(&self, slot: u64, count: u64) {
        if let Some(known) = self.by_slot(slot)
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

    /// Removes a database from the table if it is deleted and closed, and the kernel holds none of its inodes.
    fn drop_if_gone(&self, known: &KnownDatabase) {
        // The count alone is not enough: it lacks the references from the time as an ordinary file, and those that the
        // previous daemon gave out.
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

/// The databases that began as ordinary files. Each is *bound* to the inode of its file, which programs already have
/// open, so that SQLite's handles stay valid.
///
/// Each binding is also an empty file `INODE-SLOT` in `directory`, from which the next daemon learns it.
pub(crate) struct Bindings {
    directory: PathBuf,
    /// The slot of the database that each inode is bound to.
    slots: RwLock<HashMap<INodeNo, u64>>,
}

impl Bindings {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, slots: RwLock::default() }
    }

    fn path(&self, inode: INodeNo, slot: u64) -> PathBuf {
        self.directory.join(format!("{}-{slot}", inode.0))
    }

    /// Reads the previous daemon's bindings, and returns the inode of each slot.
    pub(crate) fn load(&self) -> HashMap<u64, INodeNo> {
        let read = |file: fs::DirEntry| {
            let name = file.file_name();
            let (inode, slot) = name.to_str()?.split_once('-')?;
            Some((INodeNo(inode.parse().ok()?), slot.parse().ok()?))
        };
        let mut slots = self.slots.write();
        slots
            .extend(fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(read));
        slots.iter().map(|(inode, slot)| (*slot, *inode)).collect()
    }

    /// Removes all bindings, before a new mount starts.
    pub(crate) fn clear(&self) -> io::Result<()> {
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        fs::create_dir_all(&self.directory)
    }

    pub(crate) fn slot_of(&self, inode: INodeNo) -> Option<u64> {
        self.slots.read().get(&inode).copied()
    }

    pub(crate) fn add(&self, inode: INodeNo, slot: u64) {
        if let Err(error) = fs::File::create(self.path(inode, slot)) {
            tracing::warn!(%error, slot, "programs will have to open a database again after a restart");
        }
        self.slots.write().insert(inode, slot);
    }

    /// Removes a binding. Does nothing if the inode is bound to another database by now.
    pub(crate) fn remove(&self, inode: INodeNo, slot: u64) {
        let mut slots = self.slots.write();
        if slots.get(&inode) == Some(&slot) {
            slots.remove(&inode);
            // Best effort: the next new mount removes it.
            let _ = fs::remove_file(self.path(inode, slot));
        }
    }
}
