//! The file formats of SQLite: WAL, wal-index, rollback journal, database header, and the bytes
//! its connections lock.
//!
//! The daemon reads and writes these files beside running applications. It initialises and repairs their wal-indexes,
//! and reads from the live wal-index where it has to append the transactions of other nodes.
//!
//! The code here only parses and encodes, and reaches a live wal-index through [`IndexMemory`]. The sources are
//! SQLite's documents "Database File Format" (cited as "file format") and "WAL-mode File Format", and its `wal.c` and
//! `pager.c`.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod header;
pub mod index_header;
pub mod journal;
pub mod locks;
pub mod wal;
pub mod wal_index;

pub use header::{DatabaseHeader, HeaderError};
pub use index_header::IndexHeader;
pub(crate) use journal::JournalHeader;
pub use journal::SuperJournal;
pub use wal::{FrameHeader, Salts, WalHeader, WalTip};
pub use wal_index::{IndexError, IndexMemory};

/// The smallest page size of SQLite, in bytes (file format 1.3.2).
pub const MIN_PAGE_SIZE: u32 = 512;

/// The largest page size of SQLite, in bytes (file format 1.3.2).
pub const MAX_PAGE_SIZE: u32 = 65_536;

/// Whether SQLite knows this page size: a power of two from 512 to 65536 (file format 1.3.2).
pub fn is_page_size(bytes: u32) -> bool {
    bytes.is_power_of_two() && (MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&bytes)
}

/// Returns the page that holds the lock bytes, and is never read or written (file format 1.5). For the page size 0,
/// which no database has, the result is 0.
pub fn lock_page(page_size: u32) -> u32 {
    (locks::PENDING as u32).checked_div(page_size).map_or(0, |before| before + 1)
}

/// Reads the bytes `at..at + 4` as a big-endian number, or returns 0 beyond the end.
fn be32(bytes: &[u8], at: usize) -> u32 {
    match bytes.get(at..at + 4) {
        Some([a, b, c, d]) => u32::from_be_bytes([*a, *b, *c, *d]),
        _ => 0,
    }
}

/// Reads the bytes `at..at + 2` as a big-endian number, or returns 0 beyond the end.
fn be16(bytes: &[u8], at: usize) -> u16 {
    match bytes.get(at..at + 2) {
        Some([a, b]) => u16::from_be_bytes([*a, *b]),
        _ => 0,
    }
}

#[cfg(test)]
mod tests;
