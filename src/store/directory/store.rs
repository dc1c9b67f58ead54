//! [`Store`], which opens the data directory at startup, and creates and deletes the databases in it.
//!
//! Each database lives in a numbered directory `dbs/<number>`, its *slot*. Its name is only in the slot's
//! metadata file `record`, which also says up to which entry of the Raft log the database is durable. A slot that is
//! being filled from a snapshot or deleted has a prefix before its number, so that a start can clean up after a crash.
//! A damaged database is *set aside*: moved to the directory `aside`, from which the operator can export it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::aside_list;
use super::names::{DELETED, NEW, directories, number_after};
use super::recovery::{Slot, Start, open_all};
use super::set_aside::Aside;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::page_file::PageFile;
use crate::metadata::{DatabaseMetadata, METADATA_FILE};
use litefs_py_base::{DatabaseName, EntryId, Incarnation, durable};

/// The number in the name of a new database's first wal-index file. Each later one gets a new number, because
/// applications may still map the previous one.
const FIRST_GENERATION: u64 = 1;

/// The number of digits in the largest possible slot number.
const SLOT_DIGITS: usize = 20;

/// All databases of this node.
pub struct Store {
    /// The directory `dbs`.
    pub(super) dbs: PathBuf,
    /// The directory `aside`.
    pub(super) aside: PathBuf,
    pub(super) slots: Mutex<Slots>,
}

/// The databases by the numbers of their slots, and the source of new numbers.
pub struct Slots {
    /// The number of the next new slot.
    next: u64,
    last: LastSlot,
    pub databases: BTreeMap<u64, Arc<Database>>,
}

impl Slots {
    /// Returns a number for a new slot, and saves it. No number is used twice while the FUSE mount lives, or the kernel
    /// would show the cached pages of a deleted database as those of a new one.
    pub fn allocate_slot(&mut self) -> u64 {
        let id = self.next;
        self.next += 1;
        self.last.write(id);
        id
    }
}

/// The file `last-slot` in the data directory, which holds the highest slot number so far. It is needed because the
/// mount can outlive both the daemon and the database that had this number.
struct LastSlot(File);

impl LastSlot {
    fn open(dir: &Path) -> Result<Self, StoreError> {
        let path = dir.join("last-slot");
        let options =
            File::options().read(true).write(true).create(true).truncate(false).open(&path);
        options.map(Self).map_err(io_at("opening", &path))
    }

    /// Returns 0 if no slot number was assigned yet.
    fn read(&self) -> u64 {
        let mut text = [0; SLOT_DIGITS];
        if self.0.read_exact_at(&mut text, 0).is_err() {
            return 0;
        }
        let Ok(text) = std::str::from_utf8(&text) else { return 0 };
        text.parse().unwrap_or(0)
    }

    /// Stores the number with a single write of constant length, so that a killed process leaves either all of it or
    /// none.
    fn write(&self, slot: u64) {
        let text = format!("{slot:0SLOT_DIGITS$}");
        if let Err(error) = self.0.write_all_at(text.as_bytes(), 0) {
            tracing::warn!(%error, slot, "could not save the highest slot number");
        }
    }
}

/// The databases that a start found.
pub struct RecoveredDatabases {
    /// The usable databases. The caller replays the Raft log for each from after `metadata().applied`, and then calls
    /// [`History::finish_recovery`](crate::History::finish_recovery).
    pub databases: Vec<Arc<Database>>,
    /// Databases that could not be used and are now set aside, with the reason.
    pub set_aside: Vec<(Aside, StoreError)>,
}

impl Store {
    /// Opens the data directory `dir`, or creates it, and reads all databases ([`super::recovery`]).
    ///
    /// # Errors
    /// The directory itself cannot be used, or the disk is full. A damaged database is not an error, and is set aside.
    pub fn open(dir: &Path, now: SystemTime) -> Result<(Store, RecoveredDatabases), StoreError> {
        Self::start(dir, now, Start::Afresh)
    }

    /// Like [`Store::open`]. With [`Start::MountKept`], databases that applications have open stay as they are.
    ///
    /// # Errors
    /// As for [`Store::open`], or an open database cannot be resumed. In that case the mount has to end, and the node
    /// can start afresh.
    pub fn start(
        dir: &Path,
        now: SystemTime,
        start: Start,
    ) -> Result<(Store, RecoveredDatabases), StoreError> {
        let store = Self::open_directory(dir)?;
        let recovered = store.open_slots(store.list_slots()?, now, start)?;
        Ok((store, recovered))
    }

    /// Creates or syncs the directories, and cleans up what a crash has left in `aside`. No database is open yet.
    fn open_directory(dir: &Path) -> Result<Self, StoreError> {
        let dbs = dir.join("dbs");
        let aside = dir.join("aside");
        for directory in [&dbs, &aside] {
            fs::create_dir_all(directory).map_err(io_at("creating the directory", directory))?;
        }
        // This turns off btrfs's copy-on-write for new files, so that space that was reserved for them is usable.
        durable::disable_copy_on_write(&dbs);
        // The previous process may have ended before it synced its last changes.
        for directory in [dir, &dbs, &aside] {
            durable::sync_directory(directory)
                .map_err(io_at("syncing the directory", directory))?;
        }

        aside_list::remove_incomplete(&aside)?;
        for directory in directories(&aside)? {
            // A crash can leave an empty directory that was made for a database. This fails if it is not empty.
            let _ = fs::remove_dir(directory);
        }
        let last = LastSlot::open(dir)?;
        let slots = Slots { next: last.read().saturating_add(1), last, databases: BTreeMap::new() };
        Ok(Store { dbs, aside, slots: Mutex::new(slots) })
    }

    /// Lists the slots in `dbs`, and removes those that a crash has left unfinished.
    fn list_slots(&self) -> Result<Vec<Slot>, StoreError> {
        let mut on_disk = Vec::new();
        for directory in directories(&self.dbs)? {
            // A crash interrupted a deletion, or the creation of a database.
            if [DELETED, NEW]
                .iter()
                .any(|prefix| number_after(directory.file_name(), prefix).is_some())
            {
                remove_directory(&directory)?;
            }
            if let Some(id) = number_after(directory.file_name(), "") {
                on_disk.push(Slot { id, directory });
            }
        }
        Ok(on_disk)
    }

    /// Opens the database of each slot, and sets the damaged ones aside.
    fn open_slots(
        &self,
        on_disk: Vec<Slot>,
        now: SystemTime,
        start: Start,
    ) -> Result<RecoveredDatabases, StoreError> {
        let mut set_aside = Vec::new();
        let mut slots = self.slots.lock();
        let recovered = open_all(&on_disk, start);
        for (Slot { id, directory }, recovered) in on_disk.into_iter().zip(recovered) {
            slots.next = slots.next.max(id.saturating_add(1));
            match recovered {
                Ok(Some(database)) => {
                    slots.databases.insert(id, Arc::new(database));
                }
                // Nothing was ever committed to this database.
                Ok(None) => self.remove_slot(id, &directory)?,
                // Applications may have the database open, so it cannot be set aside. Nothing in it was changed.
                Err(why) if start == Start::MountKept => return Err(why),
                Err(why) if why.is_damage() => {
                    set_aside.push((self.move_aside(&directory, now, &why.to_string())?, why));
                }
                Err(why) => return Err(why),
            }
        }
        let databases = slots.databases.values().cloned().collect();
        drop(slots);
        Ok(RecoveredDatabases { databases, set_aside })
    }

    /// Creates an empty database. Only this node knows it until the first commit.
    pub fn create_empty(&self, name: &DatabaseName) -> Result<Arc<Database>, StoreError> {
        let mut slots = self.slots.lock();
        let id = slots.allocate_slot();
        let directory = self.dbs.join(id.to_string());
        fs::create_dir(&directory).map_err(io_at("creating the directory", &directory))?;
        let metadata = DatabaseMetadata::empty(name.clone());
        metadata.write(&directory.join(METADATA_FILE))?;
        durable::sync_directory(&self.dbs).map_err(io_at("syncing the directory", &self.dbs))?;
        let database = Arc::new(Database::open(id, &directory, FIRST_GENERATION, metadata)?);
        slots.databases.insert(id, database.clone());
        Ok(database)
    }

    /// Creates a database from the files that `fill` puts into its directory. After a crash it exists completely, or
    /// not at all.
    fn create_atomically(
        &self,
        fill: impl FnOnce(&Path) -> Result<DatabaseMetadata, StoreError>,
    ) -> Result<Arc<Database>, StoreError> {
        let id = self.slots.lock().allocate_slot();
        let unfinished = self.dbs.join(format!("{NEW}{id}"));
        fs::create_dir(&unfinished).map_err(io_at("creating the directory", &unfinished))?;
        let metadata = fill(&unfinished)?;
        let directory = self.dbs.join(id.to_string());
        fs::rename(&unfinished, &directory).map_err(io_at("creating the directory", &directory))?;
        durable::sync_directory(&self.dbs).map_err(io_at("syncing the directory", &self.dbs))?;
        let database = Arc::new(Database::open(id, &directory, FIRST_GENERATION, metadata)?);
        self.slots.lock().databases.insert(id, Arc::clone(&database));
        Ok(database)
    }

    /// All databases, in the order of their slots.
    pub fn databases(&self) -> Vec<Arc<Database>> {
        self.slots.lock().databases.values().cloned().collect()
    }

    /// Deletes a database. Its files stay usable for those who have them open.
    pub fn delete(&self, database: &Database) -> Result<(), StoreError> {
        let mut slots = self.slots.lock();
        let gone = self.mark_deleted(database.slot(), &database.directory())?;
        database.moved_to(gone.clone());
        slots.databases.remove(&database.slot());
        drop(slots);
        remove_directory(&gone)
    }

    fn remove_slot(&self, id: u64, directory: &Path) -> Result<(), StoreError> {
        remove_directory(&self.mark_deleted(id, directory)?)
    }

    /// Renames a slot's directory before its files are removed. If a crash interrupts that, the next start removes the
    /// rest, and does not mistake it for a damaged database.
    fn mark_deleted(&self, id: u64, directory: &Path) -> Result<PathBuf, StoreError> {
        let gone = self.dbs.join(format!("{DELETED}{id}"));
        fs::rename(directory, &gone).map_err(io_at("deleting", directory))?;
        durable::sync_directory(&self.dbs).map_err(io_at("syncing the directory", &self.dbs))?;
        Ok(gone)
    }
}

fn remove_directory(directory: &Path) -> Result<(), StoreError> {
    fs::remove_dir_all(directory).map_err(io_at("removing", directory))
}

impl Store {
    /// Creates a database from a snapshot that another node has sent. The file `pages` itself becomes the database
    /// file, and its checksum is verified. After a crash the database exists completely or not at all, because this
    /// node's log could not complete it.
    ///
    /// # Errors
    /// The file system reports an error. `Diverged` means that the checksum is wrong, and the file was removed.
    pub fn create_from(
        &self,
        name: &DatabaseName,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Arc<Database>, StoreError> {
        let metadata = DatabaseMetadata {
            name: name.clone(),
            incarnation: Some(incarnation),
            applied: entry,
            position: pages.position,
            page_size: pages.page_size,
            pages: pages.pages,
            pinned: None,
        };
        let database = self.create_atomically(|unfinished| {
            let file = unfinished.join("database");
            durable::move_file(&pages.path, &file)
                .map_err(io_at("putting a snapshot in place", &file))?;
            metadata.write(&unfinished.join(METADATA_FILE))?;
            Ok(metadata)
        })?;
        // This compares the checksum of the file with the one that the sender has named.
        match database.history().finish_recovery() {
            Ok(_) => Ok(database),
            Err(error) => {
                self.delete(&database)?;
                Err(error)
            }
        }
    }

    /// Undoes [`Self::create_from`], because somebody has created a database of the same name in
    /// the meantime. The file goes back to `to`.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn undo_create_from(&self, database: &Database, to: &Path) -> Result<(), StoreError> {
        let file = database.directory().join("database");
        durable::move_file(&file, to).map_err(io_at("taking a snapshot back", &file))?;
        self.delete(database)
    }
}
