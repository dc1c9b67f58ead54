//! Reads the single pages of an incremental copy.

use super::point::ReadPoint;
use crate::changed_pages::PageWatch;
use crate::error::StoreError;
use crate::history::History;
use litefs_py_base::{Incarnation, Position};
use litefs_py_logic::ltx::page_checksum;

/// Reads single pages of the database at one position, for an incremental copy (`ReadContext::read_changed`).
///
/// In WAL mode this is an ordinary read transaction. With a rollback journal, a read transaction would block writers,
/// and could never begin while a program has exclusive use of the database. So the file is read without a lock. That is
/// safe because the file holds only committed pages, transactions save the pages that they overwrite (`OldPages`), and
/// each page is compared with the checksum that it had at the beginning.
pub struct IncrementalRead<'a> {
    history: &'a History,
    watch: &'a PageWatch,
    point: ReadPoint,
    /// The checksum of each page, if the file is read without a lock.
    unlocked_sums: Option<Vec<u64>>,
}

impl<'a> IncrementalRead<'a> {
    pub(super) fn new(
        history: &'a History,
        watch: &'a PageWatch,
        point: ReadPoint,
        unlocked_sums: Option<Vec<u64>>,
    ) -> Self {
        Self { history, watch, point, unlocked_sums }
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

    /// Reads a page. Returns false if its checksum is known to be wrong. Then the page is corrupt, or a transaction has
    /// changed it during a read without a lock. `Scrubber::is_corrupt` tells the two apart.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<bool, StoreError> {
        self.point.locations.read_page(pgno, page)?;
        if let Some(sums) = &self.unlocked_sums {
            return Ok(sums.get(pgno as usize - 1) == Some(&page_checksum(pgno, page).0));
        }
        let checksum = page_checksum(pgno, page);
        let state = self.history.state();
        // The table has the checksums of the last commit. A page that a later transaction has cut off or changed cannot
        // be verified with it, and counts as right.
        Ok(state.page_checksums.get(pgno) == checksum
            || pgno > state.page_checksums.pages()
            || self.watch.has(pgno))
    }
}
