//! Streams a database as an ordinary SQLite file while it is in use, for an export.

use std::io::{self, Read};

use super::point::{PageLocations, ReadPoint};
use crate::error::StoreError;
use crate::ports::HeldLock;
use litefs_py_base::{Checksum, EntryId, JournalMode, Position};
use litefs_py_logic::ltx::{lock_page, page_checksum};

/// Bytes that are read ahead.
const READ_AHEAD: usize = 256 << 10;

/// The bytes of the database file as of one transaction. The database is locked for reading until
/// this is dropped: the WAL is not restarted, and a rollback-journal writer waits.
pub struct Image {
    /// The transaction number and the checksum of the image.
    pub position: Position,
    /// The Raft log entry that led to this position.
    pub entry: EntryId,
    pub mode: JournalMode,
    pages: u32,
    locations: PageLocations,
    /// The number of the next page to read.
    next: u32,
    /// The checksum of the pages so far.
    sum: Checksum,
    /// The pages that were read ahead, of which `consumed` bytes were returned already.
    buffer: Vec<u8>,
    consumed: usize,
    page: Vec<u8>,
    failed: bool,
    /// This field is last, so that the locks are released after the other fields are dropped.
    _locks: Vec<HeldLock>,
}

impl Image {
    pub(super) fn new(point: ReadPoint, mode: JournalMode) -> Result<Self, StoreError> {
        let ReadPoint { locations, position, entry, pages, locks, .. } = point;
        if pages == 0 {
            return Err(locations
                .database
                .invalid("the database is empty and has no file to read"));
        }
        Ok(Self {
            position,
            entry,
            mode,
            pages,
            locations,
            next: 1,
            sum: Checksum(Checksum::FLAG),
            buffer: Vec::with_capacity(READ_AHEAD),
            consumed: 0,
            page: Vec::new(),
            failed: false,
            _locks: locks,
        })
    }

    /// Size of the file, in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.locations.page_size)
    }

    /// Reads the next pages. The last ones are returned only if the checksum of all pages matches the position, so a
    /// damaged database never yields a complete file.
    fn fill(&mut self) -> io::Result<()> {
        self.buffer.clear();
        self.consumed = 0;
        let lock = lock_page(self.locations.page_size);
        while self.next <= self.pages && self.buffer.len() < READ_AHEAD {
            if self.next == lock {
                // SQLite never reads or writes the lock page, and no checksum includes it.
                self.page.clear();
                self.page.resize(self.locations.page_size as usize, 0);
            } else {
                let read = self.locations.read_page(self.next, &mut self.page);
                read.map_err(io::Error::other)?;
                self.sum = self.sum.toggle(page_checksum(self.next, &self.page));
            }
            self.buffer.extend_from_slice(&self.page);
            self.next += 1;
        }
        if self.next > self.pages && self.sum != self.position.checksum {
            let found = Position { checksum: self.sum, ..self.position };
            let what = "the checksum of its pages";
            return Err(io::Error::other(self.locations.database.diverged(
                what,
                self.position,
                found,
            )));
        }
        Ok(())
    }
}

impl Read for Image {
    /// After an error the stream has ended.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.consumed >= self.buffer.len() {
            if self.failed || self.next > self.pages {
                return Ok(0);
            }
            self.fill().inspect_err(|_| {
                self.failed = true;
                self.buffer.clear();
            })?;
        }
        let rest = self.buffer.get(self.consumed..).unwrap_or_default();
        let len = rest.len().min(buffer.len());
        buffer.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        self.consumed += len;
        Ok(len)
    }
}
