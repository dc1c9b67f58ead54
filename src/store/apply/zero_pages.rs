//! The pages that a growing database gets without a transaction writing them.

use litefs_py_logic::ltx::{Header, lock_page};

/// Finds the new pages that a transaction leaves out. They are zeros, but must be written all the
/// same: otherwise readers could see an older frame of such a page, or old bytes of the file.
pub struct ZeroPages {
    next: u32,
    commit: u32,
    lock: u32,
}

impl ZeroPages {
    /// `old`: size of the database before the transaction, in pages.
    pub fn new(header: &Header, old: u32) -> Self {
        let lock = lock_page(header.page_size);
        Self { next: old.saturating_add(1), commit: header.commit, lock }
    }

    /// The next page to fill before `pgno` is written. `None`: `pgno` can be written now.
    pub fn before(&mut self, pgno: u32) -> Option<u32> {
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
    pub fn rest(&mut self) -> Option<u32> {
        self.before(self.commit.saturating_add(1))
    }
}
