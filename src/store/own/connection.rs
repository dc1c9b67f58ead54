//! An SQLite connection inside the daemon, and the transactions that it makes.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::vfs::connect;
use super::view::{OwnPages, PAGE_SIZE, View};
use crate::database::Database;
use crate::error::StoreError;
use litefs_py_base::{Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, LtxError, WalSpan, lock_page, page_checksum};

static LAST_SERIAL: AtomicU64 = AtomicU64::new(0);

pub struct OwnConnection {
    pub sql: Connection,
    view: Arc<Mutex<View>>,
    /// The position whose pages SQLite has in its cache, and the serial number of the [`OwnPages`] on top of it.
    cached: Option<(Position, u64)>,
}

pub struct OwnTransaction {
    /// `None` if the transaction creates the database.
    pub incarnation: Option<Incarnation>,
    pub base: Position,
    pub new: Position,
    /// The size of the database afterwards.
    pub pages: u32,
    pub grows: bool,
    written: BTreeMap<u32, Vec<u8>>,
}

impl OwnConnection {
    pub fn open() -> rusqlite::Result<Self> {
        let view = Arc::default();
        Ok(Self { sql: connect(&view)?, view, cached: None })
    }

    /// Holds the database as it is now, until [`Self::end`]. Without a database, SQLite sees an empty file. Call
    /// [`Self::show`] next.
    pub fn begin(&mut self, database: Option<&Arc<Database>>) -> Result<(), StoreError> {
        let point = database.map(|database| database.readers().begin_read()).transpose()?;
        let mut view = self.view.lock();
        *view =
            View { base: database.cloned().zip(point), counter: view.counter, ..View::default() };
        Ok(())
    }

    pub fn position(&self) -> Position {
        self.view.lock().base.as_ref().map_or(Position::EMPTY, |(_, point)| point.position)
    }

    /// The size of the database that SQLite sees.
    pub fn pages(&self) -> u32 {
        self.view.lock().pages
    }

    /// Shows SQLite the database with these pages, which must have been made at the same position.
    pub fn show(&mut self, kept: &OwnPages) {
        let shown = Some((self.position(), kept.serial));
        let mut view = self.view.lock();
        let base_pages = view.base.as_ref().map_or(0, |(_, point)| point.pages);
        view.pages = if kept.serial == 0 { base_pages } else { kept.database_pages };
        view.kept = kept.clone();
        if std::mem::replace(&mut self.cached, shown) != shown {
            view.counter = view.counter.wrapping_add(1);
        }
    }

    /// Adds what SQLite has committed to the pages that it was shown. Returns whether that is anything.
    pub fn keep(&mut self, kept: &mut OwnPages) -> bool {
        let position = self.position();
        let mut view = self.view.lock();
        if view.written.is_empty() {
            return false;
        }
        // Without this reference, the map usually has no other owner, and is not copied.
        view.kept = OwnPages::default();
        let written = std::mem::take(&mut view.written);
        let by_number = Arc::make_mut(&mut kept.by_number);
        by_number.extend(written.into_iter().map(|(pgno, page)| (pgno, page.into())));
        kept.database_pages = view.pages;
        kept.serial = LAST_SERIAL.fetch_add(1, Ordering::Relaxed) + 1;
        view.kept = kept.clone();
        self.cached = Some((position, kept.serial));
        true
    }

    /// Whether SQLite sees anything else than the stored database.
    pub fn has_written(&self) -> bool {
        let view = self.view.lock();
        !view.written.is_empty() || view.kept.serial != 0
    }

    /// Takes the transaction that SQLite has committed. Returns `None` if the database has changed in the meantime,
    /// because the log would refuse the transaction.
    pub fn take_transaction(&mut self) -> Option<OwnTransaction> {
        let mut view = self.view.lock();
        let mut written = view.take_written();
        let pages = view.pages;
        self.cached = None;
        let (incarnation, base, base_pages) =
            view.base.as_ref().map_or((None, Position::EMPTY, 0), |(_, point)| {
                (point.incarnation, point.position, point.pages)
            });
        // SQLite does not write a new page that it has freed again (`sqlite3PagerDontWrite`).
        for pgno in (base_pages + 1..=pages).filter(|pgno| *pgno != lock_page(PAGE_SIZE)) {
            written.entry(pgno).or_insert_with(|| vec![0; PAGE_SIZE as usize]);
        }
        let mut checksum = written
            .iter()
            .fold(base.checksum, |sum, (pgno, page)| sum.toggle(page_checksum(*pgno, page)));
        if let Some((database, _)) = &view.base {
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
        self.cached = Some((new, 0));
        Some(OwnTransaction { incarnation, base, new, pages, grows: pages > base_pages, written })
    }

    /// Releases the database. Returns the number of a corrupt page if SQLite has read one.
    pub fn end(&mut self) -> Option<u32> {
        let mut view = self.view.lock();
        if !std::mem::take(&mut view.written).is_empty() {
            self.cached = None;
        }
        view.base = None;
        view.kept = OwnPages::default();
        view.corrupt.take()
    }
}

impl OwnTransaction {
    pub const PAGE_SIZE: u32 = PAGE_SIZE;

    pub fn bytes(&self) -> u64 {
        self.written.len() as u64 * u64::from(PAGE_SIZE)
    }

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
