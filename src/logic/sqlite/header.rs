//! The database header: the first 100 bytes of page 1 (file format 1.3).

use super::{be16, be32, is_page_size};

/// The size of the database header, in bytes.
pub const SIZE: usize = 100;

/// The first 16 bytes of every database (file format 1.3.1).
pub const MAGIC: [u8; 16] = *b"SQLite format 3\0";

/// The fixed values at the offsets 21 to 23, which SQLite checks as if they were magic (file format 1.3.5).
const PAYLOAD_FRACTIONS: [u8; 3] = [64, 32, 32];

/// Why bytes are not a database header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("a database header has {SIZE} bytes, only {0} are there")]
    Short(usize),
    #[error("the first bytes are not those of an SQLite database: another file, or encrypted")]
    Magic,
    #[error("the database header has page size {0}, which SQLite does not know")]
    PageSize(u32),
    #[error("the database header has file format {write} for writing, {read} for reading")]
    Format { write: u8, read: u8 },
}

/// The fields of the database header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseHeader {
    /// The page size in bytes, at offset 16. The file has 1 for 65536.
    pub page_size: u32,
    /// The format for writing, at offset 18: 1 for a rollback journal, and 2 for WAL.
    pub write_version: u8,
    /// The format for reading, at offset 19: 1 for a rollback journal, and 2 for WAL.
    pub read_version: u8,
    /// The number of unused bytes at the end of each page, at offset 20.
    pub reserved: u8,
    /// The counter that each transaction outside WAL mode increments, at offset 24.
    pub change_counter: u32,
    /// The size in pages, offset 28. It is `None` if it is 0, or if an SQLite before 3.7.0 wrote the file without
    /// updating offset 92 (file format 1.3.8).
    pub pages: Option<u32>,
    /// The text encoding, at offset 56: 1 for UTF-8, 2 for UTF-16le, 3 for UTF-16be, and 0 before the first table.
    pub encoding: u32,
}

impl DatabaseHeader {
    /// Reads the header from the start of page 1, and checks what SQLite checks before it
    /// believes that a file is a database.
    pub fn parse(bytes: &[u8]) -> Result<Self, HeaderError> {
        let Some(bytes) = bytes.first_chunk::<SIZE>() else {
            return Err(HeaderError::Short(bytes.len()));
        };
        if bytes[..16] != MAGIC || bytes[21..24] != PAYLOAD_FRACTIONS {
            return Err(HeaderError::Magic);
        }
        let page_size = match be16(bytes, 16) {
            1 => 65_536,
            size => u32::from(size),
        };
        if !is_page_size(page_size) {
            return Err(HeaderError::PageSize(page_size));
        }
        let write = bytes[18];
        let read = bytes[19];
        if !(1..=2).contains(&write) || !(1..=2).contains(&read) {
            return Err(HeaderError::Format { write, read });
        }
        let change_counter = be32(bytes, 24);
        let pages = be32(bytes, 28);
        Ok(Self {
            page_size,
            write_version: write,
            read_version: read,
            reserved: bytes[20],
            change_counter,
            pages: (pages != 0 && change_counter == be32(bytes, 92)).then_some(pages),
            encoding: be32(bytes, 56),
        })
    }

    /// Whether the database is in WAL mode.
    pub fn is_wal(&self) -> bool {
        self.read_version == 2
    }

    /// Returns the size in pages of a database whose file has `file_len` bytes. Like SQLite, this trusts the header if
    /// it has a size, and otherwise goes by the file's length.
    pub fn size_in_pages(&self, file_len: u64) -> u32 {
        self.pages.unwrap_or_else(|| {
            u32::try_from(file_len.div_ceil(u64::from(self.page_size))).unwrap_or(u32::MAX)
        })
    }
}

/// Whether a file that begins with these bytes is an SQLite database. An empty file does not count, although SQLite
/// treats it as an empty database.
pub fn is_database(bytes: &[u8]) -> bool {
    DatabaseHeader::parse(bytes).is_ok()
}
