//! The order of the pages in an LTX file, which all encoders and decoders check.

use super::LtxError;
use super::checksum::lock_page;
use super::header::Header;

/// Checks the order of pages, for encoder and decoder (LTX spec: `EncodePage`). Page numbers rise,
/// stay within the database, and skip the lock page. A snapshot skips no other page.
pub(super) struct PageOrder {
    commit: u32,
    lock_page: u32,
    snapshot: bool,
    previous: u32,
}

impl PageOrder {
    pub(super) fn new(header: &Header) -> Self {
        Self {
            commit: header.commit,
            lock_page: lock_page(header.page_size),
            snapshot: header.is_snapshot(),
            previous: 0,
        }
    }

    /// Continues the check in a file that was already read up to the page `previous`.
    pub(super) fn after(header: &Header, previous: u32) -> Self {
        Self { previous, ..Self::new(header) }
    }

    /// Accepts the number of the next page, or says why it is wrong.
    pub(super) fn next(&mut self, pgno: u32) -> Result<(), LtxError> {
        if pgno == 0 {
            return Err(LtxError::PageZero);
        }
        if pgno > self.commit {
            return Err(LtxError::PageBeyond { pgno, commit: self.commit });
        }
        if pgno == self.lock_page {
            return Err(LtxError::LockPage(pgno));
        }
        if pgno <= self.previous {
            return Err(LtxError::PageOrder { pgno, previous: self.previous });
        }
        if self.snapshot && u64::from(pgno) != self.expected_page() {
            return Err(LtxError::SnapshotGap { found: pgno, expected: self.expected_page() });
        }
        self.previous = pgno;
        Ok(())
    }

    /// Checks that the file may end here.
    pub(super) fn end(&self) -> Result<(), LtxError> {
        let expected = self.expected_page();
        if self.snapshot && expected <= u64::from(self.commit) {
            return Err(LtxError::SnapshotShort { expected, commit: self.commit });
        }
        Ok(())
    }

    /// Returns the next page of a file that skips none.
    fn expected_page(&self) -> u64 {
        let next = u64::from(self.previous) + 1;
        if next == u64::from(self.lock_page) { next + 1 } else { next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A database with its lock page where a test can reach it.
    fn snapshot(commit: u32, lock_page: u32) -> PageOrder {
        PageOrder { commit, lock_page, snapshot: true, previous: 0 }
    }

    #[test]
    fn a_snapshot_steps_over_the_lock_page_only() {
        let mut pages = snapshot(5, 3);
        assert!(matches!(pages.next(2), Err(LtxError::SnapshotGap { found: 2, expected: 1 })));
        pages.next(1).unwrap();
        pages.next(2).unwrap();
        assert!(matches!(pages.next(3), Err(LtxError::LockPage(3))));
        assert!(matches!(pages.next(5), Err(LtxError::SnapshotGap { found: 5, expected: 4 })));
        pages.next(4).unwrap();
        assert!(matches!(pages.end(), Err(LtxError::SnapshotShort { expected: 5, commit: 5 })));
        pages.next(5).unwrap();
        pages.end().unwrap();
        assert!(matches!(pages.next(6), Err(LtxError::PageBeyond { pgno: 6, commit: 5 })));
    }

    #[test]
    fn a_snapshot_may_end_at_the_lock_page() {
        for commit in [2, 3] {
            let mut pages = snapshot(commit, 3);
            pages.next(1).unwrap();
            pages.next(2).unwrap();
            pages.end().unwrap();
        }
    }

    #[test]
    fn a_file_that_is_not_a_snapshot_may_skip_any_page() {
        let mut pages = PageOrder { snapshot: false, ..snapshot(u32::MAX, 3) };
        assert!(matches!(pages.next(0), Err(LtxError::PageZero)));
        pages.next(2).unwrap();
        assert!(matches!(pages.next(2), Err(LtxError::PageOrder { pgno: 2, previous: 2 })));
        assert!(matches!(pages.next(3), Err(LtxError::LockPage(3))));
        pages.next(u32::MAX).unwrap();
        assert!(matches!(pages.next(7), Err(LtxError::PageOrder { pgno: 7, .. })));
        pages.end().unwrap();
    }
}
