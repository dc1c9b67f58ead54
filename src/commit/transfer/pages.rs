//! Reads a database page by page, to send it to another node or to compare it with another node's copy.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::retry::retry_while_busy;
use litefs_py_base::Incarnation;
use litefs_py_raft::Pages;
use litefs_py_store::{self as store, Snapshot};

/// How a database with a rollback journal is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// The reader takes SQLite's locks, and waits for writers.
    Locked,
    /// The reader takes no lock, so a writer may change pages beneath it. The receiver compares each page with its checksum.
    BesideWriter,
}

/// How long writers may block the start of a read transaction.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The pages of a database that this node serves.
pub struct Live {
    database: Arc<store::Database>,
    incarnation: Option<Incarnation>,
    page_size: u32,
    /// The read transaction, or `None` while it is released.
    held: Option<Snapshot>,
    reading: Reading,
}

impl Live {
    /// Begins with `held`, which is a read transaction of `database`.
    pub fn new(database: Arc<store::Database>, held: Snapshot, reading: Reading) -> Self {
        let incarnation = held.incarnation;
        let page_size = held.page_size();
        Self { database, incarnation, page_size, held: Some(held), reading }
    }
}

impl Pages for Live {
    fn page_size(&self) -> u32 {
        self.page_size
    }

    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        let held = self.held.as_ref().ok_or_else(|| io::Error::other("nothing is held"))?;
        if pgno == 0 || pgno > held.pages {
            return Ok(false);
        }
        held.page(pgno, page).map(|()| true).map_err(io::Error::other)
    }

    fn hold(&mut self) -> io::Result<()> {
        self.held = None;
        let begin = || {
            if self.reading == Reading::BesideWriter {
                return self.database.readers().snapshot_beside_writers().map(|(held, _)| held);
            }
            self.database.readers().snapshot(0, 0)
        };
        let held = retry_while_busy(BUSY_TIMEOUT, begin).map_err(io::Error::other)?;
        if held.incarnation != self.incarnation || held.page_size() != self.page_size {
            let name = self.database.name();
            return Err(io::Error::other(format!("{name} became another database meanwhile")));
        }
        self.held = Some(held);
        Ok(())
    }

    fn let_go(&mut self) {
        self.held = None;
    }
}

/// The pages of a database that was set aside, and therefore does not change.
pub struct Aside(store::PagesAside);

impl Aside {
    pub fn new(pages: store::PagesAside) -> Self {
        Self(pages)
    }
}

impl Pages for Aside {
    fn page_size(&self) -> u32 {
        self.0.page_size()
    }

    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        self.0.read(pgno, page)
    }

    fn hold(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn let_go(&mut self) {}
}
