//! Keeps the checksum of every page of a database, and from them the checksum of the whole database.
//!
//! Nodes compare *positions* to know that they have the same bytes. A position is a transaction number together with
//! the database checksum, which the LTX format defines as the XOR of all page checksums. So a transaction changes it
//! only by the pages that it writes, and its new position can be computed cheaply before anything is written:
//!
//! 1. [`PageChanges`] collects the checksums of the transaction's pages.
//! 2. [`ChecksumTable::preview`] computes where they lead, as a [`Preview`].
//! 3. [`ChecksumTable::adopt`] applies the preview once the transaction is committed.
//!
//! The *lock page* is SQLite's lock-byte page, which has no content and counts in no checksum.

use std::fs::File;
use std::io;

use super::files::bytes::read_or_zeros;
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::ltx::{lock_page, page_checksum};

/// Bytes that are read at once when a whole file is scanned.
const SCAN_BYTES: usize = 1 << 20;

/// The checksums of all pages of a database, 8 bytes each, and their XOR. The lock page has the checksum 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChecksumTable {
    page_size: u32,
    sums: Vec<u64>,
    total: Checksum,
}

/// The checksums of the pages that a transaction writes, and the size of the database after it.
#[derive(Debug, Clone)]
pub struct PageChanges {
    page_size: u32,
    pages: u32,
    /// The number and the checksum of each page, sorted by number.
    sums: Vec<(u32, Checksum)>,
}

/// Why a page cannot belong to a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("page {0} does not come after the previous page")]
    Order(u32),
    #[error("page {pgno} has {len} bytes instead of {page_size}")]
    Length { pgno: u32, len: usize, page_size: u32 },
    #[error("page {0} is beyond the database's end")]
    Beyond(u32),
    #[error("page {0} is the lock page, which has no content")]
    LockPage(u32),
}

impl PageChanges {
    /// Begins an empty set, for a transaction after which the database has `pages` pages of `page_size` bytes.
    pub fn new(page_size: u32, pages: u32) -> Self {
        Self { page_size, pages, sums: Vec::new() }
    }

    /// Adds a page. Page numbers must rise.
    ///
    /// # Errors
    /// The page is invalid, and was not added.
    pub fn add_page(&mut self, pgno: u32, bytes: &[u8]) -> Result<(), ChangeError> {
        if pgno <= self.sums.last().map_or(0, |(last, _)| *last) {
            return Err(ChangeError::Order(pgno));
        }
        if bytes.len() != self.page_size as usize {
            let len = bytes.len();
            let page_size = self.page_size;
            return Err(ChangeError::Length { pgno, len, page_size });
        }
        if pgno > self.pages {
            return Err(ChangeError::Beyond(pgno));
        }
        if pgno == lock_page(self.page_size) {
            return Err(ChangeError::LockPage(pgno));
        }
        self.sums.push((pgno, page_checksum(pgno, bytes)));
        Ok(())
    }

    /// The numbers of the pages that were added.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> {
        self.sums.iter().map(|(pgno, _)| *pgno)
    }

    /// How many pages were added.
    pub fn len(&self) -> usize {
        self.sums.len()
    }

    /// Whether no page was added.
    pub fn is_empty(&self) -> bool {
        self.sums.is_empty()
    }
}

/// The position to which a transaction leads, computed before anything is written.
#[derive(Debug, Clone)]
pub struct Preview {
    /// The position before the transaction.
    pub base: Position,
    /// The position after the transaction.
    pub position: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The size of the database after the transaction, in pages.
    pub pages: u32,
    /// The changed checksums, sorted by page number.
    sums: Vec<(u32, Checksum)>,
}

impl Preview {
    /// The changed checksums, sorted by page number.
    pub(super) fn sums(&self) -> &[(u32, Checksum)] {
        &self.sums
    }
}

impl ChecksumTable {
    /// Makes a table from page checksums that are already known.
    pub(super) fn from_sums(page_size: u32, sums: Vec<u64>) -> Self {
        let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        Self { page_size, sums, total }
    }

    /// The page size in bytes, or 0 while the database is empty.
    pub fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Size of the database in pages, the lock page included.
    pub fn pages(&self) -> u32 {
        self.sums.len() as u32
    }

    /// The checksum of each page, from the first on.
    pub fn sums(&self) -> &[u64] {
        &self.sums
    }

    /// The checksum of the database; 0 if it is empty.
    pub fn total(&self) -> Checksum {
        self.total
    }

    /// Computes the checksums of a file with `pages` pages of `page_size` bytes. Pages that are
    /// missing at the end count as zeros.
    pub fn scan(file: &File, page_size: u32, pages: u32) -> io::Result<Self> {
        let mut changes = PageChanges::new(page_size, pages);
        let lock = lock_page(page_size);
        let size = page_size as usize;
        let mut buffer = vec![0; (size * pages as usize).min(SCAN_BYTES).max(size)];
        let mut pgno = 1_u32;
        while page_size != 0 && pgno <= pages {
            let count = (buffer.len() as u32 / page_size).min(pages - pgno + 1);
            let len = count as usize * page_size as usize;
            let chunk = buffer.get_mut(..len).unwrap_or_default();
            read_or_zeros(file, chunk, u64::from(pgno - 1) * u64::from(page_size))?;
            for page in chunk.chunks_exact(page_size as usize) {
                if pgno != lock {
                    changes.add_page(pgno, page).map_err(io::Error::other)?;
                }
                pgno += 1;
            }
        }
        // Treat the whole file as one transaction on an empty table. The positions of that preview are not used.
        let mut table = Self::default();
        let preview = table.preview(&changes, Position::EMPTY, Txid(0));
        table.adopt(&preview);
        Ok(table)
    }

    /// Computes the position to which `changes` lead from `base`, as transaction `txid`. New pages that the transaction
    /// does not write are zeros, and count like all others. If the page size changes, the old content does not count.
    pub fn preview(&self, changes: &PageChanges, base: Position, txid: Txid) -> Preview {
        let PageChanges { page_size, pages, .. } = *changes;
        let old_pages = if page_size == self.page_size { self.pages() } else { 0 };
        let lock = lock_page(page_size);
        // List the new checksums in page order: those of the written pages, and those of the zero pages in the gaps
        // between them beyond the old end. `next_new` is the first page beyond the old end that is not listed yet.
        let mut sums = Vec::with_capacity(changes.sums.len());
        let mut zeros = Vec::new();
        let mut next_new = old_pages.saturating_add(1);
        let mut add_zero_pages = |sums: &mut Vec<(u32, Checksum)>, first: u32, end: u32| {
            for pgno in (first..end).filter(|pgno| *pgno != lock) {
                zeros.resize(page_size as usize, 0);
                sums.push((pgno, page_checksum(pgno, &zeros)));
            }
        };
        for &(pgno, sum) in &changes.sums {
            if pgno > old_pages {
                add_zero_pages(&mut sums, next_new, pgno);
                next_new = pgno.saturating_add(1);
            }
            sums.push((pgno, sum));
        }
        add_zero_pages(&mut sums, next_new, pages.saturating_add(1));

        // `toggle` is an XOR. It takes the truncated and the overwritten pages out of the total, and puts the new ones in.
        let mut total = if old_pages == 0 { Checksum(0) } else { self.total };
        for truncated in self.sums.iter().take(old_pages as usize).skip(pages as usize) {
            total = total.toggle(Checksum(*truncated));
        }
        for &(pgno, sum) in &sums {
            if pgno <= old_pages {
                total = total.toggle(self.get(pgno));
            }
            total = total.toggle(sum);
        }
        if pages == 0 {
            total = Checksum(0);
        }
        let position = Position { txid, checksum: total };
        Preview { base, position, page_size, pages, sums }
    }

    /// Applies a preview to this table.
    pub fn adopt(&mut self, preview: &Preview) {
        if preview.page_size != self.page_size {
            self.sums.clear();
            self.page_size = preview.page_size;
        }
        self.sums.resize(preview.pages as usize, 0);
        for &(pgno, sum) in &preview.sums {
            self.set(pgno, sum);
        }
        self.total = preview.position.checksum;
    }

    /// Returns the checksum of a page, or 0 if there is no such page.
    pub(super) fn get(&self, pgno: u32) -> Checksum {
        let index = (pgno as usize).checked_sub(1);
        Checksum(index.and_then(|index| self.sums.get(index)).copied().unwrap_or(0))
    }

    fn set(&mut self, pgno: u32, sum: Checksum) {
        if let Some(index) = (pgno as usize).checked_sub(1)
            && let Some(slot) = self.sums.get_mut(index)
        {
            *slot = sum.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use proptest::prelude::*;

    use super::*;

    /// Transactions of random pages, each as page number and fill byte, and the size of the
    /// database after it.
    fn transactions() -> impl Strategy<Value = Vec<(Vec<(u32, u8)>, u32)>> {
        let pages = prop::collection::vec((1_u32..40, any::<u8>()), 0..12);
        prop::collection::vec((pages, 0_u32..40), 1..12)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        /// After any transactions, the table equals a new scan of the bytes, so a position identifies them
        /// (one-history).
        #[test]
        fn the_table_equals_a_fresh_scan(transactions in transactions()) {
            let mut image: Vec<u8> = Vec::new();
            let mut table = ChecksumTable::default();
            for (pages, size) in transactions {
                let mut pages: Vec<_> = pages.into_iter().filter(|(p, _)| *p <= size).collect();
                pages.sort_unstable();
                pages.dedup_by_key(|(pgno, _)| *pgno);
                let mut changes = PageChanges::new(512, size);
                image.resize(size as usize * 512, 0);
                for (pgno, fill) in pages {
                    let bytes = [fill; 512];
                    changes.add_page(pgno, &bytes).unwrap();
                    image[(pgno as usize - 1) * 512..][..512].copy_from_slice(&bytes);
                }
                let preview = table.preview(&changes, Position::EMPTY, Txid(1));
                table.adopt(&preview);
                let mut file = tempfile::tempfile().unwrap();
                file.write_all(&image).unwrap();
                let fresh = ChecksumTable::scan(&file, 512, size).unwrap();
                prop_assert_eq!(&table, &fresh);
                let sum = image.chunks(512).zip(1..).fold(Checksum(0), |sum, (page, pgno)| {
                    sum.toggle(page_checksum(pgno, page))
                });
                prop_assert_eq!(table.total(), sum);
            }
        }
    }

    #[test]
    fn the_lock_page_is_left_out_of_the_checksum() {
        // No database has this page size. It gives the lock page a small number.
        let page_size = 0x1000_0000;
        assert_eq!(lock_page(page_size), 5);
        let mut table = ChecksumTable::default();
        let mut changes = PageChanges::new(page_size, 5);
        assert_eq!(
            changes.add_page(5, &[]),
            Err(ChangeError::Length { pgno: 5, len: 0, page_size }),
        );
        changes.sums.extend((1..=4).map(|pgno| (pgno, Checksum(Checksum::FLAG | 1 << pgno))));
        let preview = table.preview(&changes, Position::EMPTY, Txid(1));
        table.adopt(&preview);
        assert_eq!(table.total(), Checksum(Checksum::FLAG | 0b11110));
        assert_eq!(table.pages(), 5);
    }

    #[test]
    fn another_page_size_forgets_the_old_pages() {
        let mut table = ChecksumTable::default();
        let mut changes = PageChanges::new(512, 3);
        for pgno in 1..=3 {
            changes.add_page(pgno, &[7; 512]).unwrap();
        }
        let preview = table.preview(&changes, Position::EMPTY, Txid(1));
        table.adopt(&preview);
        let mut changes = PageChanges::new(1024, 1);
        changes.add_page(1, &[9; 1024]).unwrap();
        let preview = table.preview(&changes, Position::EMPTY, Txid(2));
        table.adopt(&preview);
        assert_eq!(table.total(), page_checksum(1, &[9; 1024]));
        assert_eq!((table.pages(), table.page_size()), (1, 1024));
    }

    #[test]
    fn invalid_pages_are_refused() {
        let mut changes = PageChanges::new(512, 3);
        changes.add_page(2, &[0; 512]).unwrap();
        assert_eq!(changes.add_page(2, &[0; 512]), Err(ChangeError::Order(2)));
        assert_eq!(changes.add_page(4, &[0; 512]), Err(ChangeError::Beyond(4)));
        assert!(matches!(changes.add_page(3, &[0; 511]), Err(ChangeError::Length { .. })));
        assert_eq!(changes.len(), 1);
    }
}
