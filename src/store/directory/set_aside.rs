//! Moves a database out of its *slot*, its numbered directory in `dbs`, into the node's directory `aside`, and back.
//!
//! A node never deletes a database that is damaged, or that the cluster's version of it is about to overwrite, so that
//! the operator can still export it. Each database gets a subdirectory with its files, its metadata file `record` and
//! the reason in `why`.
//!
//! [`Store`] has all databases of this node. Its `dbs` and `aside` are the paths of those two directories, and `slots`
//! maps the number of each slot to its database.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::aside_list::{self, AsideGroup};
use super::names::{INTACT_MARKER, REASON_FILE, directories, make_aside_directory};
use super::recovery::recover;
use super::store::Store;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::metadata::DatabaseMetadata;
use litefs_py_base::{DatabaseName, Incarnation, durable};

/// A subdirectory of `aside` with one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Aside {
    /// Its directory. SQLite can open the file `database` in it.
    pub directory: PathBuf,
    /// The content of its metadata file, or `None` if that is missing or damaged.
    pub metadata: Option<DatabaseMetadata>,
    /// Size of its files, in bytes.
    pub bytes: u64,
}

impl Store {
    /// Moves all files of a database into a new directory in `aside`. SQLite can open the database there, with the
    /// transactions in its WAL. `why` is shown to users.
    pub fn set_aside(
        &self,
        database: &Database,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        let mut slots = self.slots.lock();
        // Only the wal-index says which frames the database file has already, and SQLite opens the moved files without
        // it. So a WAL whose frames have all been copied is emptied, or SQLite would take them for current ones.
        database.wal().trim()?;
        let aside = self.move_aside(&database.directory(), now, why)?;
        database.moved_to(aside.directory.clone());
        slots.databases.remove(&database.slot());
        Ok(aside)
    }

    /// Like [`Store::set_aside`], for an intact database that a snapshot is to replace. Until the snapshot is complete,
    /// [`Store::take_back`] can undo this.
    pub fn set_aside_for_snapshot(
        &self,
        database: &Database,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        // By this empty file, `take_back` distinguishes an intact database from a damaged one.
        let mark = database.directory().join(INTACT_MARKER);
        fs::File::create(&mark).map_err(io_at("setting aside", &mark))?;
        self.set_aside(database, now, why)
    }

    /// Undoes [`Store::set_aside_for_snapshot`], because the process ended before the snapshot was complete. Of the
    /// databases with this name and `incarnation` (one life of the name), it takes the one with the latest log entry.
    /// Returns `None` if there is none.
    pub fn take_back(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<Database>>, StoreError> {
        let mut slots = self.slots.lock();
        let mut newest_index = 0;
        let mut newest = None;
        for aside in self.asides()? {
            let Some(metadata) = aside.metadata else { continue };
            let is_wanted = metadata.name == *name && metadata.incarnation == Some(incarnation);
            let index = metadata.applied.index;
            if is_wanted && index >= newest_index && aside.directory.join(INTACT_MARKER).exists() {
                newest_index = index;
                newest = Some(aside.directory);
            }
        }
        let Some(aside_directory) = newest else { return Ok(None) };

        // Move it into a new slot, and open it as a start does. That removes the marker, and also the WAL, whose
        // transactions are replayed from the Raft log.
        let id = slots.allocate_slot();
        let directory = self.dbs.join(id.to_string());
        fs::rename(&aside_directory, &directory).map_err(io_at("taking back", &aside_directory))?;
        for changed in [&self.aside, &self.dbs] {
            durable::sync_directory(changed).map_err(io_at("syncing the directory", changed))?;
        }
        let database = recover(id, &directory)?.map(Arc::new);
        if let Some(database) = &database {
            slots.databases.insert(id, Arc::clone(database));
        }
        Ok(database)
    }

    /// All directories in `aside`, sorted by name.
    pub fn asides(&self) -> Result<Vec<Aside>, StoreError> {
        directories(&self.aside)?.iter().map(|directory| aside_in(directory)).collect()
    }

    /// Everything that was set aside, for the operator. A group is one database, or all those of a former data directory.
    pub fn aside_groups(&self) -> Result<Vec<AsideGroup>, StoreError> {
        aside_list::list(&self.aside)
    }

    /// Permanently removes a group that was set aside.
    pub fn drop_aside_group(&self, group: &AsideGroup) -> Result<(), StoreError> {
        aside_list::remove(&self.aside, group)
    }

    /// Renames the directory of a slot to a new name in `aside`, durably.
    pub(super) fn move_aside(
        &self,
        directory: &Path,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        // On a full disk this fails. The files are set aside all the same.
        let _ = fs::write(directory.join(REASON_FILE), why);
        // Give the WAL the name that SQLite expects. A journal is not renamed, because SQLite would then play it back
        // and undo committed pages.
        let wal = directory.join("wal");
        if wal.exists() {
            fs::rename(&wal, directory.join("database-wal"))
                .map_err(io_at("setting aside", &wal))?;
        }
        let target = make_aside_directory(&self.aside, directory, now)?;
        fs::rename(directory, &target).map_err(io_at("setting aside", directory))?;
        for changed in [&target, &self.aside, &self.dbs] {
            durable::sync_directory(changed).map_err(io_at("syncing the directory", changed))?;
        }
        aside_in(&target)
    }
}

/// Reads the metadata and the size of a directory in `aside`.
fn aside_in(directory: &Path) -> Result<Aside, StoreError> {
    let listing = |e| io_at("listing", directory)(e);
    let mut bytes = 0;
    for entry in fs::read_dir(directory).map_err(listing)? {
        bytes += entry.and_then(|entry| entry.metadata()).map_err(listing)?.len();
    }
    let metadata = DatabaseMetadata::read(&directory.join("record")).ok().flatten();
    Ok(Aside { directory: directory.to_owned(), metadata, bytes })
}
