//! Reads this node's databases for a transfer between nodes. None is copied before a node needs it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::pages::{Aside, BUSY_TIMEOUT, Live};
use crate::catalog::Catalog;
use crate::counters::count;
use crate::database::Database;
use crate::retry::{retry_while_busy, wait_until};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_logic::cluster::State;
use litefs_py_raft::{Offered, Pages, SnapshotDatabase};

/// How long a snapshot that is sent waits for a database that an application keeps busy.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a node that is asked for a database waits to reach the requested entry. It is shorter than the asking
/// node's timeout.
const SHOW_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens databases as whole files or page by page. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotSource<'a> {
    catalog: &'a Catalog,
}

impl<'a> SnapshotSource<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Reads all databases of a snapshot.
    pub(crate) fn databases_for_snapshot(self, state: &State) -> io::Result<Vec<SnapshotDatabase>> {
        count(&self.catalog.shared().counters.snapshots_sent);
        let mut databases = Vec::new();
        for (name, at) in state.databases() {
            let missing = || io::Error::other(format!("{name} is not served by this node"));
            let database = self.catalog.find(name).ok_or_else(missing)?;
            wait_until(
                &database.name,
                SNAPSHOT_TIMEOUT,
                "to show what its snapshot must hold",
                || database.state().shows(state.applied().index),
            )?;
            let mut found = self.snapshot_of(name, &database)?;
            if found.incarnation != at.incarnation {
                return Err(io::Error::other(format!(
                    "{name} was deleted and created again meanwhile"
                )));
            }
            found.index = found.index.max(state.applied().index);
            databases.push(found);
        }
        Ok(databases)
    }

    /// Reads a database for a node that has lost its own copy.
    pub(crate) fn database_for(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<SnapshotDatabase> {
        let refused = |why: &str| io::Error::other(format!("{name} {why}"));
        let database =
            self.catalog.find(name).ok_or_else(|| refused("is not served by this node"))?;
        wait_until(&database.name, SHOW_TIMEOUT, "to show the requested entry", || {
            self.catalog.shared().applied.borrow().index >= at_least
                && database.state().shows(at_least)
        })?;
        let mut found = self.snapshot_of(name, &database)?;
        if found.incarnation != incarnation {
            return Err(refused("has another incarnation on this node"));
        }
        // No other entry up to `at_least` changed this database. A node that got it in a Raft snapshot knows it by the
        // snapshot's index, not by that of its last transaction.
        found.index = found.index.max(at_least);
        Ok(found)
    }

    /// Reads this node's copy of a database for another node.
    fn snapshot_of(self, name: &DatabaseName, database: &Database) -> io::Result<SnapshotDatabase> {
        if database.state().is_lost() {
            return Err(io::Error::other(format!("{name} is damaged on this node, too")));
        }
        let node = self.catalog.shared().group.me().0;
        let snapshot = database
            .store()
            .readers()
            .snapshot(node, signed_unix_ms())
            .map_err(io::Error::other)?;
        Ok(SnapshotDatabase {
            name: name.clone(),
            incarnation: snapshot.incarnation.unwrap_or_default(),
            index: snapshot.entry.index,
            reader: Box::new(snapshot),
        })
    }

    /// Offers a database to a node that may have some of its pages already.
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
        let mut is_beside_writer = false;
        let found = retry_while_busy(BUSY_TIMEOUT, || {
            // converges: a program may keep its exclusive use for months.
            is_beside_writer = database.state().has_lone_writer();
            if is_beside_writer {
                store.readers().snapshot_beside_writers()
            } else {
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

        let pages = Box::new(Live::new(store, held, is_beside_writer));
        Ok(Offered { index, position, page_size, sums, pages })
    }

    /// The pages of the served database, or else of the one that was set aside last. A damaged database differs from
    /// its replacement in only a few pages.
    pub(crate) fn pages_of(self, name: &DatabaseName) -> Option<Box<dyn Pages>> {
        let served = self.catalog.find(name).filter(|database| !database.state().is_lost());
        if let Some(database) = served {
            let store = Arc::clone(database.store());
            // Rule 102: a writer with a rollback journal may keep readers out until this snapshot brings its verdict.
            let begin = || store.readers().snapshot_beside_writers();
            let (held, _) = retry_while_busy(BUSY_TIMEOUT, begin).ok()?;
            return Some(Box::new(Live::new(store, held, true)));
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
        assert!(source.database_for(&database.name, Incarnation(99), 1).is_err());
    }
}
