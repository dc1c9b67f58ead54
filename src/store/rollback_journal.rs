//! The rollback journal that a local writer keeps beside the database file.

use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;

use super::error::{StoreError, io_at};
use super::files::bytes::remove_if_there;
use super::location::Location;

/// The journal of one database, which is open for as long as it exists. The daemon never plays it back, because the
/// database file gets only committed pages.
pub struct RollbackJournal {
    location: Arc<Location>,
    file: Mutex<Option<Arc<File>>>,
}

impl RollbackJournal {
    pub(crate) fn new(location: Arc<Location>) -> Self {
        Self { location, file: Mutex::new(None) }
    }

    /// Opens the journal that a writer had under the previous daemon, if there is one.
    pub(crate) fn reopen(&self) {
        let path = self.location.directory().join("journal");
        let journal = File::options().read(true).write(true).open(path);
        *self.file.lock() = journal.ok().map(Arc::new);
    }

    /// The rollback journal, if there is one.
    pub fn file(&self) -> Option<Arc<File>> {
        self.file.lock().clone()
    }

    /// The rollback journal. It is made if it does not exist.
    pub fn create(&self) -> Result<Arc<File>, StoreError> {
        let mut journal = self.file.lock();
        if let Some(file) = &*journal {
            return Ok(Arc::clone(file));
        }
        let path = self.location.directory().join("journal");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let file = file.map_err(io_at("making the journal", &path))?;
        Ok(Arc::clone(journal.insert(Arc::new(file))))
    }

    /// Removes the rollback journal, if there is one.
    pub fn remove(&self) -> Result<(), StoreError> {
        let mut journal = self.file.lock();
        let path = self.location.directory().join("journal");
        remove_if_there(&path).map_err(io_at("removing the journal", &path))?;
        *journal = None;
        Ok(())
    }

    /// Closes the rollback journal of a database that was deleted.
    pub(crate) fn close(&self) {
        *self.file.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use litefs_py_base::DatabaseName;

    #[test]
    fn a_journal_lasts_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let location = Location::new(DatabaseName::new("app.db").unwrap(), directory.path());
        let journal = RollbackJournal::new(Arc::new(location));
        assert!(journal.file().is_none());
        journal.create().unwrap().write_all_at(b"pages", 0).unwrap();
        journal.close();
        journal.reopen();
        assert_eq!(journal.create().unwrap().metadata().unwrap().len(), 5);
        journal.remove().unwrap();
        journal.reopen();
        assert!(journal.file().is_none());
    }
}
