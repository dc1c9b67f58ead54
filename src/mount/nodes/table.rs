//! The inode table, which keeps the mount's state for each database whose inodes the kernel may hold.
//!
//! The request handlers use it to get from a name or an inode number to a [`KnownDatabase`]. It is indexed by *slot*, the
//! number from which a database's inode numbers are derived. Each *incarnation* of a name, from the creation of a
//! database to its deletion, has a new slot. So a deleted database that is still open can be in the table beside its
//! successor. The *tree* is the replicated store of directories and ordinary files. Its entry at a database's path has
//! that database's owner and mode. A database that began as an ordinary file is *bound* to that file's inode, which the
//! kernel keeps using ([`Bindings`]).
//!
//! The kernel counts how often it was given an inode, and returns that count with FORGET. A database leaves the table
//! when the kernel holds none of its inodes, no program has it open, and it was deleted or replaced.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use std::{fs, io};

use parking_lot::{Mutex, RwLock};

use crate::nodes::caching::{DatabaseCache, NameChanges, log_failed_notification};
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
    pub(crate) storage: Arc<dyn DatabaseFiles>,
    pub(crate) name: DatabaseName,
    pub(crate) slot: u64,
    /// How the daemon and the applications share the memory of the `-shm` file.
    pub(crate) shm: Shm,
    /// The inode of the main file: that of the ordinary file which the database began as, or else the one that is
    /// derived from the slot. It is chosen when a program first asks for the database.
    pub(crate) main_inode: OnceLock<INodeNo>,
    /// The processes that may be copying the database without SQLite.
    pub(crate) copies: CopyTracker,
    /// Whether a program has unlinked the `-wal` or `-shm` since the database was last opened. Such an unlink only
    /// hides the two files.
    pub(crate) is_wal_removed: AtomicBool,
    /// The user who last created the journal, and who is shown as its owner. With the value 0, the journal has the
    /// database's owner, which is also what SQLite sets when it runs as root (`robustFchown`, `os_unix.c`).
    pub(crate) journal_creator: AtomicU32,
    /// The cache behind [`InodeTable::entry`].
    cached_entry: Mutex<Option<CachedEntry>>,
    /// The total number of references that the kernel holds to the inodes of all files of this database.
    references: Mutex<u64>,
    /// The state behind [`Self::modified`].
    last_position: Mutex<ObservedPosition>,
    /// The inode through which the WAL is being written, or [`NO_INODE`].
    wal_in_use: AtomicU64,
}

impl KnownDatabase {
    fn new(storage: Arc<dyn DatabaseFiles>) -> Self {
        let position = storage.position();
        Self {
            name: storage.name(),
            slot: storage.slot(),
            storage,
            shm: Shm::default(),
            main_inode: OnceLock::new(),
            copies: CopyTracker::default(),
            is_wal_removed: AtomicBool::new(false),
            journal_creator: AtomicU32::new(0),
            cached_entry: Mutex::default(),
            references: Mutex::new(0),
            last_position: Mutex::new(ObservedPosition { position, since: SystemTime::now() }),
            wal_in_use: AtomicU64::new(NO_INODE),
        }
    }

    /// Returns the inode number for a lookup of the WAL. The WAL has two, and this is one that is not being written.
    ///
    /// The kernel keeps an inode locked until its write is answered, which takes long for a COMMIT without a quorum.
    /// SQLite as root calls fchown(2) when it opens the WAL (`robustFchown`, `os_unix.c`), which needs the same lock.
    /// With only one inode, a new reader would be blocked by that COMMIT. Both inodes show the same bytes, because the
    /// WAL is never cached.
    pub(crate) fn idle_wal_inode(&self) -> Option<INodeNo> {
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
        let position = self.storage.position();
        let mut observed = self.last_position.lock();
        if observed.position != position {
            *observed = ObservedPosition { position, since: SystemTime::now() };
        }
        observed.since
    }

    /// Counts a reference to one of its inodes that the kernel is about to get.
    pub(crate) fn add_reference(&self) {
        let mut references = self.references.lock();
        *references = references.saturating_add(1);
    }

    /// Subtracts `count` references, and returns whether none is left.
    fn drop_references(&self, count: u64) -> bool {
        let mut references = self.references.lock();
        *references = references.saturating_sub(count);
        *references == 0
    }

    fn is_unreferenced(&self) -> bool {
        *self.references.lock() == 0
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
    /// The directories and ordinary files.
    pub(crate) tree: Arc<Files>,
    pub(crate) bindings: Bindings,
    /// The table itself: the databases that the mount has state for, by their slots.
    table: RwLock<HashMap<u64, Arc<KnownDatabase>>>,
    /// The size of the table at which the next sweep runs.
    sweep_size: AtomicUsize,
    /// The FUSE connection, through which the kernel's cache is invalidated.
    connection: OnceLock<Arc<Connection>>,
    /// The unanswered requests that change a name, during which the kernel keeps a directory locked.
    pub(crate) name_changes: NameChanges,
}

impl InodeTable {
    /// `bindings` is the directory in which the [`Bindings`] are stored.
    pub(crate) fn new(databases: Arc<dyn Databases>, tree: Arc<Files>, bindings: PathBuf) -> Self {
        Self {
            databases,
            tree,
            bindings: Bindings::new(bindings),
            table: RwLock::default(),
            sweep_size: AtomicUsize::new(SWEEP_SIZE_MIN),
            connection: OnceLock::new(),
            name_changes: NameChanges::default(),
        }
    }

    /// Sets the connection through which the kernel's cache is invalidated. It is called once, before the first request.
    pub(crate) fn use_connection(&self, connection: &Arc<Connection>) {
        let _ = self.connection.set(Arc::clone(connection));
    }

    /// Rebuilds the table when this daemon takes over the mount of the previous one. The kernel may hold inodes of any
    /// database then, so all of them are added.
    pub(crate) fn resume(&self, connection: &Arc<Connection>) {
        self.use_connection(connection);
        let bound_inodes = self.bindings.load();
        for files in self.databases.list() {
            let inherited_shm = files.inherited_backing();
            let database = self.get_or_insert(files);
            // A database that is bound or open has to keep the inode that the kernel has for it.
            let bound_inode = bound_inodes.get(&database.slot).copied();
            if database.main_inode.get().is_none()
                && (bound_inode.is_some() || database.storage.has_open_handles())
            {
                self.set_main_inode(&database, bound_inode, CachedPages::Valid);
            }
            // If applications have the `-shm` open with FUSE passthrough, its backing file is still registered.
            if let Some((backing_id, open_handles)) = inherited_shm {
                let backing = connection.adopt_backing(backing_id);
                database.shm.resume(backing, open_handles, database.storage.as_ref());
            }
        }
    }

    /// Drops what the kernel has cached of databases that no application has open.
    pub(crate) fn invalidate_closed_databases(&self) {
        let databases: Vec<_> = self.table.read().values().cloned().collect();
        let closed = databases.iter().filter(|database| !database.storage.has_open_handles());
        let caches = closed.filter_map(|database| self.cache_of(database));
        // An offset and a length of 0 mean the whole file.
        let ranges: Vec<_> = caches.map(|cache| (cache.inode, 0, 0)).collect();
        if let Some(connection) = self.connection.get() {
            Notifier::new(connection)
                .drop_pages(&ranges)
                .unwrap_or_else(|error| log_failed_notification(&error));
        }
    }

    /// Returns the database that has this name at the moment, and adds it to the table if necessary.
    pub(crate) fn find(&self, name: &DatabaseName) -> Option<Arc<KnownDatabase>> {
        self.databases.get(name).map(|files| self.get_or_insert(files))
    }

    /// Returns the database that was assigned this slot, if it is in the table.
    pub(crate) fn by_slot(&self, slot: u64) -> Option<Arc<KnownDatabase>> {
        self.table.read().get(&slot).cloned()
    }

    /// Whether the database's name still refers to this incarnation. That ends with a deletion or a restore.
    pub(crate) fn is_current(&self, database: &KnownDatabase) -> bool {
        self.databases.get(&database.name).is_some_and(|files| files.slot() == database.slot)
    }

    /// Finds the database in the table, or adds it.
    pub(crate) fn get_or_insert(&self, files: Arc<dyn DatabaseFiles>) -> Arc<KnownDatabase> {
        let slot = files.slot();
        if let Some(database) = self.by_slot(slot) {
            return database;
        }
        let fresh = Arc::new(KnownDatabase::new(files));
        let mut table = self.table.write();
        if let Some(database) = table.get(&slot) {
            return database.clone();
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

    /// Sets the inode of a database's main file to `bound_inode`, or to the one that is derived from the slot if that is
    /// `None`. From then on, changes of the database invalidate the kernel's cache of that inode.
    pub(crate) fn set_main_inode(
        &self,
        database: &KnownDatabase,
        bound_inode: Option<INodeNo>,
        pages: CachedPages,
    ) {
        let slot_inode = Inode::Part { slot: database.slot, part: Part::Database }.number();
        let Some(inode) = bound_inode.or(slot_inode) else { return };
        if let Some(cache) = self.cache_at(database, inode).map(Arc::new) {
            database.storage.set_kernel_cache(cache.clone());
            if pages == CachedPages::Outdated {
                // An offset and a length of 0 mean the whole file.
                cache.invalidate(0, 0);
            }
        }
        // This comes last, because programs may open the database as soon as it is set.
        let _ = database.main_inode.set(inode);
    }

    /// Returns the kernel's cache of the main file, or `None` while that has no inode or the mount has no connection.
    pub(crate) fn cache_of(&self, database: &KnownDatabase) -> Option<DatabaseCache> {
        self.cache_at(database, *database.main_inode.get()?)
    }

    fn cache_at(&self, database: &KnownDatabase, inode: INodeNo) -> Option<DatabaseCache> {
        let notifier = Notifier::new(self.connection.get()?);
        let name = database.name.clone();
        let name_changes = self.name_changes.clone();
        Some(DatabaseCache { notifier, inode, slot: database.slot, name, name_changes })
    }

    /// Returns the tree's entry at the database's path, if there is one. While the tree cannot be read, it returns the
    /// last known result, or EIO if there is none.
    pub(crate) fn entry(&self, database: &KnownDatabase) -> Result<Option<Arc<Entry>>, Errno> {
        let revision = self.tree.revision();
        let mut cache = database.cached_entry.lock();
        let is_outdated = cache.as_ref().is_none_or(|cached| cached.revision != revision);
        if is_outdated && let Ok(entry) = self.tree.entry_at(database.name.as_str().as_bytes()) {
            *cache = Some(CachedEntry { revision, entry: entry.map(Arc::new) });
        }
        cache.as_ref().map(|cached| cached.entry.clone()).ok_or(Errno::EIO)
    }

    /// Handles FORGET, with which the kernel gives back `count` references to the inodes of this slot.
    pub(crate) fn forget(&self, slot: u64, count: u64) {
        let Some(database) = self.by_slot(slot) else { return };
        let is_unreferenced = database.drop_references(count);
        if is_unreferenced {
            self.drop_if_gone(&database);
        }
    }

    /// Removes the databases that were deleted after the kernel had forgotten them, and for which no further FORGET will
    /// come. Returns the new size of the table.
    fn sweep(&self) -> usize {
        let unreferenced: Vec<_> = {
            let table = self.table.read();
            table.values().filter(|database| database.is_unreferenced()).cloned().collect()
        };
        for database in unreferenced {
            self.drop_if_gone(&database);
        }
        self.table.read().len()
    }

    /// Removes a database from the table if it is deleted and closed, and the kernel holds none of its inodes.
    fn drop_if_gone(&self, database: &KnownDatabase) {
        // A count of 0 alone does not prove that the database is unused. The count lacks the references that the kernel
        // got while the inode was an ordinary file's, and those that the previous daemon gave out.
        if self.is_current(database) || database.storage.has_open_handles() {
            return;
        }
        let mut table = self.table.write();
        if database.is_unreferenced() {
            table.remove(&database.slot);
            if let Some(inode) = database.main_inode.get() {
                self.bindings.remove(*inode, database.slot);
            }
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
        let parse_name = |file: fs::DirEntry| {
            let name = file.file_name();
            let (inode, slot) = name.to_str()?.split_once('-')?;
            Some((INodeNo(inode.parse().ok()?), slot.parse().ok()?))
        };
        let mut slots = self.slots.write();
        if let Ok(files) = fs::read_dir(&self.directory) {
            slots.extend(files.filter_map(Result::ok).filter_map(parse_name));
        }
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
            // If this fails, `clear` removes the file before the next mount.
            let _ = fs::remove_file(self.path(inode, slot));
        }
    }
}
