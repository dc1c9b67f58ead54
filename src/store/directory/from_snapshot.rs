//! Creates a database from a snapshot that came as a file of pages. The file itself becomes the
//! database file.

use std::path::Path;
use std::sync::Arc;

use super::store::Store;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::page_file::PageFile;
use crate::record::Record;
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, EntryId, Incarnation};

impl Store {
    /// Creates the database. After a crash it exists completely, or not at all (Rule 9). Its
    /// checksum is compared with its position.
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
        let record = Record {
            name: name.clone(),
            incarnation: Some(incarnation),
            applied: entry,
            position: pages.position,
            page_size: pages.page_size,
            pages: pages.pages,
            pinned: None,
        };
        let database = self.open_new(|unfinished| {
            let file = unfinished.join("database");
            durable::take(&pages.path, &file)
                .map_err(io_at("putting a snapshot in place", &file))?;
            record.write(&unfinished.join("record"))?;
            Ok(record)
        })?;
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
    pub fn give_back(&self, database: &Database, to: &Path) -> Result<(), StoreError> {
        let file = database.directory().join("database");
        durable::take(&file, to).map_err(io_at("taking a snapshot back", &file))?;
        self.delete(database)
    }
}
