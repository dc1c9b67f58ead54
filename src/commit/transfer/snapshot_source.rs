//! Reads this node's databases page by page, for a Raft snapshot or for the replacement of a damaged copy.
//!
//! Only the pages that differ are sent, so both sides read. The sender offers a database with the checksums of its
//! pages ([`SnapshotSource::open_for_sending`]), and the receiver looks for matching pages in what it has
//! ([`SnapshotSource::open_local_copy`]). No database is copied beforehand: Raft reads through a [`PageReader`], which
//! holds a read transaction. The store's `snapshot` methods begin such transactions, and are unrelated to Raft's.
//!
//! A read transaction keeps the WAL from being reset, so Raft may end it during a transfer and begin a newer one. The
//! receiver compares each page with its checksum, and so notices one that has changed meanwhile.
//!
//! A *lost* database has damaged files, which are *set aside* (moved away and kept) while it is fetched. An
//! *incarnation* identifies one life of a database's name.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::catalog::Catalog;
use crate::retry::{retry_while_busy, wait_until};
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_raft::{OutgoingDatabase, PageReader};
use litefs_py_store::{self as store, Snapshot as ReadTransaction};

/// How long [`SnapshotSource::open_for_sending`] waits until the requested log entry is visible to readers on this node. It is
/// shorter than the asking node's timeout.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens databases page by page. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotSource<'a> {
    catalog: &'a Catalog,
}

impl<'a> SnapshotSource<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// The sender's side: opens a database as of the log entry `at_least` or later. The result has the checksum of each
    /// page, from which the receiver learns which pages it lacks, and a reader for those pages. Fails if this node has
    /// no sound copy of that incarnation.
    pub(crate) fn open_for_sending(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        let refused = |why: &str| io::Error::other(format!("{name} {why}"));
        let database =
            self.catalog.find(name).ok_or_else(|| refused("is not served by this node"))?;
        if database.state().is_lost() {
            return Err(refused("is damaged on this node, too"));
        }
        wait_until(&database.name, VISIBILITY_TIMEOUT, "to show the requested entry", || {
            database.state().is_visible(at_least)
        })?;
        // Begin a read transaction. `read_mode` keeps the mode of the attempt that succeeds.
        let store = Arc::clone(database.store());
        let mut read_mode = ReadMode::Locked;
        let begun = retry_while_busy(BUSY_TIMEOUT, || {
            // A lone writer is a program that has the database to itself, as with `locking_mode=EXCLUSIVE`. It may keep
            // its lock for months, and the other node must not wait for that.
            if database.state().has_lone_writer() {
                read_mode = ReadMode::BesideWriter;
                store.readers().snapshot_beside_writers()
            } else {
                read_mode = ReadMode::Locked;
                store.readers().snapshot_with_sums()
            }
        });
        let (transaction, sums) = begun.map_err(io::Error::other)?;
        // The files record only the last entry that changed this database, which may be before `at_least`. The wait
        // above has shown that they are also right as of `at_least`.
        let index = transaction.entry.index.max(at_least);
        if transaction.incarnation != Some(incarnation) {
            return Err(refused("was deleted and created again meanwhile"));
        }
        let position = transaction.position;
        let page_size = transaction.page_size();

        let pages = Box::new(LivePages::new(store, transaction, read_mode));
        Ok(OutgoingDatabase { index, position, page_size, sums, pages })
    }

    /// The receiver's side: opens this node's own copy, so that pages which it has already need not be sent.
    ///
    /// For a lost database, that is the copy that was set aside last, because a damaged database differs from its
    /// replacement in only a few pages. Returns `None` if this node has nothing to read.
    pub(crate) fn open_local_copy(self, name: &DatabaseName) -> Option<Box<dyn PageReader>> {
        let served = self.catalog.find(name).filter(|database| !database.state().is_lost());
        if let Some(database) = served {
            let store = Arc::clone(database.store());
            // Take no lock. A local writer with a rollback journal locks readers out while its COMMIT waits for the
            // cluster's decision. That decision may arrive only with the snapshot that is being received, so waiting
            // would deadlock.
            let begin = || store.readers().snapshot_beside_writers();
            let (transaction, _) = retry_while_busy(BUSY_TIMEOUT, begin).ok()?;
            return Some(Box::new(LivePages::new(store, transaction, ReadMode::BesideWriter)));
        }
        let aside = self.catalog.store().pages_aside(name).ok().flatten()?;
        Some(Box::new(SetAsidePages::new(aside)))
    }
}

/// Whether a reader waits for writers. That matters where those lock readers out, as with a rollback journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// The reader takes SQLite's locks, and waits for writers.
    Locked,
    /// The reader takes no lock, so a writer may change pages beneath it. The receiver compares each page with its
    /// checksum.
    BesideWriter,
}

/// How long writers may block the start of a read transaction.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The pages of a database that this node serves.
pub struct LivePages {
    database: Arc<store::Database>,
    /// The incarnation at the start. Each later read transaction must find the same.
    incarnation: Option<Incarnation>,
    /// The page size at the start, which must not change either.
    page_size: u32,
    /// The read transaction, or `None` while it is released.
    transaction: Option<ReadTransaction>,
    read_mode: ReadMode,
}

impl LivePages {
    /// Begins with `transaction`, which is a read transaction of `database`.
    pub fn new(
        database: Arc<store::Database>,
        transaction: ReadTransaction,
        read_mode: ReadMode,
    ) -> Self {
        let incarnation = transaction.incarnation;
        let page_size = transaction.page_size();
        Self { database, incarnation, page_size, transaction: Some(transaction), read_mode }
    }
}

impl PageReader for LivePages {
    fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Returns false if the database has no such page. It fails while there is no read transaction.
    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        let transaction =
            self.transaction.as_ref().ok_or_else(|| io::Error::other("nothing is held"))?;
        if pgno == 0 || pgno > transaction.pages {
            return Ok(false);
        }
        transaction.page(pgno, page).map(|()| true).map_err(io::Error::other)
    }

    /// Begins a new read transaction, at the database's present state.
    fn hold_newest_position(&mut self) -> io::Result<()> {
        self.transaction = None;
        let begin = || {
            if self.read_mode == ReadMode::BesideWriter {
                return self
                    .database
                    .readers()
                    .snapshot_beside_writers()
                    .map(|(transaction, _)| transaction);
            }
            // These two only go into the header of an LTX export, which is not made here.
            let (node, timestamp_ms) = (0, 0);
            self.database.readers().snapshot(node, timestamp_ms)
        };
        let transaction = retry_while_busy(BUSY_TIMEOUT, begin).map_err(io::Error::other)?;
        if transaction.incarnation != self.incarnation || transaction.page_size() != self.page_size
        {
            let name = self.database.name();
            return Err(io::Error::other(format!("{name} became another database meanwhile")));
        }
        self.transaction = Some(transaction);
        Ok(())
    }

    /// Ends the read transaction, so that the WAL can be reset meanwhile.
    fn release_position(&mut self) {
        self.transaction = None;
    }
}

/// The pages of a database that was set aside, and therefore does not change.
pub struct SetAsidePages(store::PagesAside);

impl SetAsidePages {
    pub fn new(pages: store::PagesAside) -> Self {
        Self(pages)
    }
}

impl PageReader for SetAsidePages {
    fn page_size(&self) -> u32 {
        self.0.page_size()
    }

    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        self.0.read(pgno, page)
    }

    fn hold_newest_position(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn release_position(&mut self) {}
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
        let mut open_for_sending = source.open_for_sending(&database.name, incarnation, 1).unwrap();
        assert_eq!(open_for_sending.position, database.store().position());
        let mut page = Vec::new();
        assert!(open_for_sending.pages.read(2, &mut page).unwrap());
        assert_eq!(page.len(), 4096);
        assert!(!open_for_sending.pages.read(3, &mut page).unwrap());
        assert!(source.open_for_sending(&database.name, Incarnation(99), 1).is_err());
    }
}
