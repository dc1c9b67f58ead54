//! An SQLite connection with which the daemon itself reads and changes a replicated database, without the FUSE mount.
//!
//! The daemon keeps the directories and small files of the mount in such a database. This connection never writes to
//! the database's files. It works on a [`DatabaseView`], which has three layers:
//!
//! 1. The *base* is the stored database at one *position* (transaction number and checksum), held like a reader holds
//!    it.
//! 2. The *overlay* ([`OwnPages`]) has the pages of earlier SQL transactions that are only in memory so far.
//! 3. The *written* pages are those that SQLite has written since.
//!
//! A caller runs [`OwnConnection::begin`] and [`OwnConnection::set_overlay`], then its SQL, and at last
//! [`OwnConnection::end`]. Before the end, it keeps what SQLite has written in one of two ways:
//!
//! - [`OwnConnection::move_writes_into`] adds it to the overlay, so that many small changes share one Raft log entry.
//! - [`OwnConnection::take_transaction`] returns both upper layers as an [`OwnTransaction`] to propose to the Raft log.
//!   The stored database changes only when that entry is applied.
//!
//! SQLite keeps its page cache between transactions as long as the change counter in page 1 stays the same. The view
//! therefore shows a counter of its own, and raises it whenever the content differs from what SQLite has cached.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::vfs::connect;
use crate::database::Database;
use crate::error::StoreError;
use crate::read::point::ReadPoint;
use litefs_py_base::{Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, LtxError, WalSpan, lock_page, page_checksum};

/// The last serial number that was given to the content of an [`OwnPages`].
static LAST_SERIAL: AtomicU64 = AtomicU64::new(0);

/// An SQLite connection inside the daemon, whose writes stay in memory. It can be reused for many transactions.
pub struct OwnConnection {
    pub sql: Connection,
    view: Arc<Mutex<DatabaseView>>,
    /// The state whose pages SQLite has in its page cache, or `None` if that cache must not be used again.
    cached: Option<CachedState>,
}

/// Identifies the content of a database with an overlay.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CachedState {
    position: Position,
    overlay_serial: u64,
}

/// The pages that an [`OwnConnection`] has changed, ready to be proposed to the Raft log.
pub struct OwnTransaction {
    /// Which life of the database name the transaction belongs to. It is `None` if the transaction creates the
    /// database.
    pub incarnation: Option<Incarnation>,
    /// The position that the transaction builds on.
    pub base: Position,
    /// The position that it leads to.
    pub new: Position,
    /// The size of the database afterwards, in pages.
    pub pages: u32,
    /// Whether the database has more pages afterwards than before.
    pub grows: bool,
    written: BTreeMap<u32, Vec<u8>>,
}

impl OwnConnection {
    pub fn open() -> rusqlite::Result<Self> {
        let view = Arc::default();
        Ok(Self { sql: connect(&view)?, view, cached: None })
    }

    /// Takes the present state of the database as the base, and holds it until [`Self::end`]. Without a database,
    /// SQLite sees an empty file. Call [`Self::set_overlay`] next.
    pub fn begin(&mut self, database: Option<&Arc<Database>>) -> Result<(), StoreError> {
        let base = match database {
            Some(database) => {
                let point = database.readers().begin_read()?;
                Some(Base { database: Arc::clone(database), point })
            }
            None => None,
        };
        let mut view = self.view.lock();
        *view = DatabaseView { base, counter: view.counter, ..DatabaseView::default() };
        Ok(())
    }

    /// The position of the base.
    pub fn position(&self) -> Position {
        self.view.lock().base.as_ref().map_or(Position::EMPTY, |base| base.point.position)
    }

    /// The size of the database that SQLite sees, in pages.
    pub fn pages(&self) -> u32 {
        self.view.lock().pages
    }

    /// Lays these pages over the base. They must have been made at the base's position.
    pub fn set_overlay(&mut self, overlay: &OwnPages) {
        let state = Some(CachedState { position: self.position(), overlay_serial: overlay.serial });
        let mut view = self.view.lock();
        let base_pages = view.base.as_ref().map_or(0, |base| base.point.pages);
        view.pages = if overlay.is_unset() { base_pages } else { overlay.database_pages };
        view.overlay = overlay.clone();
        if self.cached != state {
            // A new change counter makes SQLite drop its page cache.
            view.counter = view.counter.wrapping_add(1);
        }
        self.cached = state;
    }

    /// Moves the pages that SQLite has committed into `overlay`, which is the one that was set. Returns whether there
    /// were any.
    pub fn move_writes_into(&mut self, overlay: &mut OwnPages) -> bool {
        let position = self.position();
        let mut view = self.view.lock();
        if view.written.is_empty() {
            return false;
        }
        // Drop the view's clone of the overlay first. `Arc::make_mut` below would otherwise have to copy the map.
        view.overlay = OwnPages::default();
        let written = std::mem::take(&mut view.written);
        let by_number = Arc::make_mut(&mut overlay.by_number);
        by_number.extend(written.into_iter().map(|(pgno, page)| (pgno, page.into())));
        overlay.database_pages = view.pages;
        overlay.serial = LAST_SERIAL.fetch_add(1, Ordering::Relaxed) + 1;
        view.overlay = overlay.clone();
        // SQLite's cache has these pages already, so it stays valid for the new overlay.
        self.cached = Some(CachedState { position, overlay_serial: overlay.serial });
        true
    }

    /// Whether there is an overlay or a written page, so that SQLite sees something else than the stored database.
    pub fn has_changes(&self) -> bool {
        let view = self.view.lock();
        !view.written.is_empty() || !view.overlay.is_unset()
    }

    /// Takes the overlay and the written pages as one transaction. Returns `None` if the stored database has moved past
    /// the base in the meantime, because the Raft log would refuse the transaction.
    pub fn take_transaction(&mut self) -> Option<OwnTransaction> {
        let mut view = self.view.lock();
        let mut written = view.take_changes();
        let pages = view.pages;
        self.cached = None;
        let (incarnation, base, base_pages) = match &view.base {
            Some(Base { point, .. }) => (point.incarnation, point.position, point.pages),
            None => (None, Position::EMPTY, 0),
        };
        // The transaction needs every page beyond the old end. But SQLite does not write a new page that it has freed
        // again (`sqlite3PagerDontWrite`), so add those as zeros.
        for pgno in (base_pages + 1..=pages).filter(|pgno| *pgno != lock_page(PAGE_SIZE)) {
            written.entry(pgno).or_insert_with(|| vec![0; PAGE_SIZE as usize]);
        }
        // The checksum is the XOR (`toggle`) of those of all pages. Add the written pages. Then take out the stored
        // pages that they replace, and those that are cut off.
        let mut checksum = written
            .iter()
            .fold(base.checksum, |sum, (pgno, page)| sum.toggle(page_checksum(*pgno, page)));
        if let Some(Base { database, .. }) = &view.base {
            let state = database.history().state();
            if state.head.position != base {
                return None;
            }
            let replaced = written.range(..=base_pages).map(|(pgno, _)| *pgno);
            let cut_off = (pages + 1..=base_pages).filter(|pgno| *pgno != lock_page(PAGE_SIZE));
            checksum = replaced
                .chain(cut_off)
                .fold(checksum, |sum, pgno| sum.toggle(state.table.get(pgno)));
        }
        let new = Position { txid: Txid(base.txid.0 + 1), checksum };
        // Once the transaction is applied, SQLite's cache equals the stored database without an overlay.
        self.cached = Some(CachedState { position: new, overlay_serial: 0 });
        Some(OwnTransaction { incarnation, base, new, pages, grows: pages > base_pages, written })
    }

    /// Releases the base, and drops the written pages. Returns the number of a corrupt page if SQLite has read one.
    pub fn end(&mut self) -> Option<u32> {
        let mut view = self.view.lock();
        // SQLite's cache has the pages that are dropped here, so it must not be used again.
        if !std::mem::take(&mut view.written).is_empty() {
            self.cached = None;
        }
        view.base = None;
        view.overlay = OwnPages::default();
        view.corrupt.take()
    }
}

impl OwnTransaction {
    pub const PAGE_SIZE: u32 = PAGE_SIZE;

    /// The size of the changed pages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.written.len() as u64 * u64::from(PAGE_SIZE)
    }

    /// Writes the transaction as an LTX file, the format in which transactions are replicated.
    pub fn encode<W: Write>(&self, to: W, node_id: u64, timestamp_ms: i64) -> Result<W, LtxError> {
        let header = Header {
            page_size: PAGE_SIZE,
            commit: self.pages,
            min_txid: self.new.txid,
            max_txid: self.new.txid,
            timestamp_ms,
            pre_apply: self.base.checksum,
            node_id,
            wal: WalSpan::default(),
        };
        let mut encoder = Encoder::new(to, header)?;
        for (pgno, page) in &self.written {
            encoder.page(*pgno, page)?;
        }
        Ok(encoder.finish(self.new.checksum)?.0)
    }
}

/// The page size of the databases that the daemon writes itself.
pub const PAGE_SIZE: u32 = 4096;

/// Changed pages that only this daemon has, on top of one position of a database. A clone shares them.
#[derive(Clone, Default)]
pub struct OwnPages {
    pub(super) by_number: Arc<BTreeMap<u32, Arc<[u8]>>>,
    /// The size of the database with these pages, in pages.
    pub(super) database_pages: u32,
    /// A number that identifies this content within the process. It is 0 if there are no pages.
    pub(super) serial: u64,
}

impl OwnPages {
    /// Whether no page was ever moved into this overlay.
    fn is_unset(&self) -> bool {
        self.serial == 0
    }

    /// The size of the changed pages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.by_number.len() as u64 * u64::from(PAGE_SIZE)
    }
}

/// The stored database that a view is based on, and the read transaction that holds it at one position.
pub struct Base {
    database: Arc<Database>,
    point: ReadPoint,
}

/// The database file as an [`OwnConnection`]'s SQLite sees it.
#[derive(Default)]
pub struct DatabaseView {
    /// The lowest layer, or `None` if the database does not exist yet.
    pub base: Option<Base>,
    /// The pages that lie between `base` and `written`.
    pub overlay: OwnPages,
    pub written: BTreeMap<u32, Vec<u8>>,
    /// The size of the file, in pages.
    pub pages: u32,
    /// The change counter that SQLite sees. SQLite keeps its cache until this changes (`sqlite3PagerSharedLock`,
    /// pager.c).
    pub counter: u32,
    /// The number of a corrupt page that was read.
    pub corrupt: Option<u32>,
}

impl DatabaseView {
    /// Reads a page from the highest layer that has it. Returns `None` if it cannot be read or is corrupt.
    pub fn read(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let overlay = || self.overlay.by_number.get(&pgno).map(|page| page.to_vec());
        let changed = self.written.get(&pgno).cloned().or_else(overlay);
        let mut page = changed.or_else(|| self.read_base(pgno))?;
        if pgno == 1 {
            // File format 1.3: show rollback-journal mode, and set the change counter and the version-valid-for number.
            page[18..20].fill(1);
            page[24..28].copy_from_slice(&self.counter.to_be_bytes());
            page[92..96].copy_from_slice(&self.counter.to_be_bytes());
        }
        Some(page)
    }

    /// Takes the pages of the overlay and the written ones, merged.
    ///
    /// SQLite raises the change counter in page 1 with each transaction, but nothing reads the stored counter. So page 1
    /// is left out if only the counter has changed, unless it is the only page.
    pub fn take_changes(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut written = std::mem::take(&mut self.written);
        for (pgno, page) in self.overlay.by_number.range(..=self.pages) {
            written.entry(*pgno).or_insert_with(|| page.to_vec());
        }
        // The ranges are all of page 1 except the change counter (24..28) and the version-valid-for number (92..96).
        if let (Some(new), Some(old)) = (written.get(&1), self.read_base(1))
            && [0..24, 28..92, 96..PAGE_SIZE as usize]
                .into_iter()
                .all(|range| new[range.clone()] == old[range])
            && written.len() > 1
        {
            written.remove(&1);
        }
        written
    }

    /// Reads a page of the stored database and verifies its checksum. Pages beyond its end are zeros.
    fn read_base(&mut self, pgno: u32) -> Option<Vec<u8>> {
        let mut page = vec![0; PAGE_SIZE as usize];
        let Some(Base { database, point }) = &self.base else { return Some(page) };
        if pgno > point.pages {
            return Some(page);
        }
        point.locations.read_page(pgno, &mut page).ok()?;
        let checksum = page_checksum(pgno, &page);
        let (expected_checksum, last_position) = {
            let state = database.history().state();
            (state.table.get(pgno), state.head.position)
        };
        if checksum != expected_checksum {
            // The table is that of the last commit, so the page may be intact and merely older. The scrubber finds out.
            // A corrupt page must not get into a transaction, which would spread it to all nodes.
            // If the scrubber cannot tell, only an outdated base may keep the page, because no commit builds on that.
            let is_base_current = point.position == last_position;
            if database.scrubber().is_corrupt(pgno).unwrap_or(is_base_current) {
                self.corrupt = Some(pgno);
                return None;
            }
            // Read again, in case the page was corrupt and has just been repaired.
            point.locations.read_page(pgno, &mut page).ok()?;
        }
        Some(page)
    }

    /// Keeps a page that SQLite writes. For page 1, this undoes what [`Self::read`] has shown of the journal mode.
    pub fn write(&mut self, pgno: u32, mut page: Vec<u8>) {
        if pgno == 1 {
            // SQLite has raised the change counter, and keeps its cache only if it reads the same value next time.
            self.counter = u32::from_be_bytes([page[24], page[25], page[26], page[27]]);
            // The stored database is in WAL mode, so that readers never wait.
            page[18..20].fill(2);
        }
        self.written.insert(pgno, page);
        self.pages = self.pages.max(pgno);
    }
}
