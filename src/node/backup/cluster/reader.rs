//! Reads the pages of one database for the backup, on the Raft leader.
//!
//! An uploader thread keeps one [`DatabaseReader`] for each database. For each upload it begins a [`Transaction`], and
//! learns which pages have changed since the last one. All methods block.
//!
//! One of the databases is the *tree*, which stores the ordinary files. It names *blocks*, the content of large files,
//! which must not be deleted while the backup reads it.

use std::sync::Arc;
use std::time::Duration;

use crate::parts::NodeContext;
use litefs_py_backup::{BackupError, ChangeTracker, DatabaseVersion, ReadTransaction};
use litefs_py_base::{DatabaseName, Txid};
use litefs_py_commit::AllDatabases;
use litefs_py_files::{Files, Hold};
use litefs_py_store::{Database, IncrementalRead, PageSet, PageWatch, StoreError};

/// A writer often blocks the reader for a moment, so the reader retries this many times, with this delay.
const ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Reads one database for the backup, and tracks which of its pages change between two reads.
pub(super) struct DatabaseReader {
    context: Arc<NodeContext>,
    /// The term whose leader reads.
    term: u64,
    store: Arc<Database>,
    pages: PageWatch,
    /// The service for ordinary files, if this database is the tree. It is needed to hold the tree's blocks.
    files: Option<Arc<Files>>,
}

impl DatabaseReader {
    pub(super) fn open(
        context: &Arc<NodeContext>,
        term: u64,
        name: &DatabaseName,
        files: Option<Arc<Files>>,
    ) -> Result<Self, BackupError> {
        let store =
            store_of(&context.databases, name).ok_or_else(|| BackupError::Busy(name.clone()))?;
        let pages = store.history().watch_pages();
        Ok(Self { context: Arc::clone(context), term, pages, store, files })
    }

    /// Whether this transaction is known to be committed, in this leader's term or earlier. A deposed leader goes on
    /// applying the log, but must upload nothing of a later term: the next leader continues the backup from the state at
    /// its own election.
    fn is_from_own_term(&self, txid: Txid) -> bool {
        let state = self.context.raft.state();
        let committed = state.database(self.store.name());
        state.applied().term <= self.term
            && committed.is_some_and(|database| txid <= database.position.txid)
    }
}

/// Returns the storage of a database, unless that is missing, empty or damaged.
fn store_of(databases: &AllDatabases, name: &DatabaseName) -> Option<Arc<Database>> {
    let database = databases
        .find(name)
        .filter(|database| !database.state().is_lost() && database.store().pages() > 0);
    database.map(|database| Arc::clone(database.store()))
}

impl ChangeTracker for DatabaseReader {
    /// Begins a read transaction. It adds the pages that have changed since the last call to `changed`, and puts the
    /// checksum of each page into `sums`. Returns `None` if the database's files were replaced, so that it needs a new
    /// reader.
    fn read(
        &self,
        changed: &mut PageSet,
        mut sums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn ReadTransaction + '_>>, BackupError> {
        let name = self.store.name();
        let hold = self.files.as_ref().map(|files| files.retention.hold());
        for _ in 0..ATTEMPTS {
            let is_same_store = store_of(&self.context.databases, name)
                .is_some_and(|current| Arc::ptr_eq(&current, &self.store));
            if !is_same_store {
                return Ok(None);
            }
            match self.store.readers().read_changed(&self.pages, changed, sums.as_deref_mut()) {
                // `Unpublished` means that the last commit is not visible to readers yet.
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {}
                // A transaction of a later term must not be uploaded. But `is_from_own_term` may also fail for a moment
                // because the transaction is readable before the replicated state has it. So this is retried too.
                Ok(reading) if !self.is_from_own_term(reading.position().txid) => {
                    if let Some(sums) = &mut sums {
                        sums.clear();
                    }
                }
                reading => {
                    return Ok(Some(Box::new(Transaction {
                        reader: self,
                        reading: reading?,
                        _hold: hold,
                    })));
                }
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(BackupError::Busy(name.clone()))
    }
}

/// A read transaction, which shows one version of the database.
struct Transaction<'a> {
    reader: &'a DatabaseReader,
    reading: IncrementalRead<'a>,
    /// Keeps the blocks of this version of the tree, until the backup has listed and pinned them.
    _hold: Option<Hold>,
}

impl ReadTransaction for Transaction<'_> {
    fn version(&self) -> DatabaseVersion {
        let reading = &self.reading;
        DatabaseVersion {
            incarnation: reading.incarnation().unwrap_or_default(),
            position: reading.position(),
            page_size: reading.page_size(),
            pages: reading.pages(),
        }
    }

    /// Reads a page. A corrupt one is queued for repair, and is never backed up.
    fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), BackupError> {
        let has_valid_checksum = self.reading.page(pgno, page)?;
        if has_valid_checksum {
            return Ok(());
        }
        // Either the page is corrupt on the disk, or a transaction has changed it during the read, which takes no lock.
        let DatabaseReader { context, store, .. } = self.reader;
        let name = store.name().clone();
        if !store.scrubber().is_corrupt(pgno).unwrap_or(false) {
            return Err(BackupError::Busy(name));
        }
        context.databases.shared().corrupt_pages.add((
            name.clone(),
            self.version().incarnation,
            pgno,
        ));
        Err(BackupError::CorruptPage { name, pgno })
    }
}
