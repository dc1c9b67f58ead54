//! One position of a database, with the pages that SQLite has written over it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::database::Database;
use crate::read::point::ReadPoint;
use litefs_py_logic::ltx::page_checksum;

pub const PAGE_SIZE: u32 = 4096;

/// Changed pages that only this daemon has, on top of one position of a database. A clone shares them.
#[derive(Clone, Default)]
pub struct OwnPages {
    pub(super) by_number: Arc<BTreeMap<u32, Arc<[u8]>>>,
    /// The size of the database with them, in pages.
    pub(super) database_pages: u32,
    /// No other content has had this number. It is 0 if there are no pages.
    pub(super) serial: u64,
}

impl OwnPages {
    pub fn bytes(&self) -> u64 {
        self.by_number.len() as u64 * u64::from(PAGE_SIZE)
    }
}

#[derive(Default)]
pub struct View {
    /// `None`: the database does not exist yet.
    pub base: Option<(Arc<Database>, ReadPoint)>,
    /// These lie between `base` and `written`.
    pub kept: OwnPages,
    pub written: BTreeMap<u32, Vec<u8>>,
    pub pages: u32,
    /// The change counter that SQLite sees. SQLite keeps its cache until this changes (`sqlite3PagerSharedLock`,
    /// pager.c).
    pub counter: u32,
    /// The number of a corrupt page that was read.
    pub corrupt: Option<u32>,
}

impl View {
    /// Returns `None` if the page cannot be read.
    pub fn read(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let kept = || self.kept.by_number.get(&pgno).map(|page| page.to_vec());
        let changed = self.written.get(&pgno).cloned().or_else(kept);
        let mut page = changed.or_else(|| self.read_base(pgno))?;
        if pgno == 1 {
            // File format 1.3: show rollback-journal mode, and set the change counter and the version-valid-for number.
            page[18..20].fill(1);
            page[24..28].copy_from_slice(&self.counter.to_be_bytes());
            page[92..96].copy_from_slice(&self.counter.to_be_bytes());
        }
        Some(page)
    }

    /// Takes the kept and the written pages. SQLite raises the change counter in page 1 with each transaction, but nothing reads the
    /// stored one, so that page is left out unless it has other changes.
    pub fn take_written(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut written = std::mem::take(&mut self.written);
        for (pgno, page) in self.kept.by_number.range(..=self.pages) {
            written.entry(*pgno).or_insert_with(|| page.to_vec());
        }
        if let (Some(new), Some(old)) = (written.get(&1), self.read_base(1))
            && [0..24, 28..92, 96..PAGE_SIZE as usize]
                .into_iter()
                .all(|at| new[at.clone()] == old[at])
            && written.len() > 1
        {
            written.remove(&1);
        }
        written
    }

    fn read_base(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let mut page = vec![0; PAGE_SIZE as usize];
        let Some((database, point)) = self.base.as_ref().filter(|(_, point)| pgno <= point.pages)
        else {
            return Some(page);
        };
        point.locations.read_page(pgno, &mut page).ok()?;
        let found = page_checksum(pgno, &page);
        if database.history().state().table.get(pgno) != found {
            // Rule 13: a corrupt page must not get into a transaction. If it is not corrupt, a later transaction has
            // changed it, or it was just repaired.
            if database.scrubber().is_corrupt(pgno).unwrap_or(false) {
                self.corrupt = Some(pgno);
                return None;
            }
            point.locations.read_page(pgno, &mut page).ok()?;
        }
        Some(page)
    }

    pub fn write(&mut self, pgno: u32, mut page: Vec<u8>) {
        if pgno == 1 {
            self.counter = u32::from_be_bytes([page[24], page[25], page[26], page[27]]);
            // The stored database is in WAL mode, so that readers never wait.
            page[18..20].fill(2);
        }
        self.written.insert(pgno, page);
        self.pages = self.pages.max(pgno);
    }
}
