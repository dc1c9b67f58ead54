//! A database of this node, as the transfer reads it.

use std::io;

use litefs_py_base::Position;

/// Reads the pages of one of this node's databases, for a transfer between nodes. The methods may block.
pub trait Pages: Send {
    /// The page size in bytes.
    fn page_size(&self) -> u32;

    /// Reads a page into `page`. Returns `false` if the database has no page of this number.
    ///
    /// # Errors
    /// The disk failed, or no position is held.
    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool>;

    /// Holds the current position: until [`Pages::let_go`], pages are read as of it.
    ///
    /// # Errors
    /// The database was deleted or replaced, or an application keeps it busy for too long.
    fn hold(&mut self) -> io::Result<()>;

    /// Releases the position, so that the WAL of the database can be reset.
    fn let_go(&mut self);
}

/// A database at one position, opened for sending to a node that may have some of its pages.
pub struct Offered {
    /// The last log entry that the pages hold.
    pub index: u64,
    pub position: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The checksum of each page.
    pub sums: Vec<u64>,
    /// The reader of the pages, which already holds `position`.
    pub pages: Box<dyn Pages>,
}
