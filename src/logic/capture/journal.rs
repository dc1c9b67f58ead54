//! Finds the transactions in the writes that SQLite makes to a database and its rollback journal.
//!
//! The daemon sees those writes through its FUSE mount, and has to replicate each transaction before it becomes
//! visible. It creates a [`JournalCapture`] for each *hold*, the time for which an application has the write lock, and
//! shows it every operation before carrying that out. The capture recognises the *commit point*, which the daemon
//! withholds until the cluster has committed the transaction. That is the operation that ends the journal: its removal
//! (`journal_mode` DELETE), its truncation (TRUNCATE), or zeros over its header (PERSIST).
//!
//! Until then, the daemon keeps the writes to the database in an *overlay*, apart from the database file. This module
//! only tracks which bytes they have touched.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::sqlite::journal::{HEADER_SIZE, MAGIC, SUPER_TAIL_SIZE};
use crate::sqlite::{JournalHeader, SuperJournal, is_page_size, lock_page};

/// The page size and the size of the committed database, at the time when the write lock was taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatabaseShape {
    /// The page size in bytes, or `None` while the database is empty.
    pub page_size: Option<u32>,
    /// The size in pages.
    pub pages: u32,
}

/// Why an operation fails with EIO.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "a transaction over several databases (super-journal {name:?}) is committed by the removal \
         of one file, which other nodes would not see; change only one database in each \
         transaction, or use WAL mode"
    )]
    SuperJournal { name: String },
    #[error(
        "the database is written without a rollback journal in this directory (journal_mode MEMORY or OFF, \
         or the file alone is bound into a container): such a transaction has no commit point; use WAL, \
         DELETE, TRUNCATE or PERSIST, and bind the directory, not the file"
    )]
    NoJournal,
    #[error("page size {0} is not one that SQLite knows: not a database, or an encrypted one")]
    UnknownPageSize(u32),
    #[error(
        "a second transaction begins within one hold of the write lock (locking_mode EXCLUSIVE)"
    )]
    SecondTransaction,
    #[error("the write ends beyond the maximum size of a database")]
    BeyondMaxSize,
}

/// What an operation on the database or its journal means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JournalEvent {
    /// The operation makes nothing visible, so it can be carried out.
    Pass,
    /// The operation must be withheld, because it ends the transaction. Comparing the pages tells a commit from a
    /// rollback.
    CommitPoint(JournalCommit),
    /// The journal ends without any write to the database, so there is no transaction.
    Empty,
    /// The operation must fail with EIO.
    Refuse(Refusal),
}

/// What was written to the database when its journal ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalCommit {
    /// The page size in bytes.
    pub page_size: u32,
    /// The written pages in ascending order. Some may be unchanged, as all are after a rollback. Some may lie beyond
    /// the new size.
    pub dirty: Vec<u32>,
    /// The first page that a truncation took away, if there was one.
    pub truncated_from: Option<u32>,
    /// The size of the database before the transaction, in pages.
    pub pages_before: u32,
}

/// Follows the operations on a database and its journal during one hold of the write lock.
#[derive(Debug)]
pub struct JournalCapture {
    shape: DatabaseShape,
    /// A copy of the journal's header, as it is in the file.
    journal_header: [u8; HEADER_SIZE],
    /// Watches the journal's writes for a transaction over several databases, which is refused.
    super_journal_scan: SuperJournalScan,
    /// The bytes of the database that were written.
    dirty: Ranges,
    /// The smallest size in bytes to which the database was truncated.
    truncated_to: Option<u64>,
    /// Bytes 16 and 17 of the database, which hold its page size. Each is `None` until this hold has written it.
    page_size_bytes: [Option<u8>; 2],
    /// The page size in the journal's header.
    journal_page_size: Option<u32>,
    /// Whether the journal has ended after writes to the database, by a commit or by a rollback.
    has_ended: bool,
}

impl JournalCapture {
    /// Begins a capture when RESERVED is taken, or EXCLUSIVE to play back a hot journal. `journal` has the first bytes
    /// of the existing journal, of which 28 suffice. It is empty if there is no journal.
    pub fn begin(shape: DatabaseShape, journal: &[u8]) -> Self {
        let mut journal_header = [0; HEADER_SIZE];
        for (to, from) in journal_header.iter_mut().zip(journal) {
            *to = *from;
        }
        Self {
            shape,
            journal_header,
            super_journal_scan: SuperJournalScan::default(),
            dirty: Ranges::default(),
            truncated_to: None,
            page_size_bytes: [None; 2],
            journal_page_size: JournalHeader::parse(&journal_header).map(|header| header.page_size),
            has_ended: false,
        }
    }

    /// Takes over the written ranges of a failed transaction, whose journal SQLite is about to play back. Its writes are
    /// still in the overlay, and the playback does not undo all of them, because SQLite keeps no copy of a page that it took
    /// from the free list.
    pub fn take_writes_of(&mut self, failed: &mut Self) {
        self.dirty = std::mem::take(&mut failed.dirty);
        self.truncated_to = failed.truncated_to;
    }

    /// Whether the journal's header has its magic, so that SQLite could play the journal back.
    fn has_valid_header(&self) -> bool {
        self.journal_header.starts_with(&MAGIC)
    }

    /// Handles a write to the database that is about to be carried out.
    pub fn db_write(&mut self, offset: u64, data: &[u8]) -> JournalEvent {
        let Some(end) =
            offset.checked_add(data.len() as u64).filter(|end| i64::try_from(*end).is_ok())
        else {
            return JournalEvent::Refuse(Refusal::BeyondMaxSize);
        };
        if data.is_empty() {
            return JournalEvent::Pass;
        }
        if self.has_ended {
            return JournalEvent::Refuse(Refusal::SecondTransaction);
        }
        if !self.has_valid_header() {
            return JournalEvent::Refuse(Refusal::NoJournal);
        }
        // If the write covers the page size in the database's header, check the new value before accepting the write.
        let mut page_size_bytes = self.page_size_bytes;
        for (byte_offset, byte) in (16..).zip(&mut page_size_bytes) {
            if (offset..end).contains(&byte_offset) {
                *byte = data.get((byte_offset - offset) as usize).copied();
            }
        }
        if let Some(size) = written_page_size(page_size_bytes).filter(|size| !is_page_size(*size)) {
            return JournalEvent::Refuse(Refusal::UnknownPageSize(size));
        }
        self.page_size_bytes = page_size_bytes;
        self.dirty.insert(offset..end);
        JournalEvent::Pass
    }

    /// Handles a truncation of the database. One after the commit point, as in VACUUM, is not a transaction, because
    /// the header already has the committed size.
    pub fn db_truncate(&mut self, len: u64) -> JournalEvent {
        if self.has_valid_header() && !self.has_ended {
            self.truncated_to = Some(self.truncated_to.map_or(len, |to| to.min(len)));
        }
        JournalEvent::Pass
    }

    /// Handles a write to the journal. If SQLite's write arrives in pieces, the commit point is the first piece that
    /// invalidates the header, and a super-journal record is refused at its last piece.
    pub fn journal_write(&mut self, offset: u64, data: &[u8]) -> JournalEvent {
        if let Some(record) = self.super_journal_scan.write(offset, data) {
            let name = String::from_utf8_lossy(&record.name).into_owned();
            return JournalEvent::Refuse(Refusal::SuperJournal { name });
        }
        let had_valid_header = self.has_valid_header();
        // Apply the part of the write that falls into the header to the copy of it.
        if let Some(to) =
            usize::try_from(offset).ok().and_then(|at| self.journal_header.get_mut(at..))
        {
            for (to, from) in to.iter_mut().zip(data) {
                *to = *from;
            }
        }
        if let Some(header) = JournalHeader::parse(&self.journal_header) {
            self.journal_page_size = Some(header.page_size);
        }
        if had_valid_header && !self.has_valid_header() {
            self.journal_ends()
        } else {
            JournalEvent::Pass
        }
    }

    /// Handles a truncation of the journal.
    pub fn journal_truncate(&mut self, len: u64) -> JournalEvent {
        let had_valid_header = self.has_valid_header();
        // What the truncation cuts off the header counts as zeros in the copy.
        if let Some(gone) =
            usize::try_from(len).ok().and_then(|at| self.journal_header.get_mut(at..))
        {
            gone.fill(0);
        }
        self.super_journal_scan = SuperJournalScan::default();
        match len {
            0 => self.journal_ends(),
            _ if had_valid_header && !self.has_valid_header() => self.journal_ends(),
            _ => JournalEvent::Pass,
        }
    }

    /// Handles the removal of the journal.
    pub fn journal_unlink(&mut self) -> JournalEvent {
        self.journal_truncate(0)
    }

    /// Handles the operation that ends the journal, and remembers if it was the commit point.
    fn journal_ends(&mut self) -> JournalEvent {
        let event = self.event_at_end();
        self.has_ended |= matches!(event, JournalEvent::CommitPoint(_));
        event
    }

    /// Returns the page size that this transaction has written, or else the one that the database had before. After a
    /// rollback in an empty database neither may exist, but the journal's header has the size too.
    fn page_size(&self) -> Option<u32> {
        written_page_size(self.page_size_bytes).or(self.shape.page_size).or(self.journal_page_size)
    }

    /// Returns what the end of the journal would mean now, without recording it.
    pub fn event_at_end(&self) -> JournalEvent {
        if self.has_ended {
            return JournalEvent::Empty;
        }
        let page_size = self.page_size();
        if self.dirty.is_empty() && self.truncated_to.is_none() {
            return JournalEvent::Empty;
        }
        let Some(page_size) = page_size.filter(|size| is_page_size(*size)) else {
            return JournalEvent::Refuse(Refusal::UnknownPageSize(page_size.unwrap_or(0)));
        };
        // Turn the written byte ranges into page numbers, which begin at 1.
        let page_of = |byte: u64| u32::try_from(byte / u64::from(page_size) + 1);
        let mut dirty = Vec::new();
        for range in self.dirty.iter() {
            let (Ok(first), Ok(last)) = (page_of(range.start), page_of(range.end - 1)) else {
                return JournalEvent::Refuse(Refusal::BeyondMaxSize);
            };
            // A range may begin in the page in which the previous one ended. That page is not listed twice.
            let first = dirty.last().map_or(first, |previous: &u32| first.max(previous + 1));
            dirty.extend(first..=last);
        }
        // A new page size renumbers the pages, so all of them count as new.
        let has_new_page_size = self.shape.page_size.is_some_and(|old_size| old_size != page_size);
        let truncated_from = if has_new_page_size {
            Some(1)
        } else {
            self.truncated_to.and_then(|len| page_of(len).ok())
        };
        JournalEvent::CommitPoint(JournalCommit {
            page_size,
            dirty,
            truncated_from,
            pages_before: self.shape.pages,
        })
    }
}

impl JournalCommit {
    /// Returns the pages that may differ from the committed ones, in ascending order. `pages_after` is the new size
    /// according to the header, limited to the size of the file. The result has the written pages, those that were
    /// truncated and added again, and the new ones. SQLite need not write a new page that it put on the free list, and
    /// such a page reads as zeros. The *lock page*, which has the bytes that SQLite locks and never holds data, is
    /// never included.
    ///
    /// For example, if page 2 of 5 is written and the database grows to 7 pages, the result is 2, 6 and 7.
    pub fn changed(&self, pages_after: u32) -> impl Iterator<Item = u32> {
        // From this page on, all pages count as changed, whether they were written or not.
        let first_new = self.pages_before.saturating_add(1);
        let all_from = self.truncated_from.map_or(first_new, |page| page.min(first_new));
        let written = self.dirty.iter().copied();
        let written = written.take_while(move |page| *page < all_from && *page <= pages_after);
        let lock_page = lock_page(self.page_size);
        written.chain(all_from..=pages_after).filter(move |page| *page != lock_page)
    }
}

/// Decodes the page size from bytes 16 and 17 of the database, once both have been written.
fn written_page_size(bytes: [Option<u8>; 2]) -> Option<u32> {
    let [Some(high), Some(low)] = bytes else { return None };
    match u16::from_be_bytes([high, low]) {
        // The file format writes 1 for the largest size, which does not fit into two bytes.
        1 => Some(65_536),
        size => Some(u32::from(size)),
    }
}

/// A set of bytes in a file, as ranges that neither overlap nor touch. The map has the end of each by its start.
#[derive(Debug, Default, Clone)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, range: Range<u64>) {
        let mut start = range.start;
        let mut end = range.end;
        if start >= end {
            return;
        }
        // Merge the ranges that begin at or before the new end, going backwards until one ends before the new start.
        while let Some((&from, &to)) = self.0.range(..=end).next_back() {
            if to < start {
                break;
            }
            self.0.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.0.insert(start, end);
    }

    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }
}

/// The size of the longest super-journal record: page number, name, and a tail with length, checksum and magic.
const RECORD_SIZE_MAX: usize = 4 + 4096 + SUPER_TAIL_SIZE;

/// Finds a super-journal record (file format 3.2), which marks a transaction over several databases, at the write that
/// completes it.
#[derive(Debug, Default)]
struct SuperJournalScan {
    /// The last bytes that were written to the journal without a gap.
    bytes: Vec<u8>,
    /// The offset in the journal at which those bytes end.
    end: u64,
}

impl SuperJournalScan {
    /// Handles a write, and returns the record if one ends exactly where the write ends. A record is the last thing in
    /// a journal, so no other offset needs to be checked.
    ///
    /// SQLite begins the record with the number of the lock page, and that is checked too. Otherwise a journalled page whose
    /// content happens to end like such a record would be mistaken for one.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Option<SuperJournal> {
        // Update the window of recent bytes. A write within it or right after it replaces its end. Any other starts anew.
        let start = self.end.saturating_sub(self.bytes.len() as u64);
        if (start..=self.end).contains(&offset) {
            self.bytes.truncate((offset - start) as usize);
        } else {
            self.bytes.clear();
        }
        // Only as many bytes are kept as the longest record has.
        let skipped = data.len().saturating_sub(RECORD_SIZE_MAX);
        self.bytes.extend_from_slice(data.get(skipped..).unwrap_or_default());
        self.bytes.drain(..self.bytes.len().saturating_sub(RECORD_SIZE_MAX));
        self.end = offset.saturating_add(data.len() as u64);

        // Look for a record at the end of the window. Its page number is the 4 bytes before the name.
        let record = SuperJournal::parse(&self.bytes)?;
        let number_at = self.bytes.len().checked_sub(SUPER_TAIL_SIZE + record.name.len() + 4)?;
        let number = self.bytes.get(number_at..).and_then(|bytes| bytes.first_chunk())?;
        is_lock_page(u32::from_be_bytes(*number)).then_some(record)
    }
}

/// Whether this is the lock page of some page size (512 to 65536).
fn is_lock_page(page: u32) -> bool {
    (9..=16).any(|shift| crate::sqlite::lock_page(1 << shift) == page)
}
