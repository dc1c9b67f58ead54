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
//! therefore shows a counter of its own. The connection remembers which content SQLite has cached ([`CachedState`]), and
//! `set_overlay` raises the counter if the next transaction is to see another.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::vfs::connect;
use super::view::{Base, DatabaseView};
use crate::database::Database;
use crate::error::StoreError;
use litefs_py_base::{Checksum, Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, LtxError, WalSpan, lock_page, page_checksum};

/// The serial number of an [`OwnPages`] that has never had a page.
const NO_OVERLAY: u64 = 0;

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

    /// Takes the overlay and the written pages as one transaction. Returns `None`, and drops them, if the stored database
    /// has moved past the base in the meantime, because the Raft log would refuse the transaction.
    pub fn take_transaction(&mut self) -> Option<OwnTransaction> {
        let mut view = self.view.lock();
        let mut written = view.take_changes();
        let pages = view.pages;
        // SQLite's cache has the pages that were just taken. It is of no use unless they become a transaction.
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
        let checksum = checksum_after(view.base.as_ref(), &written, pages)?;
        let new = Position { txid: Txid(base.txid.0 + 1), checksum };
        // Once the transaction is applied, SQLite's cache equals the stored database without an overlay.
        self.cached = Some(CachedState { position: new, overlay_serial: NO_OVERLAY });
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

/// The checksum of a database of `pages` pages, in which `written` replaces or extends those of `base`. Returns `None`
/// if `base` is not the last committed state any more, because only that has its page checksums stored.
fn checksum_after(
    base: Option<&Base>,
    written: &BTreeMap<u32, Vec<u8>>,
    pages: u32,
) -> Option<Checksum> {
    // The checksum is the XOR (`toggle`) of those of all pages. Add the written pages.
    let base_checksum = base.map_or(Position::EMPTY, |base| base.point.position).checksum;
    let checksum = written
        .iter()
        .fold(base_checksum, |sum, (pgno, page)| sum.toggle(page_checksum(*pgno, page)));
    let Some(Base { database, point }) = base else { return Some(checksum) };
    // Take out the stored pages that they replace, and those that are cut off.
    let state = database.history().state();
    if state.head.position != point.position {
        return None;
    }
    let replaced = written.range(..=point.pages).map(|(pgno, _)| *pgno);
    let cut_off = (pages + 1..=point.pages).filter(|pgno| *pgno != lock_page(PAGE_SIZE));
    Some(
        replaced
            .chain(cut_off)
            .fold(checksum, |sum, pgno| sum.toggle(state.page_checksums.get(pgno))),
    )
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
    /// A number that identifies this content within the process, or [`NO_OVERLAY`].
    pub(super) serial: u64,
}

impl OwnPages {
    /// Whether no page was ever moved into this overlay.
    fn is_unset(&self) -> bool {
        self.serial == NO_OVERLAY
    }

    /// The size of the changed pages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.by_number.len() as u64 * u64::from(PAGE_SIZE)
    }
}
