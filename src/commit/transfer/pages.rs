//! Reads a database page by page, to send it to another node or to compare it with another node's copy.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::lost::SHOW_TIMEOUT;
use super::snapshots::wait_until;
use crate::databases::AllDatabases;
use crate::retry::retry_while_busy;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_raft::{Offered, Pages};
use litefs_py_store::{self as store, Snapshot};

/// How long writers may block the start of a read transaction.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A database that this node serves.
struct Live {
    database: Arc<store::Database>,
    incarnation: Option<Incarnation>,
    page_size: u32,
    held: Option<Snapshot>,
    /// With a rollback journal, it is read without a lock. The receiver compares each page with its checksum.
    is_beside_writer: bool,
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
            if self.is_beside_writer {
                return self.database.snapshot_beside_writers().map(|(held, _)| held);
            }
            self.database.snapshot(0, 0)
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

impl AllDatabases {
    /// Offers a database to a node that may have some of its pages already.
    pub(crate) fn offered(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<Offered> {
        let refused = |why: &str| io::Error::other(format!("{name} {why}"));
        let database = self.find(name).ok_or_else(|| refused("is not served by this node"))?;
        if database.is_lost() {
            return Err(refused("is damaged on this node, too"));
        }
        wait_until(&database, SHOW_TIMEOUT, "to show the requested entry", || {
            database.shows(at_least)
        })?;
        let store = Arc::clone(database.store());
        let mut is_beside_writer = false;
        let found = retry_while_busy(BUSY_TIMEOUT, || {
            // converges: a program may keep its exclusive use for months.
            is_beside_writer = database.has_lone_writer();
            if is_beside_writer {
                store.snapshot_beside_writers()
            } else {
                store.snapshot_with_sums()
            }
        });
        let (held, sums) = found.map_err(io::Error::other)?;
        // The files do not record entries that did not change this database.
        let index = held.entry.index.max(at_least);
        if held.incarnation != Some(incarnation) {
            return Err(refused("was deleted and created again meanwhile"));
        }
        let position = held.position;
        let page_size = held.page_size();
        let incarnation = held.incarnation;
        let held = Some(held);
        let pages =
            Box::new(Live { database: store, incarnation, page_size, held, is_beside_writer });
        Ok(Offered { index, position, page_size, sums, pages })
    }

    /// The pages of the served database, or else of the one that was set aside last. A damaged database differs from
    /// its replacement in only a few pages.
    pub(crate) fn pages_of(&self, name: &DatabaseName) -> Option<Box<dyn Pages>> {
        let served = self.find(name).filter(|database| !database.is_lost());
        if let Some(database) = served {
            let store = Arc::clone(database.store());
            // Rule 102: a writer with a rollback journal may keep readers out until this snapshot brings its verdict.
            let begin = || store.snapshot_beside_writers();
            let (held, _) = retry_while_busy(BUSY_TIMEOUT, begin).ok()?;
            let incarnation = held.incarnation;
            let page_size = held.page_size();
            return Some(Box::new(Live {
                database: store,
                incarnation,
                page_size,
                held: Some(held),
                is_beside_writer: true,
            }));
        }
        let aside = self.store().pages_aside(name).ok().flatten()?;
        Some(Box::new(Aside(aside)))
    }
}

/// A database that was set aside, and therefore does not change.
struct Aside(store::PagesAside);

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
