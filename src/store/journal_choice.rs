//! The journal mode in which the programs of this node use a database.
//!
//! Bytes 18 and 19 of a database file say whether it is in WAL mode (SQLite file format, 1.3.3). They are the same on
//! all nodes. A program that leaves WAL mode does so only on its own node. That node remembers the choice, and shows
//! programs a modified header with a change counter of its own (Rule 22).

use std::sync::atomic::Ordering;

use super::database::Database;
use super::error::StoreError;
use super::files::{left_wal, open_files};
use litefs_py_base::JournalMode;
use litefs_py_logic::sqlite::header;

/// Where the header has the versions for writing and reading, the change counter, and the counter for which the size
/// in the header is valid.
const VERSIONS: u64 = 18;
const CHANGE_COUNTER: u64 = 24;
const VALID_FOR: u64 = 92;

/// 2^32 divided by the golden ratio. Its multiples lie far apart.
const SCATTER: u32 = 0x9e37_79b9;

impl Database {
    /// Whether programs of this node use a rollback journal, though the file says WAL.
    pub fn is_wal_left(&self) -> bool {
        self.wal_left.load(Ordering::Acquire)
    }

    /// Sets whether programs of this node have left WAL mode. [`Self::keep_journal_choice`] saves that to disk.
    pub fn leave_wal(&self, left: bool) {
        self.wal_left.store(left, Ordering::Release);
    }

    /// Sets whether an application reads the file without the WAL, which is empty. That happens when it has ended the
    /// WAL or switched the database to WAL mode, and has not released the database since.
    pub fn rest_wal(&self, rests: bool) {
        self.wal_rests.store(rests, Ordering::Release);
    }

    /// Whether this node uses a rollback journal, though the file says WAL.
    pub fn is_wal_unused(&self) -> bool {
        self.is_wal_left() || self.wal_rests.load(Ordering::Acquire)
    }

    /// Saves the choice for the next start.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn keep_journal_choice(&self) -> Result<(), StoreError> {
        left_wal::keep(&self.folder(), self.is_wal_left())
    }

    /// Whether programs of this node see a WAL.
    pub fn is_wal_shown(&self) -> bool {
        self.wal_shown.load(Ordering::Acquire)
    }

    /// Sets whether programs of this node see a WAL.
    pub fn show_wal(&self, is_shown: bool) {
        self.wal_shown.store(is_shown, Ordering::Release);
    }

    /// The journal mode in which this node uses the database.
    ///
    /// SQLite uses a WAL that exists, whatever the header says (`pagerOpenWalIfPresent`, pager.c). A program that leaves
    /// WAL mode without removing the WAL even commits the new header through it, and that header reaches all nodes.
    pub fn journal_mode(&self) -> Result<JournalMode, StoreError> {
        if self.is_wal_unused() {
            return Ok(JournalMode::Rollback);
        }
        if self.is_wal_shown() { Ok(JournalMode::Wal) } else { self.mode_in_file() }
    }

    /// The journal mode in the file's header, which is the same on all nodes.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn mode_in_file(&self) -> Result<JournalMode, StoreError> {
        match self.files_if_open() {
            Ok(files) => {
                open_files::journal_mode(&files.main).map_err(|e| self.io("reading", "database", e))
            }
            Err(closed) => Ok(closed.mode),
        }
    }

    /// Patches the header in bytes that were read from the file, for programs that have left WAL mode.
    ///
    /// These programs keep their page cache as long as the change counter stays the same (`sqlite3PagerSharedLock`).
    /// The counter in the file moves only when a transaction writes the first page, which transactions of other nodes
    /// need not do. So the programs see a count of transactions instead. That count starts far from the file's counter,
    /// because the program that left WAL mode still remembers the latter.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn show_header(&self, offset: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        if !self.is_wal_left() || offset >= header::SIZE as u64 {
            return Ok(());
        }
        let mut head = [0; header::SIZE];
        if self.read_database(0, &mut head)? < head.len() {
            return Ok(());
        }
        let start = (self.incarnation().unwrap_or_default().0 as u32).wrapping_mul(SCATTER);
        let counter = start.wrapping_add(self.position().txid.0 as u32).to_be_bytes();
        let mut show = |at: u64, value: &[u8]| {
            for (at, byte) in (at..).zip(value) {
                let place = at.checked_sub(offset).and_then(|at| bytes.get_mut(at as usize));
                if let Some(place) = place {
                    *place = *byte;
                }
            }
        };
        show(VERSIONS, &[1, 1]);
        show(CHANGE_COUNTER, &counter);
        if head[24..28] == head[92..96] {
            show(VALID_FOR, &counter);
        }
        Ok(())
    }

    /// Increments the change counter for a transaction with a rollback journal. With `locking_mode=EXCLUSIVE`, SQLite
    /// increments it only once while it holds the lock, so programs on other nodes would keep stale pages.
    ///
    /// # Errors
    /// The overlay cannot be read or written.
    pub fn move_counter(&self) -> Result<(), StoreError> {
        let mut committed = [0; 4];
        self.read_database(CHANGE_COUNTER, &mut committed)?;
        let next = u32::from_be_bytes(committed).wrapping_add(1).to_be_bytes();
        self.overlay_write(CHANGE_COUNTER, &next)?;
        self.overlay_write(VALID_FOR, &next)
    }

    /// Keeps the file in WAL mode when a transaction with a rollback journal is about to commit the first page, so that
    /// the mode of other nodes does not change. Returns whether this node leaves WAL mode, or stays out of it.
    ///
    /// # Errors
    /// The overlay cannot be read or written.
    pub fn keep_versions(&self) -> Result<bool, StoreError> {
        let mut written = [0; 2];
        let mut committed = [0; 2];
        self.read_with_overlay(VERSIONS, &mut written)?;
        self.read_database(VERSIONS, &mut committed)?;
        let leaves = written != committed;
        if leaves {
            self.overlay_write(VERSIONS, &committed)?;
        }
        Ok(leaves)
    }
}
