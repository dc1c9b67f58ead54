//! Streams all pages of a database that is in use as an LTX file, the format in which pages are replicated.
//!
//! An LTX file that begins at transaction 1 has every page, and is called a *snapshot*. [`Snapshot`] holds a read
//! transaction ([`ReadPoint`]) and implements [`Read`], so the file is encoded page by page and is never whole in
//! memory. Callers that need only some pages use it as a plain read transaction, with [`Snapshot::page`].

use std::io::{self, Read, Write};
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;

use super::point::{PageLocations, ReadPoint};
use crate::error::StoreError;
use crate::history::History;
use crate::ports::HeldLock;
use litefs_py_base::{Checksum, EntryId, Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page, page_checksum};

/// An LTX snapshot that is encoded while it is read. The database is locked for reading until this
/// is dropped: the WAL is not restarted, and a rollback-journal writer waits.
pub struct Snapshot {
    /// The transaction number and the checksum of the state that is read.
    pub position: Position,
    /// The entry of the Raft log that led to this position.
    pub entry: EntryId,
    /// Tells the database from earlier ones with the same name.
    pub incarnation: Option<Incarnation>,
    /// Size of the database, in pages.
    pub pages: u32,
    locations: PageLocations,
    /// The number of the next page to encode.
    next: u32,
    /// The encoder, which is `None` after the end of the file or an error.
    encoder: Option<Encoder<EncodedBytes>>,
    /// The buffer that `encoder` writes to. It is shared, because the encoder owns its writer.
    encoded: EncodedBytes,
    /// The output that was taken from `encoded`, of which `consumed` bytes were returned already.
    ready: Vec<u8>,
    consumed: usize,
    /// The buffer for the page that was read last.
    page: Vec<u8>,
    /// This field is last, so that the locks are released after the other fields are dropped.
    _locks: Vec<HeldLock>,
}

/// A buffer that the encoder fills and the reader empties.
#[derive(Clone, Default)]
struct EncodedBytes(Arc<Mutex<Vec<u8>>>);

impl Write for EncodedBytes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Snapshot {
    /// Begins a snapshot of `point`. `node` and `timestamp_ms` go into the LTX header. Fails if the database is empty.
    pub(super) fn new(point: ReadPoint, node: u64, timestamp_ms: i64) -> Result<Self, StoreError> {
        let ReadPoint { locations, position, entry, incarnation, pages, locks } = point;
        let header = Header {
            page_size: locations.page_size,
            commit: pages,
            min_txid: Txid(1),
            max_txid: position.txid,
            timestamp_ms,
            pre_apply: Checksum(0),
            node_id: node,
            wal: WalSpan::default(),
        };
        if pages == 0 {
            return Err(locations.database.invalid("an empty database has no snapshot"));
        }
        let encoded = EncodedBytes::default();
        let encoder =
            Encoder::new(encoded.clone(), header).map_err(|e| locations.database.ltx_error(e))?;
        Ok(Self {
            position,
            entry,
            incarnation,
            pages,
            locations,
            next: 1,
            encoder: Some(encoder),
            encoded,
            ready: Vec::new(),
            consumed: 0,
            page: Vec::new(),
            _locks: locks,
        })
    }

    /// The page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.locations.page_size
    }

    /// Reads one page.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), StoreError> {
        self.locations.read_page(pgno, page)
    }

    /// Reads a page, and returns whether it has the checksum that `history` expects. SQLite's lock-byte page has no
    /// content and always counts as intact.
    pub(super) fn is_intact(&mut self, pgno: u32, history: &History) -> Result<bool, StoreError> {
        self.locations.read_page(pgno, &mut self.page)?;
        if pgno == lock_page(self.locations.page_size) {
            return Ok(true);
        }
        Ok(history.checksum_of(pgno) == Some(page_checksum(pgno, &self.page)))
    }

    /// The page that [`Self::is_intact`] has read last.
    pub(super) fn into_page(mut self) -> Vec<u8> {
        mem::take(&mut self.page)
    }

    pub(super) fn is_in_wal(&self, pgno: u32) -> Result<bool, StoreError> {
        self.locations.is_in_wal(pgno)
    }

    /// Encodes the next page, or the trailer after the last page, and moves the encoder's output into `ready`. That may be
    /// empty, in which case `read` calls this again.
    fn fill(&mut self) -> io::Result<()> {
        self.ready.clear();
        self.consumed = 0;
        let Some(encoder) = &mut self.encoder else { return Ok(()) };
        if self.next == lock_page(self.locations.page_size) {
            self.next += 1;
        }
        if self.next <= self.pages {
            self.locations.read_page(self.next, &mut self.page).map_err(io::Error::other)?;
            encoder.page(self.next, &self.page).map_err(io::Error::other)?;
            self.next += 1;
        } else if let Some(encoder) = self.encoder.take() {
            // This fails if the checksum of the pages differs from the position, so a damaged database does not spread.
            encoder.finish(self.position.checksum).map_err(io::Error::other)?;
        }
        let mut output = self.encoded.0.lock();
        mem::swap(&mut self.ready, &mut output);
        Ok(())
    }
}

impl Read for Snapshot {
    /// After an error the stream has ended.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.consumed >= self.ready.len() {
            if self.encoder.is_none() {
                return Ok(0);
            }
            if let Err(e) = self.fill() {
                self.encoder = None;
                return Err(e);
            }
        }
        let rest = self.ready.get(self.consumed..).unwrap_or_default();
        let len = rest.len().min(buffer.len());
        buffer.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        self.consumed += len;
        Ok(len)
    }
}
