//! Reads and writes the databases in the data directory of a node that is not running.
//!
//! Offline commands use this, such as `litefs-py convert` and `init --restore`. Each database has a numbered directory
//! in `dbs`, its *slot*, with the file `database` and the metadata file `record`. The metadata has the database's name
//! and its *position*: the number and the checksum of its last durable transaction. A node that was killed can also
//! leave a *pinned file* there, with pages that the database file lacks.
//!
//! [`StoppedDatabase`] reads a slot without changing it. [`make_slot`] and [`move_into_slot`] create one.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::names::{directories, number_after};
use crate::error::StoreError;
use crate::external::error::SqliteFileError;
use crate::external::sqlite_file::SqliteFile;
use crate::metadata::DatabaseMetadata;
use litefs_py_base::{Checksum, durable};

/// A database in the data directory of a stopped node.
pub struct StoppedDatabase {
    pub metadata: DatabaseMetadata,
    directory: PathBuf,
}

impl StoppedDatabase {
    /// Lists the databases in `dbs` that have had a commit, sorted by name.
    ///
    /// # Errors
    /// The directory `dbs` or a metadata file in it cannot be read.
    pub fn list(dbs: &Path) -> Result<Vec<Self>, StoreError> {
        let mut found = Vec::new();
        for directory in directories(dbs)? {
            if number_after(directory.file_name(), "").is_none() {
                continue; // incomplete or deleted
            }
            let Some(metadata) = DatabaseMetadata::read(&directory.join("record"))? else {
                continue;
            };
            if metadata.incarnation.is_some() {
                found.push(Self { metadata, directory });
            }
        }
        found.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        Ok(found)
    }

    /// The database file, which lacks what is only in the WAL.
    pub fn path(&self) -> PathBuf {
        self.directory.join("database")
    }

    /// Opens the database with the transactions in its WAL. The metadata does not describe that state, so the caller has
    /// to identify it by its checksum. A journal is ignored, by passing the name of a file that does not exist.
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

    /// Opens the database and compares it with its metadata. Ignores the WAL and the journal, whose old content could
    /// hide newer pages.
    ///
    /// # Errors
    /// The database differs from its metadata, because the node was killed; or it cannot be read.
    pub fn open(&self) -> Result<SqliteFile, SqliteFileError> {
        let damaged = |why: String| SqliteFileError::Damaged { path: self.directory.clone(), why };
        if self.metadata.pinned.is_some() || has_pinned_file(&self.directory) {
            let why = "some of its pages are in a separate file: start the node, and stop it with SIGTERM";
            return Err(damaged(why.to_owned()));
        }
        // No file has this name.
        let none = self.directory.join("none");
        let file = SqliteFile::open_parts(&self.path(), &none, &none)?;
        let expected = self.metadata.position.checksum;
        let found = file.checksum()?;
        if file.pages() != self.metadata.pages || found != expected {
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

/// Fills the directory of a slot with a copy of the database and its metadata. Returns the checksum of the copy.
///
/// # Errors
/// The file system reports an error, or `check` is set and `PRAGMA quick_check` found the copy damaged.
pub fn make_slot(
    database: &SqliteFile,
    directory: &Path,
    metadata: &DatabaseMetadata,
    check: bool,
) -> Result<Checksum, SqliteFileError> {
    fs::create_dir_all(directory).map_err(SqliteFileError::io("make", directory))?;
    let sum = database.copy_to(&directory.join("database"), metadata.position.checksum, check)?;
    write_metadata(directory, metadata)
        .map_err(SqliteFileError::io("write the record in", directory))?;
    Ok(sum)
}

/// Makes the directory of a slot, and moves into it a file that is at the metadata's position.
///
/// # Errors
/// The file system reports an error.
pub fn move_into_slot(
    file: &Path,
    directory: &Path,
    metadata: &DatabaseMetadata,
) -> io::Result<()> {
    durable::make_directory(directory)?;
    durable::move_file(file, &directory.join("database"))?;
    write_metadata(directory, metadata)
}

fn write_metadata(directory: &Path, metadata: &DatabaseMetadata) -> io::Result<()> {
    durable::write(&directory.join("record"), &metadata.encode().map_err(io::Error::other)?)
}
