//! Finds pages that the disk has corrupted, and repairs them with the bytes of another node.
//!
//! The checksum of every page is in memory, so reading all pages finds the corrupted ("rotten")
//! ones. A replacement is written only if it has the checksum that this node expects (one-history).
//!
//! A corrupted page does not spread. A [`Snapshot`] with one fails, because its checksum is wrong.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::reader::HeldLock;
use super::snapshot::Snapshot;
use crate::database::{Database, new_lock_owner};
use crate::error::StoreError;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{Checksum, JournalMode, Position};
use litefs_py_logic::ltx::{lock_page, page_checksum};
use litefs_py_logic::sqlite::locks::CKPT;

/// How often a page that looks corrupted is read again. A transaction may have changed it in
/// between.
const CONFIRMATIONS: u32 = 5;

/// The result of reading all pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scrubbed {
    pub position: Position,
    /// Pages that were read.
    pub pages: u32,
    /// The numbers of the corrupted pages.
    pub rotten: Vec<u32>,
}

impl Database {
    /// Reads every page and compares it with its checksum. Calls `pause` after each MiB, so that a
    /// scheduled scrub leaves time for others on the disk.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. All others are I/O errors.
    pub fn scrub(self: &Arc<Self>, pause: &dyn Fn()) -> Result<Scrubbed, StoreError> {
        let mut snapshot = self.snapshot(0, 0)?;
        let position = snapshot.position;
        let pages = snapshot.pages;
        let mut suspects = Vec::new();
        let each_mib = (1 << 20) / snapshot.page_size().max(512);
        for pgno in 1..=pages {
            if !snapshot.is_sound(pgno)? {
                suspects.push(pgno);
            }
            if pgno % each_mib == 0 {
                pause();
            }
        }
        drop(snapshot);
        // A transaction may have changed a page since the snapshot began, so read the suspects
        // again.
        let rotten = if suspects.is_empty() { suspects } else { self.still_corrupt(suspects)? };
        Ok(Scrubbed { position, pages, rotten })
    }

    pub(crate) fn still_corrupt(
        self: &Arc<Self>,
        mut suspects: Vec<u32>,
    ) -> Result<Vec<u32>, StoreError> {
        for _ in 0..CONFIRMATIONS {
            let mut snapshot = self.snapshot(0, 0)?;
            let mut left = Vec::new();
            for pgno in suspects {
                // A truncated page no longer exists.
                if pgno <= snapshot.pages && !snapshot.is_sound(pgno)? {
                    left.push(pgno);
                }
            }
            suspects = left;
        }
        Ok(suspects)
    }

    /// Reads a page. `None`: it is corrupted, or does not exist.
    ///
    /// # Errors
    /// As [`Self::scrub`].
    pub fn sound_page(self: &Arc<Self>, pgno: u32) -> Result<Option<Vec<u8>>, StoreError> {
        let mut snapshot = self.snapshot(0, 0)?;
        if pgno == 0 || pgno > snapshot.pages || !snapshot.is_sound(pgno)? {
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
    pub fn repair_page(self: &Arc<Self>, pgno: u32, bytes: &[u8]) -> Result<bool, StoreError> {
        // A checkpoint could write a newer page to the file, which the repair would overwrite. With
        // a rollback journal, the snapshot's own lock keeps writers out of the file.
        let _lock = match self.journal_mode()? {
            JournalMode::Wal => Some(self.keep_checkpoints_out()?),
            JournalMode::Rollback => None,
        };
        let snapshot = self.snapshot(0, 0)?;
        let size = snapshot.page_size();
        let fits = pgno >= 1
            && pgno <= snapshot.pages
            && pgno != lock_page(size)
            && bytes.len() == size as usize
            && !snapshot.is_in_wal(pgno)?
            && self.expected(pgno) == Some(page_checksum(pgno, bytes));
        if !fits {
            return Ok(false);
        }
        let offset = u64::from(pgno - 1) * u64::from(size);
        let files = self.files()?;
        let main = &files.main;
        main.write_all_at(bytes, offset)
            .and_then(|()| main.sync_data())
            .map_err(|e| self.io("repairing a page", "database", e))?;
        self.cache().invalidate(offset, u64::from(size));
        Ok(true)
    }

    fn keep_checkpoints_out(&self) -> Result<HeldLock, StoreError> {
        let locks = self.locks();
        let owner = new_lock_owner();
        let range = ByteRange { start: CKPT, end: CKPT };
        if !locks.lock(owner, LockFile::Shm, range, LockKind::Exclusive) {
            return Err(self.busy("a checkpoint is running"));
        }
        Ok(HeldLock { locks, owner, file: LockFile::Shm, range })
    }

    /// The checksum that a page must have. `None`: there is no such page.
    pub(crate) fn expected(&self, pgno: u32) -> Option<Checksum> {
        let state = self.state();
        (pgno <= state.table.pages()).then(|| state.table.get(pgno))
    }
}

impl Snapshot {
    fn into_page(mut self) -> Vec<u8> {
        std::mem::take(&mut self.page)
    }

    /// Reads a page and compares it with its checksum. The lock page has no content and is always
    /// sound.
    fn is_sound(&mut self, pgno: u32) -> Result<bool, StoreError> {
        let database = Arc::clone(&self.database);
        database.read_page(&self.locations, pgno, &mut self.page)?;
        if pgno == lock_page(self.locations.page_size) {
            return Ok(true);
        }
        Ok(database.expected(pgno) == Some(page_checksum(pgno, &self.page)))
    }

    fn is_in_wal(&self, pgno: u32) -> Result<bool, StoreError> {
        let Some((view, min, max)) = &self.locations.frames else { return Ok(false) };
        let found = litefs_py_logic::sqlite::wal_index::lookup(view, *max, pgno, *min);
        found.map(|frame| frame.is_some()).map_err(|error| self.database.index(error))
    }
}
