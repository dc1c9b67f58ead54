//! The database file as the SQLite of an [`OwnConnection`](super::OwnConnection) sees it. It has three layers: the stored
//! database (the *base*), the pages of earlier transactions that are only in memory (the *overlay*), and the pages that
//! SQLite has written since.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::connection::{OwnPages, PAGE_SIZE};
use crate::database::Database;
use crate::read::point::ReadPoint;
use litefs_py_logic::ltx::page_checksum;

/// The stored database that a view is based on, and the read transaction that holds it at one position.
pub struct Base {
    pub database: Arc<Database>,
    pub point: ReadPoint,
}

/// The three layers, and what SQLite sees of the file besides its pages.
#[derive(Default)]
pub struct DatabaseView {
    /// The lowest layer, or `None` if the database does not exist yet.
    pub base: Option<Base>,
    /// The pages that lie between `base` and `written`.
    pub overlay: OwnPages,
    pub written: BTreeMap<u32, Vec<u8>>,
    /// The size of the file, in pages.
    pub pages: u32,
    /// The change counter that SQLite sees. SQLite keeps its cache until this changes (`sqlite3PagerSharedLock`,
    /// pager.c).
    pub counter: u32,
    /// The number of a corrupt page that was read.
    pub corrupt: Option<u32>,
}

impl DatabaseView {
    /// Reads a page from the highest layer that has it. Returns `None` if it cannot be read or is corrupt.
    pub fn read(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let overlay = || self.overlay.by_number.get(&pgno).map(|page| page.to_vec());
        let changed = self.written.get(&pgno).cloned().or_else(overlay);
        let mut page = changed.or_else(|| self.read_base(pgno))?;
        if pgno == 1 {
            // File format 1.3: show rollback-journal mode, and set the change counter and the version-valid-for number.
            page[18..20].fill(1);
            page[24..28].copy_from_slice(&self.counter.to_be_bytes());
            page[92..96].copy_from_slice(&self.counter.to_be_bytes());
        }
        Some(page)
    }

    /// Takes the pages of the overlay and the written ones, merged.
    ///
    /// SQLite raises the change counter in page 1 with each transaction, but nothing reads the stored counter. So page 1
    /// is left out if only the counter has changed, unless it is the only page.
    pub fn take_changes(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut written = std::mem::take(&mut self.written);
        for (pgno, page) in self.overlay.by_number.range(..=self.pages) {
            written.entry(*pgno).or_insert_with(|| page.to_vec());
        }
        // The ranges are all of page 1 except the change counter (24..28) and the version-valid-for number (92..96).
        if let (Some(new), Some(old)) = (written.get(&1), self.read_base(1))
            && [0..24, 28..92, 96..PAGE_SIZE as usize]
                .into_iter()
                .all(|range| new[range.clone()] == old[range])
            && written.len() > 1
        {
            written.remove(&1);
        }
        written
    }

    /// Reads a page of the stored database and verifies its checksum. Pages beyond its end are zeros.
    fn read_base(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let mut page = vec![0; PAGE_SIZE as usize];
        let Some(Base { database, point }) = &self.base else { return Some(page) };
        if pgno > point.pages {
            return Some(page);
        }
        point.locations.read_page(pgno, &mut page).ok()?;
        let checksum = page_checksum(pgno, &page);
        let (expected_checksum, last_position) = {
            let state = database.history().state();
            (state.page_checksums.get(pgno), state.head.position)
        };
        if checksum != expected_checksum {
            // The stored checksums are those of the last commit, so the page may be intact and merely older. The
            // scrubber, which checks pages for corruption, finds out.
            //
            // A corrupt page must not get into a transaction, which would spread it to all nodes. So if the scrubber
            // cannot tell, the page counts as corrupt, unless the base is outdated: no commit can build on that anyway.
            let is_base_current = point.position == last_position;
            if database.scrubber().is_corrupt(pgno).unwrap_or(is_base_current) {
                self.corrupt = Some(pgno);
                return None;
            }
            // Read again, in case the page was corrupt and has just been repaired.
            point.locations.read_page(pgno, &mut page).ok()?;
        }
        Some(page)
    }

    /// Keeps a page that SQLite writes. For page 1, this undoes what [`Self::read`] has shown of the journal mode.
    pub fn write(&mut self, pgno: u32, mut page: Vec<u8>) {
        if pgno == 1 {
            // SQLite has raised the change counter, and keeps its cache only if it reads the same value next time.
            self.counter = u32::from_be_bytes([page[24], page[25], page[26], page[27]]);
            // The stored database is in WAL mode, so that readers never wait.
            page[18..20].fill(2);
        }
        self.written.insert(pgno, page);
        self.pages = self.pages.max(pgno);
    }
}
