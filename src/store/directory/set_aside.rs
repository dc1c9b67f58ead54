//! Sets a database aside before another history takes its place (nothing-discarded).

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::aside_list::{self, Aside, AsideGroup, aside_in};
use super::names::{GAVE_WAY, WHY, directories, make_aside_directory};
use super::recovery::recover;
use super::store::Store;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, Incarnation};

impl Store {
    /// Moves all files of a database into a new directory in `aside` (nothing-discarded). SQLite can open the database
    /// there, with the transactions in its WAL. `why` is shown to users.
    pub fn set_aside(
        &self,
        database: &Database,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        let mut slots = self.slots.lock();
        database.wal().trim()?;
        let aside = self.move_aside(&database.directory(), now, why)?;
        database.moved_to(aside.directory.clone());
        slots.databases.remove(&database.slot());
        Ok(aside)
    }

    /// Like [`Store::set_aside`], for a sound database that makes way for a snapshot. Until the
    /// snapshot is complete, the database can be taken back.
    pub fn give_way(
        &self,
        database: &Database,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        let mark = database.directory().join(GAVE_WAY);
        fs::File::create(&mark).map_err(io_at("setting aside", &mark))?;
        self.set_aside(database, now, why)
    }

    /// Takes back a database that made way for a snapshot, because the process ended before the
    /// snapshot was complete. `None`: no such database was set aside.
    pub fn take_back(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<Database>>, StoreError> {
        let mut slots = self.slots.lock();
        let mut last = 0;
        let mut found = None;
        for aside in self.asides()? {
            let Some(record) = aside.record else { continue };
            let is_it = record.name == *name && record.incarnation == Some(incarnation);
            let index = record.applied.index;
            if is_it && index >= last && aside.directory.join(GAVE_WAY).exists() {
                last = index;
                found = Some(aside.directory);
            }
        }
        let Some(aside) = found else { return Ok(None) };
        let id = slots.next_id();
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

    pub(super) fn move_aside(
        &self,
        directory: &Path,
        now: SystemTime,
        why: &str,
    ) -> Result<Aside, StoreError> {
        // On a full disk this fails. The files are set aside all the same.
        let _ = fs::write(directory.join(WHY), why);
        // Keep the WAL under the name that SQLite expects. A journal never belongs to the database: playing it back
        // would undo committed pages (Rule 8).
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
