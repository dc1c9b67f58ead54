//! The name and the directory of one database, and the errors that report them.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::checksums::ChangeError;
use super::error::StoreError;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::ltx::LtxError;
use litefs_py_logic::sqlite::IndexError;

/// The name and the directory of a database, with constructors for the errors that mention them. The directory changes
/// when the database is deleted or set aside.
pub struct Location {
    name: DatabaseName,
    directory: Mutex<PathBuf>,
}

impl Location {
    pub fn new(name: DatabaseName, directory: &Path) -> Self {
        Self { name, directory: Mutex::new(directory.to_owned()) }
    }

    pub fn name(&self) -> &DatabaseName {
        &self.name
    }

    /// The directory of its files.
    pub fn directory(&self) -> PathBuf {
        self.directory.lock().clone()
    }

    /// Call this after the directory was renamed.
    pub fn moved_to(&self, directory: PathBuf) {
        *self.directory.lock() = directory;
    }

    /// The path of the *pinned file* for this log index, which holds durable pages that the database file lacks.
    pub fn pinned_ltx_path(&self, index: u64) -> PathBuf {
        self.directory().join(format!("pinned-{index}.ltx"))
    }

    /// Like [`Self::pinned_ltx_path`], for a snapshot that came as a file of pages.
    pub fn pinned_pages_path(&self, index: u64) -> PathBuf {
        self.directory().join(format!("pinned-{index}.pages"))
    }

    pub fn diverged(&self, what: &'static str, expected: Position, found: Position) -> StoreError {
        StoreError::Diverged { name: self.name.clone(), what, expected, found }
    }

    pub fn io_error(&self, what: &'static str, file: &str, source: io::Error) -> StoreError {
        StoreError::Io { what, path: self.directory().join(file), source }
    }

    pub fn index_error(&self, source: IndexError) -> StoreError {
        StoreError::Index { name: self.name.clone(), source }
    }

    pub fn ltx_error(&self, source: LtxError) -> StoreError {
        StoreError::Ltx { name: self.name.clone(), source }
    }

    pub fn change_error(&self, e: ChangeError) -> StoreError {
        self.invalid(format!("a transaction has an invalid page: {e}"))
    }

    pub fn busy(&self, what: &'static str) -> StoreError {
        StoreError::Busy { name: self.name.clone(), what }
    }

    pub fn invalid(&self, reason: impl Into<String>) -> StoreError {
        StoreError::Invalid { name: self.name.clone(), reason: reason.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_present_directory() {
        let location = Location::new(DatabaseName::new("app.db").unwrap(), Path::new("/dbs/1"));
        location.moved_to("/aside/app".into());
        let error = location.io_error("reading", "wal", io::ErrorKind::NotFound.into());
        assert!(
            matches!(error, StoreError::Io { path, .. } if path == Path::new("/aside/app/wal"))
        );
        assert_eq!(location.pinned_ltx_path(7), Path::new("/aside/app/pinned-7.ltx"));
        assert_eq!(location.busy("it is locked").to_string(), "app.db: it is locked; try again");
    }
}
