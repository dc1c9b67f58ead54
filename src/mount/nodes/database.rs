//! The mount's state for one database, which the [inode table](super::table) keeps while the kernel may hold its inodes.
//!
//! The files of a database are stored by the crate `commit`. A [`KnownDatabase`] adds what only the mount needs:
//!
//! - The inodes of its files. They are derived from its *slot*, a number that no other database ever gets. The WAL has
//!   two ([`KnownDatabase::idle_wal_inode`]).
//! - What `stat` shows beyond the files themselves. The owner and the mode come from the entry at the database's path in
//!   the *tree*, the replicated store of directories and ordinary files.
//! - How many references the kernel holds to those inodes.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::nodes::copies::CopyTracker;
use crate::nodes::inodes::{self, Inode};
use crate::nodes::names::Part;
use crate::nodes::shm::Shm;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_files::{Entry, Revision};
use litefs_py_fuse::INodeNo;

/// No file has this number.
const NO_INODE: u64 = 0;

/// The result of the last successful search for a database's entry in the tree.
pub(super) struct CachedEntry {
    /// The tree's revision at that time. The result is valid while the revision stays the same.
    pub(super) revision: Revision,
    pub(super) entry: Option<Arc<Entry>>,
}

/// A position of a database (transaction number and checksum), and when the mount first saw it.
struct ObservedPosition {
    position: Position,
    since: SystemTime,
}

/// One database, from its creation to its deletion, as the kernel knows it.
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
    /// The database's entry in the tree, as the inode table has last read it.
    pub(super) cached_entry: Mutex<Option<CachedEntry>>,
    /// The total number of references that the kernel holds to the inodes of all files of this database.
    references: Mutex<u64>,
    /// The state behind [`Self::modified`].
    last_position: Mutex<ObservedPosition>,
    /// The inode through which the WAL is being written, or [`NO_INODE`].
    wal_in_use: AtomicU64,
}

impl KnownDatabase {
    pub(super) fn new(storage: Arc<dyn DatabaseFiles>) -> Self {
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
    pub(super) fn drop_references(&self, count: u64) -> bool {
        let mut references = self.references.lock();
        *references = references.saturating_sub(count);
        *references == 0
    }

    pub(super) fn is_unreferenced(&self) -> bool {
        *self.references.lock() == 0
    }
}
