//! Lists, exports and removes the data in the node's directory `aside`, on behalf of the operator.
//!
//! A node never deletes data that is damaged, or that the cluster's history is about to overwrite. It *sets it aside*,
//! which means that it moves it into a new subdirectory of `aside`. Each subdirectory is an [`AsideGroup`], and has one
//! of two forms:
//!
//! - One database: the files `database` and `database-wal`, the metadata file `record`, and the reason in `why`.
//! - A whole former data directory, with the file `identity` and one numbered directory per database in `dbs`.
//!
//! Its name is like `app.db-1-1764300000-2`: the database, its incarnation, the time in seconds since 1970, and a
//! counter if that name was taken.
//!
//! A subdirectory whose name begins with [`INCOMPLETE`] is still being filled or removed, and is not listed.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::names::{INCOMPLETE, REASON_FILE, directories, number_after};
use crate::error::{StoreError, io_at};
use crate::external::error::SqliteFileError;
use crate::external::sqlite_file::SqliteFile;
use crate::metadata::DatabaseMetadata;
use litefs_py_base::durable;

/// The longest reason that is read, in bytes.
const WHY_BYTES_MAX: u64 = 4096;

/// The time in a subdirectory's name is recognised as the number that is at least this large.
const EARLIEST_TIME: u64 = 1_000_000_000;

/// Everything that was set aside together: one database, or all databases of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideGroup {
    /// The name of its directory, by which users refer to it.
    pub id: String,
    /// When it was set aside, in seconds since 1970.
    pub since: u64,
    /// The reason, for the operator.
    pub why: String,
    /// Size of all files, in bytes.
    pub bytes: u64,
    /// How many of these bytes are in the directory `blocks`, which holds the content of large ordinary files.
    pub block_bytes: u64,
    pub databases: Vec<AsideDatabase>,
}

/// A database in an [`AsideGroup`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideDatabase {
    /// The content of its metadata file, or `None` if that is missing or damaged.
    pub metadata: Option<DatabaseMetadata>,
    /// Size of its files, in bytes.
    pub bytes: u64,
    directory: PathBuf,
}

/// Lists the complete groups in the directory `aside_root`, sorted by name.
pub fn list(aside_root: &Path) -> Result<Vec<AsideGroup>, StoreError> {
    directories(aside_root)?
        .iter()
        .filter(|directory| !is_incomplete(directory))
        .map(|directory| group_in(directory))
        .collect()
}

/// Removes directories that a crash left incomplete.
pub fn remove_incomplete(aside_root: &Path) -> Result<(), StoreError> {
    for directory in directories(aside_root)?.iter().filter(|directory| is_incomplete(directory)) {
        fs::remove_dir_all(directory).map_err(io_at("removing", directory))?;
    }
    Ok(())
}

/// Removes the directory of a group. If a crash interrupts that, the next start removes the rest.
pub fn remove(aside_root: &Path, group: &AsideGroup) -> Result<(), StoreError> {
    let directory = aside_root.join(&group.id);
    let gone = aside_root.join(format!("{INCOMPLETE}{}", group.id));
    fs::rename(&directory, &gone).map_err(io_at("removing", &directory))?;
    durable::sync_directory(aside_root).map_err(io_at("syncing the directory", aside_root))?;
    fs::remove_dir_all(&gone).map_err(io_at("removing", &gone))
}

impl AsideDatabase {
    /// Returns the size of the database, and a reader for it with the transactions of its WAL. A file that is not a
    /// valid database is read as it is.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn open(&self) -> Result<(u64, Box<dyn Read + Send>), SqliteFileError> {
        let path = self.directory.join("database");
        // In a data directory, the WAL still has the name that the daemon uses.
        let names = ["database-wal", "wal"].map(|name| self.directory.join(name));
        let wal = names.iter().find(|wal| wal.exists()).unwrap_or(&names[0]);
        // This path does not exist. A journal is always ignored, because playing it back would undo committed pages.
        let journal = self.directory.join("none");
        match SqliteFile::open_parts(&path, wal, &journal) {
            Ok(file) => Ok((file.bytes(), Box::new(file.into_reader()))),
            Err(error @ SqliteFileError::Io { .. }) => Err(error),
            // The files are damaged, so export the bytes of the database file unchanged.
            Err(_) => {
                let failed = |source| SqliteFileError::io("open", &path)(source);
                let file = File::open(&path).map_err(failed)?;
                let bytes = file.metadata().map_err(failed)?.len();
                Ok((bytes, Box::new(file.take(bytes))))
            }
        }
    }
}

/// Describes one subdirectory of `aside`, in either of its forms.
fn group_in(directory: &Path) -> Result<AsideGroup, StoreError> {
    let id = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let dbs = directory.join("dbs");
    let mut databases = Vec::new();
    let why = if dbs.is_dir() {
        // A former data directory. Its directories that are not plain numbers were being created or deleted.
        for slot in directories(&dbs)? {
            if number_after(slot.file_name(), "").is_some() {
                databases.push(database_in(&slot)?);
            }
        }
        let identity = fs::read_to_string(directory.join("identity")).unwrap_or_default();
        format!("the data directory was another node's: {}", identity.trim())
    } else {
        databases.push(database_in(directory)?);
        let mut why = String::new();
        let read = File::open(directory.join(REASON_FILE))
            .and_then(|file| file.take(WHY_BYTES_MAX).read_to_string(&mut why));
        if read.is_ok() { why } else { "not known".to_owned() }
    };
    let blocks = directory.join("blocks");
    let block_bytes = if blocks.is_dir() { bytes_below(&blocks)? } else { 0 };
    Ok(AsideGroup {
        since: set_aside_at(&id, directory),
        id,
        why,
        block_bytes,
        bytes: bytes_below(directory)?,
        databases,
    })
}

fn database_in(directory: &Path) -> Result<AsideDatabase, StoreError> {
    let metadata = DatabaseMetadata::read(&directory.join("record")).ok().flatten();
    Ok(AsideDatabase { metadata, bytes: bytes_below(directory)?, directory: directory.to_owned() })
}

/// Returns when a group was set aside: the time in the directory's name, or else that of its last change.
fn set_aside_at(id: &str, directory: &Path) -> u64 {
    let mut numbers = id.rsplit('-').map_while(|part| part.parse::<u64>().ok());
    if let Some(seconds) = numbers.find(|seconds| *seconds >= EARLIEST_TIME) {
        return seconds;
    }
    let Ok(changed) = fs::metadata(directory).and_then(|found| found.modified()) else { return 0 };
    changed.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn bytes_below(directory: &Path) -> Result<u64, StoreError> {
    let listing = |e| io_at("listing", directory)(e);
    let mut bytes = 0;
    for entry in fs::read_dir(directory).map_err(listing)? {
        let entry = entry.map_err(listing)?;
        let found = entry.metadata().map_err(listing)?;
        bytes += if found.is_dir() { bytes_below(&entry.path())? } else { found.len() };
    }
    Ok(bytes)
}

fn is_incomplete(directory: &Path) -> bool {
    directory.file_name().is_some_and(|name| name.to_string_lossy().starts_with(INCOMPLETE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_read_from_the_name() {
        let directory = tempfile::tempdir().unwrap();
        let at = |id| set_aside_at(id, directory.path());
        assert_eq!(at("app.db-1-1764300000"), 1_764_300_000);
        assert_eq!(at("app.db-1-1764300000-2"), 1_764_300_000);
        assert_eq!(at("a-7-1764300000"), 1_764_300_000);
        assert!(at("strange") > EARLIEST_TIME, "its directory's");
    }

    /// A file that is not a database is exported byte for byte (nothing-discarded).
    #[test]
    fn a_file_that_is_not_a_database_is_exported_unchanged() {
        let aside = tempfile::tempdir().unwrap();
        let directory = aside.path().join("app.db-1-1764300000");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("database"), b"rotten").unwrap();
        fs::write(directory.join(REASON_FILE), b"its header was damaged").unwrap();
        let kept = list(aside.path()).unwrap();
        assert_eq!((kept.len(), kept[0].why.as_str()), (1, "its header was damaged"));
        let (bytes, mut file) = kept[0].databases[0].open().unwrap();
        let mut read = Vec::new();
        file.read_to_end(&mut read).unwrap();
        assert_eq!((bytes, read.as_slice()), (6, b"rotten".as_slice()));

        remove(aside.path(), &kept[0]).unwrap();
        assert_eq!(fs::read_dir(aside.path()).unwrap().count(), 0);
        fs::create_dir(aside.path().join(".dropped-x")).unwrap();
        assert!(list(aside.path()).unwrap().is_empty(), "half removed");
        remove_incomplete(aside.path()).unwrap();
        assert_eq!(fs::read_dir(aside.path()).unwrap().count(), 0);
    }
}
