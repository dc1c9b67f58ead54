//! Moves or copies a database into the node's directory `aside`, before the cluster's version of it overwrites it.
//!
//! A node never deletes such data, so that the operator can still export it. Each database gets a subdirectory with its
//! files, its metadata file `record` and the reason in `why`. There are three ways:
//!
//! - [`Store::set_aside`] moves a damaged or diverged database out of its *slot*, its numbered directory in `dbs`.
//! - [`copy_aside`] copies a database whose WAL has commits that the cluster will never have.
//! - [`ForeignDatabase`] copies a database of a node that uses LiteFS in place of the built-in replication engine.
//!
//! The node also reads what it has set aside. [`Store::take_back`] restores a database whose replacement never arrived,
//! and [`PagesAside`] supplies pages that a snapshot then need not send over the network.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::aside_list::{self, Aside, AsideGroup, aside_in};
use super::names::{INCOMPLETE, INTACT_MARKER, REASON_FILE, directories, make_aside_directory};
use super::recovery::recover;
use super::store::Store;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::metadata::DatabaseMetadata;
use litefs_py_base::{DatabaseName, Incarnation, Position, durable};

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
        // Empty the WAL if the database file has all of its frames. The copy in `aside` has no wal-index to say so.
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
        let Some(aside) = newest else { return Ok(None) };

        // Move it into a new slot, and open it as a start does. That also removes the marker and the WAL.
        let id = slots.allocate_slot();
        let directory = self.dbs.join(id.to_string());
        fs::rename(&aside, &directory).map_err(io_at("taking back", &aside))?;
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

    /// Everything that was set aside, with the reason. It can be exported or removed.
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

/// Reads the pages of a database file in `aside`. Transactions in its WAL are ignored.
pub struct PagesAside {
    file: File,
    page_size: u32,
    pages: u32,
}

impl PagesAside {
    /// The page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Reads a page. Returns false if it does not exist or the disk cannot read it. The caller must
    /// compare its checksum.
    ///
    /// # Errors
    /// This function does not fail at present.
    pub fn read(&self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        if pgno == 0 || pgno > self.pages {
            return Ok(false);
        }
        page.resize(self.page_size as usize, 0);
        let offset = u64::from(pgno - 1) * u64::from(self.page_size);
        Ok(self.file.read_exact_at(page, offset).is_ok())
    }
}

impl Store {
    /// Opens the most recently written database of this name in `aside`. Returns `None` if there is none with readable
    /// metadata.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn pages_aside(&self, name: &DatabaseName) -> Result<Option<PagesAside>, StoreError> {
        let mut newest = None;
        for aside in self.asides()? {
            let Some(metadata) = aside.metadata else { continue };
            if metadata.name != *name || metadata.page_size == 0 {
                continue;
            }
            let path = aside.directory.join("database");
            let file = File::open(&path).map_err(io_at("opening", &path))?;
            let written = file.metadata().and_then(|meta| meta.modified());
            let written = written.map_err(io_at("reading the time of", &path))?;
            if newest.as_ref().is_none_or(|(newest_time, _)| *newest_time <= written) {
                let page_size = metadata.page_size;
                let pages = metadata.pages;
                newest = Some((written, PagesAside { file, page_size, pages }));
            }
        }
        Ok(newest.map(|(_, pages)| pages))
    }
}

/// [`copy_aside`] leaves this much of the disk free for the Raft log.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The reason that [`copy_aside`] stores for the operator.
const REASON: &str =
    "with --write-behind=all, its last commits had returned but may not have reached a quorum";

/// Copies the database in the directory `slot` with its WAL to `aside`, and returns the directory of the copy. Nobody
/// may write to these files meanwhile.
pub fn copy_aside(slot: &Path, now: SystemTime) -> Result<PathBuf, StoreError> {
    // A slot is `<data>/dbs/<number>`, and the copy goes to `<data>/aside`.
    let aside = slot.ancestors().nth(2).unwrap_or(slot).join("aside");
    let number = slot.file_name().unwrap_or_default().to_string_lossy();
    // Listings skip this name, so nobody sees the copy before it is complete and renamed.
    let incomplete = aside.join(format!("{INCOMPLETE}tail-{number}"));
    let copy_and_rename = || -> Result<PathBuf, StoreError> {
        copy_slot(slot, &incomplete).map_err(io_at("copying the database to", &incomplete))?;
        let target = make_aside_directory(&aside, slot, now)?;
        fs::rename(&incomplete, &target).map_err(io_at("setting aside", &target))?;
        durable::sync_directory(&aside).map_err(io_at("setting aside", &target))?;
        Ok(target)
    };
    copy_and_rename().inspect_err(|_| _ = fs::remove_dir_all(&incomplete))
}

/// Copies and syncs the files of a slot into the new directory `to`, if the disk has room.
fn copy_slot(slot: &Path, to: &Path) -> io::Result<()> {
    let disk = rustix::fs::statvfs(slot)?;
    let bytes = fs::metadata(slot.join("database"))?.len() + fs::metadata(slot.join("wal"))?.len();
    if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < bytes + FREE_BYTES_MIN {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    fs::create_dir(to)?;
    for (name, copy) in [("database", "database"), ("wal", "database-wal"), ("record", "record")] {
        let mut file = File::create(to.join(copy))?;
        io::copy(&mut File::open(slot.join(name))?, &mut file)?;
        file.sync_all()?;
    }
    durable::write(&to.join(REASON_FILE), REASON.as_bytes())
}

/// A database that another replication engine (LiteFS) is about to overwrite.
pub struct ForeignDatabase<'a> {
    pub name: &'a DatabaseName,
    /// The number and the checksum of its last transaction.
    pub position: Position,
    /// The reason, shown to users.
    pub why: &'a str,
    /// The time, in seconds since 1970.
    pub seconds: u64,
}

impl ForeignDatabase<'_> {
    /// Makes a directory in `aside`, lets `copy_files` fill it, and returns it. Returns `None` if a copy at this
    /// position exists already.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn set_aside(
        &self,
        aside: &Path,
        copy_files: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Option<PathBuf>> {
        let Self { name, position, why, seconds } = *self;
        // Directories are named `<name>-<incarnation>-<seconds>`. Such a database has no incarnation, so that is 0.
        let prefix = format!("{name}-0-");
        for entry in fs::read_dir(aside)?.flatten() {
            let is_known = entry.file_name().to_string_lossy().starts_with(&prefix)
                && DatabaseMetadata::read(&entry.path().join("record")).is_ok_and(|metadata| {
                    metadata.is_some_and(|metadata| metadata.position == position)
                });
            if is_known {
                return Ok(None);
            }
        }
        // If the name is taken, add `-1`, `-2` and so on.
        let target = (0..u32::MAX)
            .map(|number| {
                let more = if number == 0 { String::new() } else { format!("-{number}") };
                aside.join(format!("{prefix}{seconds}{more}"))
            })
            .find(|target| !target.exists())
            .ok_or_else(|| io::Error::other("there is no unused name left"))?;
        // Listings skip this name until the directory is complete.
        let incomplete = aside.join(format!("{INCOMPLETE}{name}-{seconds}"));
        if incomplete.exists() {
            fs::remove_dir_all(&incomplete)?;
        }
        fs::create_dir(&incomplete)?;
        // Remove a failed copy, because the caller's next attempt has another name.
        copy_files(&incomplete).inspect_err(|_| _ = fs::remove_dir_all(&incomplete))?;
        let metadata = DatabaseMetadata { position, ..DatabaseMetadata::empty(name.clone()) };
        let metadata = metadata.encode().map_err(io::Error::other)?;
        durable::write(&incomplete.join("record"), &metadata)?;
        durable::write(&incomplete.join(REASON_FILE), why.as_bytes())?;
        fs::rename(&incomplete, &target)?;
        durable::sync_directory(aside)?;
        Ok(Some(target))
    }
}
