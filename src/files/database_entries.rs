//! The entry beneath a database, which has its mode, owner, times and inode number, and the directories that lead to it.

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use super::error::Result;
use super::queue::{CommitQueue, Kind};
use super::tables::{Entry, FileId, Permissions, Tables};
use super::tree::Tree;
use crate::tables::Expected;
use litefs_py_base::DatabaseName;

/// How long a lookup waits until a new database has its content.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The file whose path is that of the database with this suffix.
pub fn part(tables: &Tables<'_>, name: &DatabaseName, suffix: &str) -> Result<Option<Entry>> {
    tables.entries().file_at(format!("{name}{suffix}").as_bytes())
}

/// The entry that a database hides. One that was imported, or is older than the tree, gets it now.
pub fn entry_beneath(
    defaults: Permissions,
    tables: &Tables<'_>,
    database: &DatabaseName,
) -> Result<Entry> {
    if let Some(entry) = part(tables, database, "")? {
        return Ok(entry);
    }
    let (directory, name) = database.split();
    let directory =
        tables.entries().make_directories(directory.as_bytes(), defaults.for_directory())?;
    tables.entries().insert(directory, name.as_bytes(), defaults, b"")
}

/// Fits the databases into the tree, including those that no program has created on the mount.
pub struct DatabaseEntries {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
}

impl DatabaseEntries {
    pub(crate) fn new(tree: &Arc<Tree>, queue: &Arc<CommitQueue>) -> Self {
        Self { tree: Arc::clone(tree), queue: Arc::clone(queue) }
    }

    /// A database has its name as soon as the log has its first transaction. It looks empty until that is applied, which
    /// waits for the tree, so that no row is shown before its file (Rule 73).
    pub async fn await_first_commit(&self, name: &DatabaseName) {
        let databases = &self.tree.databases;
        if databases
            .find(name)
            .is_some_and(|new| new.state().incarnation().is_none() && !new.state().shows(u64::MAX))
        {
            databases.visibility().until_at(name, 1, FIRST_COMMIT_TIMEOUT).await;
        }
    }

    /// The id by which all nodes `flock` a database.
    pub async fn id_of(&self, database: &DatabaseName) -> Result<FileId> {
        if let Some(entry) = self.tree.read(|tables| part(tables, database, ""))? {
            return Ok(entry.id);
        }
        let database = database.clone();
        let defaults = self.tree.defaults;
        let make = move |tables: &Tables<'_>| Ok(entry_beneath(defaults, tables, &database)?.id);
        self.queue.change(Kind::Small, make).await
    }

    /// Gives the entry beneath a database its permissions before the import, so that the content never has others. Returns
    /// the entry if it is new.
    pub async fn prepare_import(
        &self,
        database: &DatabaseName,
        permissions: Permissions,
    ) -> Result<Option<FileId>> {
        let database = database.clone();
        let tree = Arc::clone(&self.tree);
        let prepare = move |tables: &Tables<'_>| {
            if tree.databases.find(&database).is_some() {
                return Ok(None);
            }
            tree.check_grant(database.as_str().as_bytes())?;
            if let Some(deleted) = part(tables, &database, "")?.filter(Entry::is_tombstone) {
                tables.entries().remove(&deleted, Expected::File)?;
            }
            let is_new = part(tables, &database, "")?.is_none();
            let mut entry =
                Entry { permissions, ..entry_beneath(tree.defaults, tables, &database)? };
            tables.entries().update(&mut entry)?;
            Ok(is_new.then_some(entry.id))
        };
        self.queue.change(Kind::Small, prepare).await
    }

    /// Removes the entry of [`Self::prepare_import`] after a failure, unless somebody has filled it.
    pub async fn abandon_import(&self, database: &DatabaseName, id: FileId) -> Result<()> {
        let database = database.clone();
        let tree = Arc::clone(&self.tree);
        let remove = move |tables: &Tables<'_>| match part(tables, &database, "")? {
            Some(entry)
                if entry.id == id
                    && entry.size == 0
                    && tree.databases.find(&database).is_none() =>
            {
                tables.entries().remove(&entry, Expected::File)
            }
            _ => Ok(()),
        };
        self.queue.change(Kind::Small, remove).await
    }

    /// Makes the directories of a database that no program has created. Blocks.
    pub fn make_directory_of(&self, database: &DatabaseName) -> Result<()> {
        let directory = database.split().0.as_bytes();
        if directory.is_empty()
            || self.tree.entry_at(directory)?.is_some_and(|entry| entry.is_directory())
        {
            return Ok(());
        }
        let database = database.clone();
        let tree = Arc::clone(&self.tree);
        block_on(self.queue.change(Kind::Small, move |tables| {
            match tree.databases.find(&database) {
                Some(_) => tables
                    .entries()
                    .make_directories(database.split().0.as_bytes(), tree.defaults.for_directory())
                    .map(drop),
                None => Ok(()),
            }
        }))
    }

    /// Whether an import under this name would hide a file, or lie below one.
    pub fn is_in_the_way(&self, database: &DatabaseName) -> Result<bool> {
        let path = database.as_str();
        for (end, _) in path.match_indices('/') {
            let directory = &path.as_bytes()[..end];
            if self.tree.database_at(directory)?.is_some()
                || self.tree.entry_at(directory)?.is_some_and(|entry| !entry.is_directory())
            {
                return Ok(true);
            }
        }
        Ok(database.is_tree()
            || self
                .tree
                .entry_at(path.as_bytes())?
                .is_some_and(|entry| (entry.size > 0 && !entry.is_tombstone()) || !entry.is_file()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};

    #[test]
    fn an_imported_database_gets_its_entry_and_its_directories_once() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let name = DatabaseName::of_path("a/b/db").unwrap();
        let [made, found] = [(); 2].map(|()| entry_beneath(FILE, &tables, &name).unwrap());
        assert_eq!((made.id, made.permissions), (found.id, FILE));
        assert_eq!(tables.entries().at(b"a/b").unwrap().unwrap().permissions, DIRECTORY);
    }
}
