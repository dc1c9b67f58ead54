//! Answers `unlink` of a database, which has to remove both the database and its entry in the *tree*, the internal
//! replicated SQLite database of all ordinary files.
//!
//! # Rules
//!
//! - **A deleted database leaves no empty file.** A database's entry is marked as a *tombstone* before the database is
//!   deleted, and counts as removed from then on. A lookup of that name waits until the node's tree has applied every
//!   change that precedes the deletion in the log. Otherwise an interrupted `rm` would leave an empty file, and a node
//!   that lags would show an empty file in place of a database that was removed or renamed.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::ToFile;
use crate::error::{FileError, Result};
use crate::queue::ChangeKind;
use crate::tables::{ExpectedKind, TOMBSTONE, Tables};
use crate::waiting::calling_thread;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::Databases;

impl ToFile {
    /// Deletes a database with its entry. The entry is first marked as a tombstone, which counts as removed from the
    /// moment at which the database ends. So the name stands for the whole database or for nothing, wherever this is
    /// interrupted.
    pub async fn delete_database(&self, name: &DatabaseName) -> Result<()> {
        let entry_of = |name: &DatabaseName, tables: &Tables<'_>| {
            tables.entries().file_at(name.as_str().as_bytes())
        };
        let name_to_mark = name.clone();
        let name_to_remove = name.clone();

        // 1. Mark the entry as a tombstone.
        let tree = Arc::clone(&self.context.tree);
        let mark = move |tables: &Tables<'_>| match entry_of(&name_to_mark, tables)? {
            Some(mut entry) if !entry.is_tombstone() => {
                tree.check_entry_writable(tables, entry.id)?;
                entry.stamp = TOMBSTONE;
                tables.entries().update(&mut entry)
            }
            _ => Ok(()),
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, mark).await?;

        // 2. Delete the database.
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |deleted| _ = sender.send(deleted));
        self.context.tree.databases.unlink(name, calling_thread(), reply);
        let deleted = receiver.await.map_err(|_| FileError::unavailable())?;
        deleted.map_err(|error| FileError::Errno(error.0))?;

        // 3. Remove the tombstone.
        let tree = Arc::clone(&self.context.tree);
        let remove = move |tables: &Tables<'_>| match entry_of(&name_to_remove, tables)? {
            Some(entry) if tree.is_deleted(tables, &entry)? => {
                tables.entries().remove(&entry, ExpectedKind::File)
            }
            _ => Ok(()),
        };
        // If this fails, the mark stays until the name or its directory is changed again.
        let _ = self.context.queue.submit_and_fetch(ChangeKind::Small, remove).await;
        Ok(())
    }
}
