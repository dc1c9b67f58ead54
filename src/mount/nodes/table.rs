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
//! when that count is 0, no program has it open, and it was deleted or replaced. Any later request for it gets ESTALE.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

use crate::nodes::bindings::Bindings;
use crate::nodes::caching::{DatabaseCache, NameChanges, log_failed_notification};
use crate::nodes::database::{CachedEntry, KnownDatabase};
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_base::DatabaseName;
use litefs_py_base::ports::KernelCache;
use litefs_py_commit::file_api::{DatabaseFiles, Databases};
use litefs_py_files::{Entry, Files};
use litefs_py_fuse::{Connection, Errno, INodeNo, Notifier};

/// Deleted databases are swept from the table when it reaches this size, and then whenever its size has doubled.
const SWEEP_SIZE_MIN: usize = 64;

/// Whether the kernel's cached pages of an inode can stay when that becomes a database's main inode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CachedPages {
    /// The previous daemon has served the same database through this inode.
    Valid,
    /// The pages may be those of the ordinary file that the database began as.
    Outdated,
}

/// The databases whose inodes the kernel may hold.
pub(crate) struct InodeTable {
    /// All databases of this node, as the crate `commit` stores them.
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
        for storage in self.databases.list() {
            let inherited_shm = storage.inherited_backing();
            let database = self.get_or_insert(storage);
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
        self.databases.get(name).map(|storage| self.get_or_insert(storage))
    }

    /// Returns the database that was assigned this slot, if it is in the table.
    pub(crate) fn by_slot(&self, slot: u64) -> Option<Arc<KnownDatabase>> {
        self.table.read().get(&slot).cloned()
    }

    /// Whether the database's name still refers to this incarnation. That ends with a deletion or a restore.
    pub(crate) fn is_current(&self, database: &KnownDatabase) -> bool {
        self.databases.get(&database.name).is_some_and(|storage| storage.slot() == database.slot)
    }

    /// Finds the database in the table, or adds it.
    pub(crate) fn get_or_insert(&self, storage: Arc<dyn DatabaseFiles>) -> Arc<KnownDatabase> {
        let slot = storage.slot();
        if let Some(database) = self.by_slot(slot) {
            return database;
        }
        let fresh = Arc::new(KnownDatabase::new(storage));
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
        let slot_inode = Inode::Part { slot: database.slot, part: Part::Main }.number();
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

    /// Removes a database from the table if it is deleted and closed, and its count of references is 0.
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
