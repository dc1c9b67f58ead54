//! Copies a database to another node page by page, but only the pages that the other node lacks.
//!
//! [`send_pages`] and [`receive_pages`] are the two sides. The receiver collects the pages in a file that survives a
//! broken connection ([`partial`]). A *position* is the state of a database after one transaction: its number and a
//! checksum.
//!
//! ```text
//! sender                                       receiver
//! Offer: the database, a checksum per page
//!                                              compares them with the pages of an earlier
//!                                              attempt, and with its own database of that name
//!                                              Missing: one bit per page
//! Round, pages, End
//!                                              RoundReceived
//! ... until a round was the last
//! ```
//!
//! While much is missing, the sender does not hold a read position in its database, so that the WAL
//! can be reset during a transfer of gigabytes. The pages of such a round may be of different
//! positions, and the next offer tells which of them have changed since. Only the last, short round
//! is read at one position.
//!
//! Pages that arrived before a connection broke are not sent again, so even a transfer over a bad link ends. The offered
//! checksums must add up to the checksum of the position, and each page must match its own. So a complete database is
//! exactly the one that the position names.

mod inbox;
pub mod partial;
mod receive;
mod send;
#[cfg(test)]
mod tests;

pub use inbox::{Inbox, ReceivePermit};
pub use partial::clean;
pub use receive::receive_pages;
pub use send::send_pages;

/// A set of page numbers, which begin at 1, as a bitmap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageSet(Vec<u8>);

impl PageSet {
    /// Returns an empty set for a database of so many pages.
    pub fn empty(pages: u32) -> Self {
        Self(vec![0; Self::bytes_for(pages)])
    }

    pub fn bytes_for(pages: u32) -> usize {
        (pages as usize).div_ceil(8)
    }

    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn insert(&mut self, pgno: u32) {
        let at = pgno as usize - 1;
        if let Some(byte) = self.0.get_mut(at / 8) {
            *byte |= 1 << (at % 8);
        }
    }

    pub fn contains(&self, pgno: u32) -> bool {
        let at = pgno as usize - 1;
        self.0.get(at / 8).is_some_and(|byte| byte & (1 << (at % 8)) != 0)
    }

    /// The number of pages in the set.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }
}
