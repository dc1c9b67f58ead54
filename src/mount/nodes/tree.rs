//! The databases that the kernel has inode numbers of.
//!
//! The kernel counts how often it was told of an inode and gives the count back by FORGET. What
//! stands here for a database is dropped when the kernel holds none of its inodes and the name
//! stands for another incarnation, or for none.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};

use crate::commit::file_api::{DatabaseFiles, Databases};
use crate::core::ports::KernelCache;
use crate::core::{DatabaseName, Position};
use crate::files::{Entry, Files};
use crate::fuse::{Connection, Errno, INodeNo, Notifier};
use crate::mount::nodes::bindings::Bindings;
use crate::mount::nodes::inodes::{self, Inode};
use crate::mount::nodes::names::Part;
use crate::mount::nodes::notify::{DatabaseCache, Removals};
use crate::mount::nodes::shm::Shm;

/// How many threads are remembered, by the last digits of their number.
const LOOKUPS: usize = 16;

/// No file has this number.
const NO_INODE: u64 = 0;
/// From so many known databases on those that are gone are looked for, each time that their number doubled.
const MANY: usize = 64;

/// One incarnation of a database, as the kernel knows it.
pub(in crate::mount) struct Known {
    pub(in crate::mount) files: Arc<dyn DatabaseFiles>,
    pub(in crate::mount) name: DatabaseName,
    pub(in crate::mount) slot: u64,
    pub(in crate::mount) shm: Shm,
    /// The inode of the database file. With `mount.files` it is decided when a program first asks.
    pub(in crate::mount) main: OnceLock<INodeNo>,
    /// The thread that last opened it to read only, and the position if the file alone was complete then.
    pub(in crate::mount) last_copy: Mutex<(u32, Option<Position>)>,
    /// A program has removed its `-wal` or `-shm` since it was last opened.
    pub(in crate::mount) is_wal_removed: AtomicBool,
    /// The user who created its journal last; 0 if that was root, who gives it away (`robustFchown`, `os_unix.c`).
    pub(in crate::mount) journal_creator: AtomicU32,
    /// Its entry, as of a position of the tree.
    entry: Mutex<Option<(Position, Option<Arc<Entry>>)>>,
    /// How many references the kernel holds to its inodes, all together.
    references: Mutex<u64>,
    modified: Mutex<(Position, SystemTime)>,
    /// The inode of the WAL that is being written; 0: none.
    wal_in_use: AtomicU64,
    /// Threads that looked a file of it up, and have not opened one since.
    lookups: [AtomicU32; LOOKUPS],
}

impl Known {
    fn new(files: Arc<dyn DatabaseFiles>) -> Self {
        let position = files.position();
        Self {
            name: files.name(),
            slot: files.slot(),
            files,
            shm: Shm::default(),
            main: OnceLock::new(),
            last_copy: Mutex::default(),
            is_wal_removed: AtomicBool::new(false),
            journal_creator: AtomicU32::new(0),
            entry: Mutex::default(),
            references: Mutex::new(0),
            modified: Mutex::new((position, SystemTime::now())),
            wal_in_use: AtomicU64::new(NO_INODE),
            lookups: Default::default(),
        }
    }

    /// A thread finds a file of it in the folder.
    pub(in crate::mount) fn looked_up_by(&self, thread: u32) {
        self.lookups[thread as usize % LOOKUPS].store(thread, Ordering::Relaxed);
    }

    /// Whether the thread that opens a file has found it in the folder. The kernel believes no name for longer
    /// than one use of it ([`NEVER`](crate::mount::nodes::caching::NEVER)); of a file that is bound elsewhere it asks for none.
    /// If many look at once, or the thread is not seen from here, the answer may be no all the same.
    pub(in crate::mount) fn was_looked_up_by(&self, thread: u32) -> bool {
        thread != 0 && self.lookups[thread as usize % LOOKUPS].swap(0, Ordering::Relaxed) == thread
    }

    /// The number under which the WAL is found now. While a write is not answered, the kernel keeps the
    /// inode locked, for a COMMIT without a majority as long as that waits. Whoever opens the WAL as root
    /// needs that lock, since SQLite then calls fchown(2) (`robustFchown`, `os_unix.c`): readers-go-on, so he
    /// gets the other inode. Nothing of a WAL is cached, and both are the same bytes.
    pub(in crate::mount) fn wal_number(&self) -> Option<INodeNo> {
        let first = Inode::Part { slot: self.slot, part: Part::Wal }.number()?;
        let in_use = self.wal_in_use.load(Ordering::Acquire);
        if in_use == first.0 { inodes::second_wal(self.slot) } else { Some(first) }
    }

    /// A write to the WAL begins, through this inode.
    pub(in crate::mount) fn wal_write_begins(&self, inode: INodeNo) {
        self.wal_in_use.store(inode.0, Ordering::Release);
    }

    pub(in crate::mount) fn wal_write_ended(&self) {
        self.wal_in_use.store(NO_INODE, Ordering::Release);
    }

    /// When a transaction was last seen to have arrived, for a database whose last commit has no known
    /// time. The kernel decides nothing by it (`FUSE_EXPLICIT_INVAL_DATA`).
    pub(in crate::mount) fn modified(&self) -> SystemTime {
        let position = self.files.position();
        let mut seen = self.modified.lock();
        if seen.0 != position {
            *seen = (position, SystemTime::now());
        }
        seen.1
    }

    /// The kernel is about to be told of one of its inodes.
    pub(in crate::mount) fn refer(&self) {
        let mut references = self.references.lock();
        *references = references.saturating_add(1);
    }

    /// Whether the kernel now holds none.
    fn forget(&self, count: u64) -> bool {
        let mut references = self.references.lock();
        *references = references.saturating_sub(count);
        *references == 0
    }
}

pub(in crate::mount) struct Tree {
    pub(in crate::mount) databases: Arc<dyn Databases>,
    pub(in crate::mount) files: Option<Arc<Files>>,
    pub(in crate::mount) bindings: Bindings,
    known: RwLock<HashMap<u64, Arc<Known>>>,
    /// With so many known ones it is worth looking for those that are gone.
    many: AtomicUsize,
    connection: OnceLock<Arc<Connection>>,
    pub(in crate::mount) removals: Removals,
}

impl Tree {
    pub(in crate::mount) fn new(
        databases: Arc<dyn Databases>,
        files: Option<Arc<Files>>,
        bindings: PathBuf,
    ) -> Self {
        Self {
            databases,
            files,
            bindings: Bindings::new(bindings),
            known: RwLock::default(),
            many: AtomicUsize::new(MANY),
            connection: OnceLock::new(),
            removals: Removals::default(),
        }
    }

    /// Called once, before the first request.
    pub(in crate::mount) fn use_connection(&self, connection: &Arc<Connection>) {
        let _ = self.connection.set(Arc::clone(connection));
    }

    /// The mount is that of a daemon that has ended: the kernel may hold inodes of all databases.
    pub(in crate::mount) fn go_on(&self, connection: &Arc<Connection>) {
        self.use_connection(connection);
        let bound = self.bindings.load();
        for files in self.databases.list() {
            let inherited = files.inherited_backing();
            let known = self.know(files);
            let node = bound.get(&known.slot).copied();
            if known.main.get().is_none() && (node.is_some() || known.files.is_open()) {
                self.set_main(&known, node, false);
            }
            if let Some((id, open)) = inherited {
                known.shm.go_on(connection.known_backing(id), open, known.files.as_ref());
            }
        }
    }

    /// Drops what the kernel has cached of databases that no application has open.
    pub(in crate::mount) fn forget_closed_files(&self) {
        let known: Vec<_> = self.known.read().values().cloned().collect();
        for known in known {
            if !known.files.is_open()
                && let Some(cache) = self.cache_of(&known)
            {
                cache.invalidate(0, 0);
            }
        }
    }

    /// The database that has this name now.
    pub(in crate::mount) fn find(&self, name: &DatabaseName) -> Option<Arc<Known>> {
        self.databases.get(name).map(|files| self.know(files))
    }

    /// The database that an inode number was given for.
    pub(in crate::mount) fn of(&self, slot: u64) -> Option<Arc<Known>> {
        self.known.read().get(&slot).cloned()
    }

    /// Whether its name still stands for it: not after a deletion or a restore.
    pub(in crate::mount) fn is_current(&self, known: &Known) -> bool {
        self.databases.get(&known.name).is_some_and(|files| files.slot() == known.slot)
    }

    /// Finds or begins what stands for a database; the first time, gives it its kernel cache.
    pub(in crate::mount) fn know(&self, files: Arc<dyn DatabaseFiles>) -> Arc<Known> {
        let slot = files.slot();
        if let Some(known) = self.of(slot) {
            return known;
        }
        let fresh = Arc::new(Known::new(files));
        // First: whoever finds it in the table may have the kernel read the file.
        if self.files.is_none() {
            self.set_main(&fresh, None, false);
        }
        let mut table = self.known.write();
        if let Some(known) = table.get(&slot) {
            return known.clone();
        }
        table.insert(slot, fresh.clone());
        let count = table.len();
        drop(table);
        if count >= self.many.load(Ordering::Relaxed) {
            let left = self.reap();
            self.many.store(left.saturating_mul(2).max(MANY), Ordering::Relaxed);
        }
        fresh
    }

    /// Gives the database file the inode of an entry, or else that of its slot. `is_cached`: the kernel may have other
    /// bytes under that number.
    pub(in crate::mount) fn set_main(&self, known: &Known, node: Option<INodeNo>, is_cached: bool) {
        let Some(node) = node.or(Inode::Part { slot: known.slot, part: Part::Database }.number())
        else {
            return;
        };
        if let Some(cache) = self.cache_at(known, node).map(Arc::new) {
            known.files.use_cache(cache.clone());
            if is_cached {
                cache.invalidate(0, 0);
            }
        }
        let _ = known.main.set(node);
    }

    pub(in crate::mount) fn cache_of(&self, known: &Known) -> Option<DatabaseCache> {
        self.cache_at(known, *known.main.get()?)
    }

    fn cache_at(&self, known: &Known, inode: INodeNo) -> Option<DatabaseCache> {
        let notifier = Notifier::new(self.connection.get()?);
        let (name, removals) = (known.name.clone(), self.removals.clone());
        Some(DatabaseCache { notifier, inode, slot: known.slot, name, removals })
    }

    /// The entry that a database hides. While that cannot be read, the last one stays.
    pub(in crate::mount) fn entry(&self, known: &Known) -> Result<Option<Arc<Entry>>, Errno> {
        let Some(files) = &self.files else { return Ok(None) };
        let (now, mut seen) = (files.position(), known.entry.lock());
        if seen.as_ref().is_none_or(|(then, _)| *then != now)
            && let Ok(entry) = files.entry_at(known.name.as_str().as_bytes())
        {
            *seen = Some((now, entry.map(Arc::new)));
        }
        seen.as_ref().map(|(_, entry)| entry.clone()).ok_or(Errno::EIO)
    }

    /// The kernel gives `count` references back.
    pub(in crate::mount) fn forget(&self, slot: u64, count: u64) {
        if let Some(known) = self.of(slot)
            && known.forget(count)
        {
            self.drop_if_gone(&known);
        }
    }

    /// Drops those that were deleted after the kernel had forgotten them. Returns how many are left.
    fn reap(&self) -> usize {
        let idle: Vec<_> = {
            let table = self.known.read();
            table.values().filter(|known| known.forget(0)).cloned().collect()
        };
        for known in idle {
            self.drop_if_gone(&known);
        }
        self.known.read().len()
    }

    fn drop_if_gone(&self, known: &Known) {
        // References from before it was a database, or from the last daemon, were not counted.
        if self.is_current(known) || (self.files.is_some() && known.files.is_open()) {
            return;
        }
        let mut table = self.known.write();
        if known.forget(0) {
            table.remove(&known.slot);
            known.main.get().inspect(|node| self.bindings.remove(**node, known.slot));
        }
    }
}
