//! A file that holds all pages of a database, one after the other, as another node sent them.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::bytes::read_or_zeros;
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::ltx::{Header, LtxError, WalSpan, lock_page};

/// Bytes that are read at once.
const READ_AHEAD: usize = 1 << 20;

/// A complete snapshot of a database in a file. Page `n` is at byte `(n - 1) * page_size`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageFile {
    pub path: PathBuf,
    /// The page size in bytes.
    pub page_size: u32,
    pub pages: u32,
    /// The transaction number and the checksum that the sender named.
    pub position: Position,
}

impl PageFile {
    pub(crate) fn read(&self, file: File) -> PageFileReader {
        PageFileReader { file, source_file: self.clone(), next: 1, buffer: Vec::new(), first: 1 }
    }
}

/// Reads the pages of a [`PageFile`] in order.
pub struct PageFileReader {
    file: File,
    source_file: PageFile,
    next: u32,
    /// Pages that were read ahead, from page `first` on.
    buffer: Vec<u8>,
    first: u32,
}

impl PageFileReader {
    /// Returns the header that the snapshot would have as an LTX file.
    pub fn header(&self) -> Header {
        Header {
            page_size: self.source_file.page_size,
            commit: self.source_file.pages,
            min_txid: Txid(1),
            max_txid: self.source_file.position.txid,
            timestamp_ms: 0,
            pre_apply: Checksum(0),
            node_id: 0,
            wal: WalSpan::default(),
        }
    }

    pub fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        if self.next == lock_page(self.source_file.page_size) {
            self.next += 1;
        }
        let pgno = self.next;
        if pgno > self.source_file.pages {
            return Ok(None);
        }
        let size = self.source_file.page_size as usize;
        if self.buffered_page(pgno).is_none() {
            self.read_ahead(pgno).map_err(|source| {
                let offset = u64::from(pgno - 1) * size as u64;
                LtxError::Read { what: "a file of pages", offset, source }
            })?;
        }
        page.clear();
        page.extend_from_slice(self.buffered_page(pgno).unwrap_or_default());
        self.next += 1;
        Ok(Some(pgno))
    }

    /// The checksum that the sender named. The caller compares it with that of the pages.
    pub fn checksum(&self) -> Checksum {
        self.source_file.position.checksum
    }

    /// Returns a page if it is among those that were read ahead.
    fn buffered_page(&self, pgno: u32) -> Option<&[u8]> {
        let size = self.source_file.page_size as usize;
        let at = pgno.checked_sub(self.first)? as usize * size;
        self.buffer.get(at..at + size)
    }

    fn read_ahead(&mut self, pgno: u32) -> io::Result<()> {
        let size = self.source_file.page_size;
        let count = (READ_AHEAD as u32 / size.max(1)).max(1).min(self.source_file.pages - pgno + 1);
        self.buffer.resize(count as usize * size as usize, 0);
        self.first = pgno;
        read_or_zeros(&self.file, &mut self.buffer, u64::from(pgno - 1) * u64::from(size))
    }
}
