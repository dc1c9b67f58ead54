//! A small database without applications, for the unit tests of its parts.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Origin, Transaction, entry, name};
use crate::checksums::{PageChanges, Preview};
use crate::{Database, DatabaseMetadata};
use litefs_py_base::ports::{ByteRange, DaemonLocks, KernelCache, LockFile, LockKind};
use litefs_py_base::{EntryId, JournalMode, Position};
use litefs_py_logic::locks::LockTable;

pub const PAGE_BYTES: usize = 4096;

/// The services of the fixture: a lock table in memory, and a cache that notes what it is told.
#[derive(Default)]
pub struct Mount {
    database_locks: Mutex<LockTable<u64>>,
    shm_locks: Mutex<LockTable<u64>>,
    /// The invalidated ranges, as offset and length.
    pub invalidated: Mutex<Vec<(u64, u64)>>,
    /// The size of the file that the cache was last told, in bytes.
    pub size: Mutex<u64>,
}

impl DaemonLocks for Mount {
    fn lock(&self, owner: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let table = if file == LockFile::Shm { &self.shm_locks } else { &self.database_locks };
        table.lock().try_lock(owner, 0, range, kind).is_ok()
    }

    fn is_locked_exclusively(&self, _: LockFile, _: ByteRange) -> bool {
        false
    }
}

impl KernelCache for Mount {
    fn invalidate(&self, offset: u64, len: u64) {
        self.invalidated.lock().push((offset, len));
    }

    fn announce_growth(&self, offset: u64, bytes: &[u8]) {
        *self.size.lock() = offset + bytes.len() as u64;
    }
}

/// The next transaction of the origin.
pub struct Next {
    pub ltx: Vec<u8>,
    pub entry: EntryId,
    pub position: Position,
}

/// A database of two pages, whose first transaction is in its file.
pub struct Fixture {
    pub database: Database,
    pub mount: Arc<Mount>,
    origin: Origin,
    _directory: tempfile::TempDir,
}

impl Fixture {
    pub fn new(mode: JournalMode) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let database =
            Database::open(1, directory.path(), 1, DatabaseMetadata::empty(name())).unwrap();
        let mut origin = Origin::new(PAGE_BYTES as u32, mode);
        database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
        let mount = Arc::new(Mount::default());
        database.services().connect(mount.clone(), mount.clone());
        Self { database, mount, origin, _directory: directory }
    }

    /// Inserts a row at the origin, which changes both pages.
    pub fn insert(&mut self) -> Next {
        let Transaction { ltx, position, .. } = self.origin.run("INSERT INTO t VALUES(1)");
        Next { ltx, entry: entry(position.txid.0), position }
    }

    /// Inserts a row at the origin, and appends that transaction to the WAL.
    pub fn append(&mut self) -> Next {
        let next = self.insert();
        let may_restart = false;
        self.database.append(&next.ltx[..], next.entry, may_restart).unwrap();
        next
    }

    /// The content of the origin.
    pub fn image(&self) -> Vec<u8> {
        self.origin.image.to_vec()
    }

    /// The content of the database file.
    pub fn file(&self) -> Vec<u8> {
        fs::read(self.database.directory().join("database")).unwrap()
    }

    /// Previews a local transaction that leads to the content of the origin.
    pub fn preview(&self) -> Preview {
        let mut changes = PageChanges::new(PAGE_BYTES as u32, 2);
        for (pgno, page) in (1..).zip(self.origin.image.chunks(PAGE_BYTES)) {
            changes.add_page(pgno, page).unwrap();
        }
        self.database.history().preview(&changes)
    }

    /// Changes a byte of page 2 in the database file, as a faulty disk would.
    pub fn corrupt_page_2(&self) {
        self.database.files().unwrap().main.write_all_at(&[0xff], PAGE_BYTES as u64 + 100).unwrap();
    }

    /// Changes an application's lock on one byte. Returns whether that was granted.
    pub fn lock(&self, file: LockFile, byte: u64, kind: LockKind) -> bool {
        self.mount.lock(super::WRITER, file, ByteRange { start: byte, end: byte }, kind)
    }
}
