//! The databases in the data directory of a node that does not run. Nothing is changed there.

use std::fs;
use std::path::{Path, PathBuf};

use super::names::{directories, number};
use crate::error::StoreError;
use crate::external::error::SqliteFileError;
use crate::external::sqlite_file::SqliteFile;
use crate::record::Record;

/// A database in this directory.
pub struct StoppedDatabase {
    pub record: Record,
    directory: PathBuf,
}

impl StoppedDatabase {
    /// All databases that had a commit, sorted by name.
    ///
    /// # Errors
    /// The directory `dbs` or a record in it cannot be read.
    pub fn list(dbs: &Path) -> Result<Vec<Self>, StoreError> {
        let mut found = Vec::new();
        for directory in directories(dbs)? {
            if number(directory.file_name(), "").is_none() {
                continue; // incomplete or deleted
            }
            let Some(record) = Record::read(&directory.join("record"))? else { continue };
            if record.incarnation.is_some() {
                found.push(Self { record, directory });
            }
        }
        found.sort_by(|a, b| a.record.name.cmp(&b.record.name));
        Ok(found)
    }

    /// The database file, which lacks what is only in the WAL.
    pub fn path(&self) -> PathBuf {
        self.directory.join("database")
    }

    /// Opens the database with the transactions in its WAL. Only its checksum can tell which state that is.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn open_with_wal(&self) -> Result<SqliteFile, SqliteFileError> {
        SqliteFile::open_parts(
            &self.path(),
            &self.directory.join("wal"),
            &self.directory.join("none"),
        )
    }

    /// Opens the database and compares it with its record. Ignores the WAL and the journal, which could hide newer
    /// pages (Rule 9).
    ///
    /// # Errors
    /// The database differs from its record, because the node was killed; or it cannot be read.
    pub fn open(&self) -> Result<SqliteFile, SqliteFileError> {
        let damaged = |why: String| SqliteFileError::Damaged { path: self.directory.clone(), why };
        if self.record.pinned.is_some() || has_pinned_file(&self.directory) {
            let why = "some of its pages are in a separate file: start the node, and stop it with SIGTERM";
            return Err(damaged(why.to_owned()));
        }
        let none = self.directory.join("none");
        let file = SqliteFile::open_parts(&self.path(), &none, &none)?;
        let expected = self.record.position.checksum;
        let found = file.checksum()?;
        if file.pages() != self.record.pages || found != expected {
            return Err(damaged(format!(
                "its checksum is {:016x}, but by its record it should be {:016x}: start the node, and stop it \
                 with SIGTERM",
                found.0, expected.0
            )));
        }
        Ok(file)
    }
}

fn has_pinned_file(directory: &Path) -> bool {
    let Ok(listing) = fs::read_dir(directory) else { return false };
    listing.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("pinned-"))
}
