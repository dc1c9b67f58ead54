//! The offer of a database: which one, at which position, and how many pages it has.

use serde::{Deserialize, Serialize};

use crate::snapshot::header::DatabaseHeader;
use litefs_py_base::{Checksum, Position};
use litefs_py_logic::ltx::lock_page;

/// Announces a database at one position. The checksums of its pages follow in chunks, 8 bytes each, big-endian.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub header: DatabaseHeader,
    /// The page size in bytes.
    pub page_size: u32,
    pub pages: u32,
    pub position: Position,
}

/// Why an offer contradicts itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    #[error("the offered database has a page size of {0}, which SQLite does not have")]
    PageSize(u32),
    #[error("the offer has {checksums} checksums for {pages} pages")]
    Count { checksums: usize, pages: u32 },
    #[error("the checksums of the offered pages do not add up to the checksum of the position")]
    Sum,
}

impl Offer {
    /// The size of the database in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size)
    }

    /// Checks that the offer is possible, and that the checksums of its pages add up to the checksum of its position.
    pub fn check(&self, checksums: &[u64]) -> Result<(), OfferError> {
        let size = self.page_size;
        if !size.is_power_of_two() || !(512..=65536).contains(&size) {
            return Err(OfferError::PageSize(size));
        }
        if self.pages == 0 || checksums.len() != self.pages as usize {
            return Err(OfferError::Count { checksums: checksums.len(), pages: self.pages });
        }
        let lock = lock_page(size);
        let pages = (1..).zip(checksums).filter(|(pgno, _)| *pgno != lock);
        let total = pages.fold(Checksum(0), |total, (_, sum)| total.toggle(Checksum(*sum)));
        if total == self.position.checksum { Ok(()) } else { Err(OfferError::Sum) }
    }
}
