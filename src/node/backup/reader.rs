//! Reads a database of this node for the backup.

use std::sync::Arc;
use std::time::Duration;

use litefs_py_backup::{BackupError, Image, Version, Watch};
use litefs_py_base::DatabaseName;
use litefs_py_commit::AllDatabases;
use litefs_py_files::{Files, Hold};
use litefs_py_store::{Database, PageSet, PageWatch, Reading, StoreError};

/// A writer often blocks the reader for a moment, so the reader retries this many times, with this delay.
const ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Reads one database for the backup, and tracks which of its pages change between two reads.
pub struct Reader {
    databases: Arc<AllDatabases>,
    store: Arc<Database>,
    pages: PageWatch,
    /// The files, if the database is their tree.
    files: Option<Arc<Files>>,
}

impl Reader {
    pub fn open(
        databases: &Arc<AllDatabases>,
        name: &DatabaseName,
        files: Option<Arc<Files>>,
    ) -> Result<Self, BackupError> {
        let store = store_of(databases, name).ok_or_else(|| BackupError::Busy(name.clone()))?;
        Ok(Self {
            databases: Arc::clone(databases),
            pages: store.history().watch_pages(),
            store,
            files,
        })
    }
}

/// Returns the storage of a database, unless that is missing, empty or damaged.
fn store_of(databases: &AllDatabases, name: &DatabaseName) -> Option<Arc<Database>> {
    let database =
        databases.find(name).filter(|found| !found.state().is_lost() && found.store().pages() > 0);
    database.map(|database| Arc::clone(database.store()))
}

impl Watch for Reader {
    fn read(
        &self,
        changed: &mut PageSet,
        mut sums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn Image + '_>>, BackupError> {
        let name = self.store.name();
        let hold = self.files.as_ref().map(|files| files.retention.hold());
        for _ in 0..ATTEMPTS {
            if !store_of(&self.databases, name).is_some_and(|now| Arc::ptr_eq(&now, &self.store)) {
                return Ok(None);
            }
            match self.store.readers().read_changed(&self.pages, changed, sums.as_deref_mut()) {
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {
                    std::thread::sleep(RETRY_DELAY);
                }
                reading => {
                    return Ok(Some(Box::new(Transaction {
                        reader: self,
                        reading: reading?,
                        _hold: hold,
                    })));
                }
            }
        }
        Err(BackupError::Busy(name.clone()))
    }
}

/// A read transaction, which shows one version of the database.
struct Transaction<'a> {
    reader: &'a Reader,
    reading: Reading<'a>,
    /// Keeps the blocks of this version of the tree, until the backup has listed and pinned them.
    _hold: Option<Hold>,
}

impl Image for Transaction<'_> {
    fn version(&self) -> Version {
        let reading = &self.reading;
        Version {
            incarnation: reading.incarnation().unwrap_or_default(),
            position: reading.position(),
            page_size: reading.page_size(),
            pages: reading.pages(),
        }
    }

    /// Reads a page. A corrupt one is queued for repair, and is never backed up.
    fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), BackupError> {
        if self.reading.page(pgno, page)? {
            return Ok(());
        }
        let Reader { databases, store, .. } = self.reader;
        let name = store.name().clone();
        if !store.scrubber().is_corrupt(pgno).unwrap_or(false) {
            return Err(BackupError::Busy(name));
        }
        databases.shared().corrupt.add((name.clone(), self.version().incarnation, pgno));
        Err(BackupError::CorruptPage { name, pgno })
    }
}
