//! Copies a database incrementally: first all of it, then the pages that have changed since.
//!
//! In WAL mode this uses an ordinary read transaction. With a rollback journal, a read transaction would block writers,
//! and could never begin while a program has exclusive use of the database. So the file is read without a lock. That is
//! safe because the file holds only committed pages (Rule 8), transactions save the pages that they overwrite
//! (`OldPages`), and each page is compared with the checksum that it had at the beginning.

use super::reader::{ATTEMPTS, ReadPoint};
use crate::changed_pages::{PageSet, PageWatch};
use crate::database::Database;
use crate::error::StoreError;
use litefs_py_base::{Incarnation, JournalMode, Position};
use litefs_py_logic::ltx::page_checksum;

/// The database at one position.
pub struct Reading<'a> {
    database: &'a Database,
    watch: &'a PageWatch,
    point: ReadPoint,
    /// The checksum of each page, if the file is read without a lock.
    unlocked: Option<Vec<u64>>,
}

impl Database {
    /// Starts to track which pages change.
    pub fn watch_pages(&self) -> PageWatch {
        self.state().watches.begin()
    }

    /// Begins to read the last committed state. Adds to `changed` the pages that have changed since the last call with
    /// this watch. If `sums` is given, it receives the checksum of each page.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. The pages that were added to `changed` remain valid.
    pub fn read_changed<'a>(
        &'a self,
        watch: &'a PageWatch,
        changed: &mut PageSet,
        sums: Option<&mut Vec<u64>>,
    ) -> Result<Reading<'a>, StoreError> {
        for _ in 0..ATTEMPTS {
            let reading = match self.journal_mode()? {
                JournalMode::Wal => {
                    Reading { database: self, watch, point: self.begin_read()?, unlocked: None }
                }
                JournalMode::Rollback => {
                    let (point, sums) = self.begin_unlocked_read()?;
                    Reading { database: self, watch, point, unlocked: Some(sums) }
                }
            };
            let state = self.state();
            changed.add(&watch.take());
            // Otherwise the set has pages of a transaction that the reader does not see, and would lack them next time.
            if state.head.position == reading.position() {
                if let Some(sums) = sums {
                    sums.extend_from_slice(state.table.sums());
                }
                return Ok(reading);
            }
        }
        Err(self.busy("transactions are applied too fast to copy what has changed"))
    }
}

impl Reading<'_> {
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
    /// during a read without a lock. [`Database::is_corrupt`] tells the two apart.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<bool, StoreError> {
        self.database.read_page(&self.point.locations, pgno, page)?;
        if let Some(sums) = &self.unlocked {
            return Ok(sums.get(pgno as usize - 1) == Some(&page_checksum(pgno, page).0));
        }
        let found = page_checksum(pgno, page);
        let state = self.database.state();
        // A page that a transaction has changed since cannot be verified.
        Ok(state.table.get(pgno) == found || pgno > state.table.pages() || self.watch.has(pgno))
    }
}
