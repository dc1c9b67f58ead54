//! Checks pages against their checksums while applications read the database file.
//!
//! The kernel caches pages, so only the first read of a page comes through here. A page is skipped
//! if the WAL has a newer frame of it: SQLite then reads the frame, which has its own checksum.

use std::sync::Arc;

use crate::database::Database;
use crate::error::StoreError;
use litefs_py_logic::ltx::{lock_page, page_checksum};
use litefs_py_logic::sqlite::wal_index;

impl Database {
    /// Looks for a corrupted page in `bytes`, which were read from `offset`. Only complete pages
    /// are checked. A page that a transaction is changing at this moment looks corrupted, too;
    /// [`Database::is_corrupt`] tells them apart.
    pub fn suspect(&self, offset: u64, bytes: &[u8]) -> Option<u32> {
        let (size, pages) = {
            let state = self.state();
            if state.recovering || !state.is_published() {
                return None;
            }
            (state.table.page_size(), state.table.pages())
        };
        if size == 0 || self.has_overlay() {
            return None;
        }
        let first = u32::try_from(offset.div_ceil(u64::from(size))).ok()?.checked_add(1)?;
        let skip = usize::try_from(u64::from(first - 1) * u64::from(size) - offset).ok()?;
        let whole = bytes.get(skip..)?.chunks_exact(size as usize);
        let lock = lock_page(size);
        let mut numbered = (first..=pages).zip(whole).filter(|(pgno, _)| *pgno != lock);
        let found = numbered.find(|(pgno, page)| {
            self.expected(*pgno) != Some(page_checksum(*pgno, page))
                && !self.has_frame(*pgno).unwrap_or(true)
        });
        found.map(|(pgno, _)| pgno)
    }

    /// Whether the WAL has a frame of this page that is not in the database file yet.
    fn has_frame(&self, pgno: u32) -> Result<bool, StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|error| self.index(error))?;
        let first = info.backfill.saturating_add(1);
        let found = wal_index::lookup(&view, live.max_frame, pgno, first);
        found.map(|frame| frame.is_some()).map_err(|error| self.index(error))
    }

    /// Whether a page is corrupted. Reads it several times to be sure.
    ///
    /// # Errors
    /// `Busy` and `Unpublished` mean that a writer is active, so try again. All others are I/O errors.
    pub fn is_corrupt(self: &Arc<Self>, pgno: u32) -> Result<bool, StoreError> {
        Ok(!self.still_corrupt(vec![pgno])?.is_empty())
    }
}
