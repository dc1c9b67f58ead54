//! Lists, opens and removes what was set aside on this node (nothing-discarded).

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::names::{INCOMPLETE, WHY, folders, number};
use crate::error::{StoreError, io_at};
use crate::external::error::SqliteFileError;
use crate::external::sqlite_file::SqliteFile;
use crate::record::Record;
use litefs_py_base::durable;

/// The longest reason that is read, in bytes.
const WHY_BYTES_MAX: u64 = 4096;

/// Numbers from here on in a directory's name are times, in seconds since 1970.
const EARLIEST_TIME: u64 = 1_000_000_000;

/// A database that was set aside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Aside {
    /// Its directory. SQLite can open the file `database` in it.
    pub folder: PathBuf,
    /// `None`: its record is missing or damaged.
    pub record: Option<Record>,
    /// Size of its files, in bytes.
    pub bytes: u64,
}

/// Everything that was set aside together: one database, or all databases of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideGroup {
    /// The name of its directory, by which users refer to it.
    pub id: String,
    /// Seconds since 1970.
    pub since: u64,
    pub why: String,
    /// Size of all files, in bytes.
    pub bytes: u64,
    /// How much of that is blocks of large files.
    pub block_bytes: u64,
    pub databases: Vec<AsideDatabase>,
}

/// A database in an [`AsideGroup`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideDatabase {
    /// `None`: its record is missing or damaged.
    pub record: Option<Record>,
    pub bytes: u64,
    folder: PathBuf,
}

/// Everything in `aside`, sorted by directory name.
pub fn list(aside: &Path) -> Result<Vec<AsideGroup>, StoreError> {
    let found = folders(aside)?;
    found.iter().filter(|folder| !is_incomplete(folder)).map(|folder| group_in(folder)).collect()
}

/// Removes directories that a crash left incomplete.
pub fn remove_incomplete(aside: &Path) -> Result<(), StoreError> {
    for folder in folders(aside)?.iter().filter(|folder| is_incomplete(folder)) {
        fs::remove_dir_all(folder).map_err(io_at("removing", folder))?;
    }
    Ok(())
}

/// Removes a directory. If a crash interrupts that, the next start removes the rest.
pub fn remove(aside: &Path, group: &AsideGroup) -> Result<(), StoreError> {
    let folder = aside.join(&group.id);
    let gone = aside.join(format!("{INCOMPLETE}{}", group.id));
    fs::rename(&folder, &gone).map_err(io_at("removing", &folder))?;
    durable::sync_folder(aside).map_err(io_at("syncing the directory", aside))?;
    fs::remove_dir_all(&gone).map_err(io_at("removing", &gone))
}

impl AsideDatabase {
    /// The size of the database, and a reader for it. If it is not a valid database, the file is read as it is.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn open(&self) -> Result<(u64, Box<dyn Read + Send>), SqliteFileError> {
        let path = self.folder.join("database");
        // In a data directory, the WAL still has the name that the daemon uses.
        let names = ["database-wal", "wal"].map(|name| self.folder.join(name));
        let wal = names.iter().find(|wal| wal.exists()).unwrap_or(&names[0]);
        // A journal never belongs to the database: playing it back would undo committed pages (Rule 8).
        let journal = self.folder.join("none");
        match SqliteFile::open_parts(&path, wal, &journal) {
            Ok(file) => Ok((file.bytes(), Box::new(file.into_reader()))),
            Err(error @ SqliteFileError::Io { .. }) => Err(error),
            Err(_) => {
                let failed = |source| SqliteFileError::io("open", &path)(source);
                let file = File::open(&path).map_err(failed)?;
                let bytes = file.metadata().map_err(failed)?.len();
                Ok((bytes, Box::new(file.take(bytes))))
            }
        }
    }
}

fn group_in(folder: &Path) -> Result<AsideGroup, StoreError> {
    let id = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let dbs = folder.join("dbs");
    let mut databases = Vec::new();
    let why = if dbs.is_dir() {
        for slot in folders(&dbs)? {
            if number(slot.file_name(), "").is_some() {
                databases.push(database_in(&slot)?);
            }
        }
        let identity = fs::read_to_string(folder.join("identity")).unwrap_or_default();
        format!("the data directory was another node's: {}", identity.trim())
    } else {
        databases.push(database_in(folder)?);
        let mut why = String::new();
        let read = File::open(folder.join(WHY))
            .and_then(|file| file.take(WHY_BYTES_MAX).read_to_string(&mut why));
        if read.is_ok() { why } else { "not known".to_owned() }
    };
    let blocks = folder.join("blocks");
    let block_bytes = if blocks.is_dir() { bytes_below(&blocks)? } else { 0 };
    Ok(AsideGroup {
        since: since(&id, folder),
        id,
        why,
        block_bytes,
        bytes: bytes_below(folder)?,
        databases,
    })
}

fn database_in(folder: &Path) -> Result<AsideDatabase, StoreError> {
    let record = Record::read(&folder.join("record")).ok().flatten();
    Ok(AsideDatabase { record, bytes: bytes_below(folder)?, folder: folder.to_owned() })
}

/// When it was set aside: the time in the directory's name, or else that of its last change.
fn since(id: &str, folder: &Path) -> u64 {
    let mut numbers = id.rsplit('-').map_while(|part| part.parse::<u64>().ok());
    if let Some(seconds) = numbers.find(|seconds| *seconds >= EARLIEST_TIME) {
        return seconds;
    }
    let Ok(changed) = fs::metadata(folder).and_then(|found| found.modified()) else { return 0 };
    changed.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn bytes_below(folder: &Path) -> Result<u64, StoreError> {
    let listing = |e| io_at("listing", folder)(e);
    let mut bytes = 0;
    for entry in fs::read_dir(folder).map_err(listing)? {
        let entry = entry.map_err(listing)?;
        let found = entry.metadata().map_err(listing)?;
        bytes += if found.is_dir() { bytes_below(&entry.path())? } else { found.len() };
    }
    Ok(bytes)
}

fn is_incomplete(folder: &Path) -> bool {
    folder.file_name().is_some_and(|name| name.to_string_lossy().starts_with(INCOMPLETE))
}

/// Reads the record and the size of a directory in `aside`.
pub fn aside_in(folder: &Path) -> Result<Aside, StoreError> {
    let listing = |e| io_at("listing", folder)(e);
    let mut bytes = 0;
    for entry in fs::read_dir(folder).map_err(listing)? {
        bytes += entry.and_then(|entry| entry.metadata()).map_err(listing)?.len();
    }
    let record = Record::read(&folder.join("record")).ok().flatten();
    Ok(Aside { folder: folder.to_owned(), record, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_read_from_the_name() {
        let folder = tempfile::tempdir().unwrap();
        let at = |id| since(id, folder.path());
        assert_eq!(at("app.db-1-1764300000"), 1_764_300_000);
        assert_eq!(at("app.db-1-1764300000-2"), 1_764_300_000);
        assert_eq!(at("a-7-1764300000"), 1_764_300_000);
        assert!(at("strange") > EARLIEST_TIME, "its folder's");
    }

    /// nothing-discarded: a file that is not a database is exported byte for byte.
    #[test]
    fn a_file_that_is_not_a_database_is_exported_unchanged() {
        let aside = tempfile::tempdir().unwrap();
        let folder = aside.path().join("app.db-1-1764300000");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("database"), b"rotten").unwrap();
        fs::write(folder.join(WHY), b"its header was damaged").unwrap();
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
