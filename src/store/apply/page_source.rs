//! The sequence of pages that a transaction or a snapshot writes.
//!
//! [`PageSource`] yields the pages that it contains, and [`ZeroPages`] those by which it grows the database without
//! containing them.

use std::io::Read;

use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{Decoder, Header, LtxError, lock_page};

/// Yields the pages of a transaction or a snapshot by rising page number.
pub trait PageSource {
    /// The LTX header, which has the page size, the transaction numbers and the size of the database afterwards.
    fn header(&self) -> Header;

    /// Reads the next page and returns its number, or `None` after the last one.
    fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError>;

    /// Checks that all pages were read undamaged, and returns the checksum of the database after
    /// them. The pages must not be used before that.
    fn finish(self) -> Result<Checksum, LtxError>;
}

impl<R: Read> PageSource for Decoder<R> {
    fn header(&self) -> Header {
        *Decoder::header(self)
    }

    fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        Decoder::next_page(self, page)
    }

    fn finish(self) -> Result<Checksum, LtxError> {
        Decoder::finish(self).map(|trailer| trailer.post_apply)
    }
}

/// Finds the new pages that a transaction leaves out. They are zeros, but must be written all the
/// same: otherwise readers could see an older frame of such a page, or old bytes of the file.
pub struct ZeroPages {
    next: u32,
    /// The size of the database after the transaction, in pages.
    commit: u32,
    /// The number of SQLite's lock-byte page, which is never written.
    lock: u32,
}

impl ZeroPages {
    /// `old_pages` is the size of the database before the transaction.
    pub fn new(header: &Header, old_pages: u32) -> Self {
        let lock = lock_page(header.page_size);
        Self { next: old_pages.saturating_add(1), commit: header.commit, lock }
    }

    /// Returns the next page to fill before `pgno` is written, or `None` if `pgno` is next.
    pub fn next_before(&mut self, pgno: u32) -> Option<u32> {
        while self.next < pgno {
            let page = self.next;
            self.next += 1;
            if page != self.lock {
                return Some(page);
            }
        }
        if self.next == pgno {
            self.next = self.next.saturating_add(1);
        }
        None
    }

    /// The next page to fill after the transaction's last page.
    pub fn next_remaining(&mut self) -> Option<u32> {
        self.next_before(self.commit.saturating_add(1))
    }
}
