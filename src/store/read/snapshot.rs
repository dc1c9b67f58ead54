//! Encodes a database as an LTX snapshot while it is in use.

use std::io::{self, Read, Write};
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;

use super::reader::{ATTEMPTS, HeldLock, PageLocations, ReadPoint};
use crate::database::Database;
use crate::error::StoreError;
use litefs_py_base::{Checksum, EntryId, Incarnation, JournalMode, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page};

/// An LTX snapshot that is encoded while it is read. The database is locked for reading until this
/// is dropped: the WAL is not restarted, and a rollback-journal writer waits.
pub struct Snapshot {
    pub(super) database: Arc<Database>,
    /// The position of the snapshot.
    pub position: Position,
    /// The log entry that led to this position.
    pub entry: EntryId,
    pub incarnation: Option<Incarnation>,
    /// Size of the database, in pages.
    pub pages: u32,
    pub(super) locations: PageLocations,
    next: u32,
    encoder: Option<Encoder<EncodedBytes>>,
    encoded: EncodedBytes,
    ready: Vec<u8>,
    given: usize,
    pub(super) page: Vec<u8>,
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

impl Database {
    /// Begins a snapshot of what new readers see. `node` and `timestamp_ms` go into the LTX header.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn snapshot(
        self: &Arc<Self>,
        node: u64,
        timestamp_ms: i64,
    ) -> Result<Snapshot, StoreError> {
        self.snapshot_at(self.begin_read()?, node, timestamp_ms)
    }

    fn snapshot_at(
        self: &Arc<Self>,
        point: ReadPoint,
        node: u64,
        timestamp_ms: i64,
    ) -> Result<Snapshot, StoreError> {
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
            return Err(self.invalid("an empty database has no snapshot"));
        }
        let encoded = EncodedBytes::default();
        let encoder = Encoder::new(encoded.clone(), header).map_err(|e| self.ltx(e))?;
        Ok(Snapshot {
            database: self.clone(),
            position,
            entry,
            incarnation,
            pages,
            locations,
            next: 1,
            encoder: Some(encoder),
            encoded,
            ready: Vec::new(),
            given: 0,
            page: Vec::new(),
            _locks: locks,
        })
    }

    /// Like [`Database::snapshot`], and returns the checksum of each page with it.
    ///
    /// # Errors
    /// As for [`Database::snapshot`].
    pub fn snapshot_with_sums(self: &Arc<Self>) -> Result<(Snapshot, Vec<u64>), StoreError> {
        for _ in 0..ATTEMPTS {
            let snapshot = self.snapshot(0, 0)?;
            let state = self.state();
            // Otherwise a transaction was applied since the snapshot began.
            if state.head.position == snapshot.position {
                return Ok((snapshot, state.table.sums().to_vec()));
            }
        }
        Err(self.busy("transactions are applied too fast for a snapshot with checksums"))
    }

    /// Like [`Database::snapshot_with_sums`]. With a rollback journal it takes no lock, which a program with
    /// `locking_mode=EXCLUSIVE` would never grant. The caller has to compare each page with its checksum.
    ///
    /// # Errors
    /// As for [`Database::snapshot`].
    pub fn snapshot_beside_writers(self: &Arc<Self>) -> Result<(Snapshot, Vec<u64>), StoreError> {
        if self.journal_mode()? == JournalMode::Wal {
            return self.snapshot_with_sums();
        }
        let (point, sums) = self.begin_unlocked_read()?;
        Ok((self.snapshot_at(point, 0, 0)?, sums))
    }
}

impl Snapshot {
    /// The page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.locations.page_size
    }

    /// Reads one page.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), StoreError> {
        self.database.read_page(&self.locations, pgno, page)
    }

    /// Encodes the next bytes into `ready`, which stays empty at the end of the snapshot.
    fn fill(&mut self) -> io::Result<()> {
        self.ready.clear();
        self.given = 0;
        let Some(encoder) = &mut self.encoder else { return Ok(()) };
        if self.next == lock_page(self.locations.page_size) {
            self.next += 1;
        }
        if self.next <= self.pages {
            self.database
                .read_page(&self.locations, self.next, &mut self.page)
                .map_err(io::Error::other)?;
            encoder.page(self.next, &self.page).map_err(io::Error::other)?;
            self.next += 1;
        } else if let Some(encoder) = self.encoder.take() {
            // one-history: fails if the checksum of the pages differs from the position.
            encoder.finish(self.position.checksum).map_err(io::Error::other)?;
        }
        let mut made = self.encoded.0.lock();
        mem::swap(&mut self.ready, &mut made);
        Ok(())
    }
}

impl Read for Snapshot {
    /// After an error the stream has ended.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.given >= self.ready.len() {
            if self.encoder.is_none() {
                return Ok(0);
            }
            if let Err(e) = self.fill() {
                self.encoder = None;
                return Err(e);
            }
        }
        let rest = self.ready.get(self.given..).unwrap_or_default();
        let len = rest.len().min(buffer.len());
        buffer.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        self.given += len;
        Ok(len)
    }
}
