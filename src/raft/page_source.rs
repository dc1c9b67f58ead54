//! A database of this node, as the transfer reads it.

use std::io;

use litefs_py_base::Position;

/// The pages of one database. The methods may block.
pub trait Pages: Send {
    /// Bytes.
    fn page_size(&self) -> u32;

    /// Reads a page; `false`: the database has no page of this number.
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

/// A database at one position, for a node that has some of its pages.
pub struct Offered {
    /// The last log entry that the pages hold.
    pub index: u64,
    pub position: Position,
    /// Bytes.
    pub page_size: u32,
    /// The checksum of each page.
    pub sums: Vec<u64>,
    /// The pages. They are held at `position` from the beginning.
    pub pages: Box<dyn Pages>,
}
