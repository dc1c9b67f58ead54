//! Reads this node's databases page by page, for a Raft snapshot or for the replacement of a damaged copy.
//!
//! Only the pages that differ are sent, so both sides read. The sender offers a database with the checksums of its pages
//! ([`SnapshotSource::offered`]), and the receiver looks for matching pages in what it has ([`SnapshotSource::pages_of`]). No
//! database is copied beforehand: Raft reads through the trait [`Pages`], which holds a read transaction.
//!
//! A *lost* database has damaged files, which are *set aside* (moved away and kept) while it is fetched. An *incarnation*
//! identifies one life of a database's name.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::pages::{Aside, BUSY_TIMEOUT, Live, Reading};
use crate::catalog::Catalog;
use crate::retry::{retry_while_busy, wait_until};
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_raft::{Offered, Pages};

/// How long a node that is asked for a database waits to reach the requested entry. It is shorter than the asking
/// node's timeout.
const SHOW_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens databases page by page. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotSource<'a> {
    catalog: &'a Catalog,
}

impl<'a> SnapshotSource<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Offers a database as of the log entry `at_least` or later, to a node that may have some of its pages already.
    pub(crate) fn offered(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<Offered> {
        let refused = |why: &str| io::Error::other(format!("{name} {why}"));
        let database =
            self.catalog.find(name).ok_or_else(|| refused("is not served by this node"))?;
        if database.state().is_lost() {
            return Err(refused("is damaged on this node, too"));
        }
        wait_until(&database.name, SHOW_TIMEOUT, "to show the requested entry", || {
            database.state().shows(at_least)
        })?;
        let store = Arc::clone(database.store());
        let mut reading = Reading::Locked;
        let found = retry_while_busy(BUSY_TIMEOUT, || {
            // A program with `locking_mode=EXCLUSIVE` may keep its lock for months, and the other node must not wait for that.
            if database.state().has_lone_writer() {
                reading = Reading::BesideWriter;
                store.readers().snapshot_beside_writers()
            } else {
                reading = Reading::Locked;
                store.readers().snapshot_with_sums()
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

        let pages = Box::new(Live::new(store, held, reading));
        Ok(Offered { index, position, page_size, sums, pages })
    }

    /// The pages of the served database, or else of the one that was set aside last, because a damaged database differs from
    /// its replacement in only a few pages. Returns `None` if this node has nothing to read.
    pub(crate) fn pages_of(self, name: &DatabaseName) -> Option<Box<dyn Pages>> {
        let served = self.catalog.find(name).filter(|database| !database.state().is_lost());
        if let Some(database) = served {
            let store = Arc::clone(database.store());
            // A writer with a rollback journal may keep readers out until this very snapshot decides its COMMIT.
            let begin = || store.readers().snapshot_beside_writers();
            let (held, _) = retry_while_busy(BUSY_TIMEOUT, begin).ok()?;
            return Some(Box::new(Live::new(store, held, Reading::BesideWriter)));
        }
        let aside = self.catalog.store().pages_aside(name).ok().flatten()?;
        Some(Box::new(Aside::new(aside)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestNode;

    #[test]
    fn pages_are_offered_only_for_the_incarnation_that_was_asked_for() {
        let (node, database) = TestNode::with_database();
        let source = node.databases.snapshot_source();
        let incarnation = database.state().incarnation().unwrap();
        let mut offered = source.offered(&database.name, incarnation, 1).unwrap();
        assert_eq!(offered.position, database.store().position());
        let mut page = Vec::new();
        assert!(offered.pages.read(2, &mut page).unwrap());
        assert_eq!(page.len(), 4096);
        assert!(!offered.pages.read(3, &mut page).unwrap());
        assert!(source.offered(&database.name, Incarnation(99), 1).is_err());
    }
}
