//! Copies a database piece by piece: a whole one first, then the pages that have changed since.
//!
//! In WAL mode that is an ordinary read transaction. With a rollback journal, one would keep writers waiting, and could
//! never begin beside a program that has the database to itself. So the file is read without a lock. It holds committed
//! pages only (Rule 8), transactions leave the reader what they overwrite (`OldPages`), and each page is compared
//! with the checksum that it had at the beginning.

use super::reader::{ATTEMPTS, ReadPoint};
use crate::core::{Incarnation, JournalMode, Position};
use crate::ltx::page_checksum;
use crate::store::changed_pages::{PageSet, PageWatch};
use crate::store::database::Database;
use crate::store::error::StoreError;

/// The database at one position.
pub struct Reading<'a> {
    database: &'a Database,
    watch: &'a PageWatch,
    point: ReadPoint,
    /// Without a lock: the checksum of each page.
    unlocked: Option<Vec<u64>>,
}

impl Database {
    /// Notes from now on which pages change.
    pub fn watch_pages(&self) -> PageWatch {
        self.state().watches.begin()
    }

    /// Begins to read what is committed, and adds to `changed` the pages that have changed up to there since the last
    /// call with this watch. `sums`: takes the checksum of each page, if they are wanted.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. What was added stays right.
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

    /// Reads a page. Returns false if it does not have its checksum: the disk has changed it, or, without a lock, a
    /// transaction. [`Database::is_rotten`] tells them apart.
    ///
    /// # Errors
    /// The disk's.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<bool, StoreError> {
        self.database.read_page(&self.point.locations, pgno, page)?;
        if let Some(sums) = &self.unlocked {
            return Ok(sums.get(pgno as usize - 1) == Some(&page_checksum(pgno, page).0));
        }
        let found = page_checksum(pgno, page);
        let state = self.database.state();
        // A page that a transaction has changed since cannot be judged.
        Ok(state.table.get(pgno) == found || pgno > state.table.pages() || self.watch.has(pgno))
    }
}
