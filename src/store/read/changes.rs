//! Copies a database incrementally: first all of it, then the pages that have changed since.
//!
//! In WAL mode this uses an ordinary read transaction. With a rollback journal, a read transaction would block writers,
//! and could never begin while a program has exclusive use of the database. So the file is read without a lock. That is
//! safe because the file holds only committed pages (Rule 8), transactions save the pages that they overwrite
//! (`OldPages`), and each page is compared with the checksum that it had at the beginning.

use super::point::ReadPoint;
use crate::changed_pages::PageWatch;
use crate::error::StoreError;
use crate::history::History;
use litefs_py_base::{Incarnation, Position};
use litefs_py_logic::ltx::page_checksum;

/// The database at one position.
pub struct Reading<'a> {
    history: &'a History,
    watch: &'a PageWatch,
    point: ReadPoint,
    /// The checksum of each page, if the file is read without a lock.
    unlocked: Option<Vec<u64>>,
}

impl<'a> Reading<'a> {
    pub(super) fn new(
        history: &'a History,
        watch: &'a PageWatch,
        point: ReadPoint,
        unlocked: Option<Vec<u64>>,
    ) -> Self {
        Self { history, watch, point, unlocked }
    }

    pub fn position(&self) -> Position {
        self.point.position
    }

    pub fn incarnation(&self) -> Option<Incarnation> {
        self.point.incarnation
    }

    pub fn pages(&self) -> u32 {
        self.point.pages
    }

    pub fn page_size(&self) -> u32 {
        self.point.locations.page_size
    }

    /// Reads a page. Returns false if its checksum is wrong. Then the page is corrupt, or a transaction has changed it
    /// during a read without a lock. `Scrubber::is_corrupt` tells the two apart.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<bool, StoreError> {
        self.point.locations.read_page(pgno, page)?;
        if let Some(sums) = &self.unlocked {
            return Ok(sums.get(pgno as usize - 1) == Some(&page_checksum(pgno, page).0));
        }
        let found = page_checksum(pgno, page);
        let state = self.history.state();
        // A page that a transaction has changed since cannot be verified.
        Ok(state.table.get(pgno) == found || pgno > state.table.pages() || self.watch.has(pgno))
    }
}
