//! Finds pages that the disk has corrupted, and repairs them with the bytes of another node.
//!
//! The daemon has the checksum of every page in memory. [`Scrubber`] compares pages with them when an application reads
//! the database file through the mount, and in a *scrub*, the periodic reading of all pages. The caller fetches a
//! corrupt page from another node. The replacement is written only if it has the checksum that this node expects.
//!
//! Pages are read in a `Snapshot`, which is a read transaction of the daemon. (The two zeros in `snapshot(0, 0)` are for
//! the header of an encoded snapshot, which is never made here.) The checksums are always those of the last commit, so
//! a page that a transaction has just changed looks corrupt too. Such *suspects* are therefore read again.
//!
//! A corrupted page does not spread to other nodes, because sending a snapshot with one fails at its checksum.

use std::os::unix::fs::FileExt;

use super::reader::ReadContext;
use crate::apply::rollback_overlay::RollbackOverlay;
use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::{DaemonServices, HeldLock, new_lock_owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{JournalMode, Position};
use litefs_py_logic::ltx::{lock_page, page_checksum};
use litefs_py_logic::sqlite::locks::CKPT;

/// How often a page that looks corrupted is read again. A transaction may have changed it in
/// between.
const CONFIRMATIONS: u32 = 5;

/// The result of reading all pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubFindings {
    /// The transaction number and the checksum of the state that was read.
    pub position: Position,
    /// How many pages were read.
    pub pages: u32,
    /// The numbers of the corrupted pages.
    pub corrupt_pages: Vec<u32>,
}

/// Compares the pages of one database with their checksums, and replaces those that differ.
pub struct Scrubber<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    readers: ReadContext<'a>,
    handles: &'a FileHandles,
    services: &'a DaemonServices,
    /// Has the checksum of every page.
    history: &'a History,
    /// Knows the journal mode in which this node uses the database.
    choice: &'a JournalChoice,
    /// Holds the uncommitted writes of a local rollback-journal transaction.
    overlay: &'a RollbackOverlay,
}

impl<'a> Scrubber<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            readers: database.readers(),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
            choice: database.journal_choice(),
            overlay: database.overlay(),
        }
    }

    /// Returns the first page in `bytes` with a wrong checksum. They were read from `offset` of the database file, and
    /// only complete pages are checked. A page that a transaction is changing at this moment looks corrupted too, so
    /// the caller confirms with [`Self::is_corrupt`].
    ///
    /// The kernel caches pages, so only the first read of a page comes through here. A page is skipped if the WAL has a
    /// newer frame of it: SQLite then reads the frame, which has its own checksum.
    pub fn find_suspect_page(&self, offset: u64, bytes: &[u8]) -> Option<u32> {
        let (page_size, pages) = {
            let state = self.history.state();
            // The file and the checksums need not agree during a replay of the Raft log, or in the middle of a local
            // transaction.
            if state.recovering || !state.is_published() {
                return None;
            }
            (state.page_checksums.page_size(), state.page_checksums.pages())
        };
        if page_size == 0 || self.overlay.has_changes() {
            return None;
        }
        // Skip to the first page that begins within `bytes`.
        let first = u32::try_from(offset.div_ceil(u64::from(page_size))).ok()?.checked_add(1)?;
        let skip = usize::try_from(u64::from(first - 1) * u64::from(page_size) - offset).ok()?;
        let whole_pages = bytes.get(skip..)?.chunks_exact(page_size as usize);
        // SQLite's lock-byte page has no content and no checksum.
        let lock = lock_page(page_size);
        let mut numbered = (first..=pages).zip(whole_pages).filter(|(pgno, _)| *pgno != lock);
        let suspect = numbered.find(|(pgno, page)| {
            // If the wal-index cannot be read, the page counts as having a frame, and so is no suspect.
            self.history.checksum_of(*pgno) != Some(page_checksum(*pgno, page))
                && !self.wal.has_frame(*pgno).unwrap_or(true)
        });
        suspect.map(|(pgno, _)| pgno)
    }

    /// Whether a page is corrupted. Reads it several times to be sure.
    ///
    /// # Errors
    /// `Busy` and `Unpublished` mean that a writer is active, so try again. All others are I/O errors.
    pub fn is_corrupt(&self, pgno: u32) -> Result<bool, StoreError> {
        Ok(!self.still_corrupt(vec![pgno])?.is_empty())
    }

    /// Reads every page and compares it with its checksum. Calls `pause` after each MiB, so that a
    /// scheduled scrub leaves time for others on the disk.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. All others are I/O errors.
    pub fn scrub(&self, pause: &dyn Fn()) -> Result<ScrubFindings, StoreError> {
        let mut snapshot = self.readers.snapshot(0, 0)?;
        let position = snapshot.position;
        let pages = snapshot.pages;
        let mut suspects = Vec::new();
        let pages_per_mib = (1 << 20) / snapshot.page_size().max(512);
        for pgno in 1..=pages {
            if !snapshot.is_intact(pgno, self.history)? {
                suspects.push(pgno);
            }
            if pgno % pages_per_mib == 0 {
                pause();
            }
        }
        drop(snapshot);
        // A transaction may have changed a page since the snapshot began, so read the suspects
        // again.
        let corrupt_pages =
            if suspects.is_empty() { suspects } else { self.still_corrupt(suspects)? };
        Ok(ScrubFindings { position, pages, corrupt_pages })
    }

    /// Returns the suspects that have a wrong checksum in each of [`CONFIRMATIONS`] new read transactions.
    fn still_corrupt(&self, mut suspects: Vec<u32>) -> Result<Vec<u32>, StoreError> {
        for _ in 0..CONFIRMATIONS {
            let mut snapshot = self.readers.snapshot(0, 0)?;
            let mut left = Vec::new();
            for pgno in suspects {
                // A truncated page no longer exists.
                if pgno <= snapshot.pages && !snapshot.is_intact(pgno, self.history)? {
                    left.push(pgno);
                }
            }
            suspects = left;
        }
        Ok(suspects)
    }

    /// Reads a page for another node's repair. Returns `None` if it is corrupted here too, or does not exist.
    ///
    /// # Errors
    /// As [`Self::scrub`].
    pub fn read_intact_page(&self, pgno: u32) -> Result<Option<Vec<u8>>, StoreError> {
        let mut snapshot = self.readers.snapshot(0, 0)?;
        if pgno == 0 || pgno > snapshot.pages || !snapshot.is_intact(pgno, self.history)? {
            return Ok(None);
        }
        Ok(Some(snapshot.into_page()))
    }

    /// Replaces a corrupted page, if the new bytes have the checksum that this node expects.
    /// Returns whether it did. It does not if the page is in the WAL, or was changed in the
    /// meantime.
    ///
    /// # Errors
    /// `Busy` means that a checkpoint or a writer is active. All others are I/O errors.
    pub fn repair_page(&self, pgno: u32, bytes: &[u8]) -> Result<bool, StoreError> {
        // A checkpoint could write a newer page to the file, which the repair would overwrite. With
        // a rollback journal, the snapshot's own lock keeps writers out of the file.
        let _lock = match self.choice.journal_mode()? {
            JournalMode::Wal => Some(self.keep_checkpoints_out()?),
            JournalMode::Rollback => None,
        };
        let snapshot = self.readers.snapshot(0, 0)?;
        let size = snapshot.page_size();
        let is_replaceable = pgno >= 1
            && pgno <= snapshot.pages
            && pgno != lock_page(size)
            && bytes.len() == size as usize
            && !snapshot.is_in_wal(pgno)?
            && self.history.checksum_of(pgno) == Some(page_checksum(pgno, bytes));
        if !is_replaceable {
            return Ok(false);
        }
        let offset = u64::from(pgno - 1) * u64::from(size);
        let files = self.handles.files()?;
        let main = &files.main;
        let repairing = |e| self.location.io_error("repairing a page", "database", e);
        main.write_all_at(bytes, offset).map_err(repairing)?;
        main.sync_data().map_err(repairing)?;
        // The kernel may have cached the corrupt page for the mount.
        self.services.cache().invalidate(offset, u64::from(size));
        Ok(true)
    }

    /// Takes SQLite's checkpoint lock.
    fn keep_checkpoints_out(&self) -> Result<HeldLock, StoreError> {
        let locks = self.services.locks();
        let owner = new_lock_owner();
        let range = ByteRange { start: CKPT, end: CKPT };
        if !locks.lock(owner, LockFile::Shm, range, LockKind::Exclusive) {
            return Err(self.location.busy("a checkpoint is running"));
        }
        Ok(HeldLock { locks, owner, file: LockFile::Shm, range })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_corrupted_page_is_found_and_repaired_only_with_the_right_bytes() {
        let fixture = Fixture::new(JournalMode::Wal);
        let scrubber = fixture.database.scrubber();
        let sound = scrubber.read_intact_page(2).unwrap().unwrap();
        fixture.corrupt_page_2();
        assert_eq!(scrubber.find_suspect_page(0, &fixture.file()), Some(2));
        assert_eq!(scrubber.scrub(&|| {}).unwrap().corrupt_pages, [2]);
        assert!(!scrubber.repair_page(2, &[0; 4096]).unwrap());
        assert!(scrubber.repair_page(2, &sound).unwrap());
        assert!(!scrubber.is_corrupt(2).unwrap());
        assert_eq!(*fixture.mount.invalidated.lock(), [(4096, 4096)]);
    }

    #[test]
    fn an_old_page_in_the_file_is_not_suspect_while_the_wal_has_a_newer_one() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        assert_eq!(fixture.database.scrubber().find_suspect_page(0, &fixture.file()), None);
    }
}
