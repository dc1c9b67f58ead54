//! Gives each SQLite database a place in the directory hierarchy.
//!
//! Directories and ordinary files are rows (*entries*) of an internal database, the *tree*. The pages of a program's
//! database, such as `shop/app.db`, are replicated separately. But its mode, owner, times and inode number come from an
//! entry with the same path, its *main entry*. That is a regular file which programs do not see, because the database
//! hides it. A deleted database may leave it behind as a *tombstone*. The lookups here return tombstones too.
//!
//! A database that was imported or restored, and not created on the mount, may lack that entry and its directories.
//! This module finds them, and makes those that are missing. Each `queue.submit_and_fetch` commits one change of the
//! tree. It also lets a lookup wait until a new database has its content, so that the name does not show as empty.

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use super::context::Context;
use super::error::Result;
use super::queue::ChangeKind;
use super::tables::{Entry, ExpectedKind, FileId, Permissions, Tables};
use litefs_py_base::DatabaseName;
use litefs_py_commit::Database;

/// How long a lookup waits until a new database has its content.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the tree's regular file whose path is that of the database plus `suffix`. The tree has one with a suffix such
/// as `"-wal"` if SQLite's files were copied to the mount as ordinary files.
pub fn file_of_database(
    tables: &Tables<'_>,
    name: &DatabaseName,
    suffix: &str,
) -> Result<Option<Entry>> {
    tables.entries().file_at(format!("{name}{suffix}").as_bytes())
}

/// Returns the main entry of a database, if it has one.
pub fn find_main_entry(tables: &Tables<'_>, database: &DatabaseName) -> Result<Option<Entry>> {
    file_of_database(tables, database, "")
}

/// Returns the main entry of a database. If the database was imported, or is older than the tree, this makes the entry
/// and its directories, with the permissions `defaults`.
pub fn find_or_create_main_entry(
    defaults: Permissions,
    tables: &Tables<'_>,
    database: &DatabaseName,
) -> Result<Entry> {
    if let Some(entry) = find_main_entry(tables, database)? {
        return Ok(entry);
    }
    let (directory, name) = database.split();
    let directory =
        tables.entries().make_directories(directory.as_bytes(), defaults.for_directory())?;
    tables.entries().insert(directory, name.as_bytes(), defaults, b"")
}

/// Whether the Raft log has a transaction of the database that this node does not show yet.
pub fn has_unapplied_commits(database: &Database) -> bool {
    let up_to_any_log_index = u64::MAX;
    !database.state().is_visible(up_to_any_log_index)
}

/// Maintains the entries and directories of the databases, including those that no program has created on the mount.
pub struct DatabaseEntries {
    context: Arc<Context>,
}

impl DatabaseEntries {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Waits until a database that another node has just created has its content on this node.
    ///
    /// The name exists as soon as the Raft log has the first transaction, but the database looks empty until that is
    /// applied. That can take a while, because it waits for the earlier changes of the tree: a row must not be visible
    /// before an ordinary file that it may refer to.
    pub async fn await_first_commit(&self, name: &DatabaseName) {
        let databases = &self.context.tree.databases;
        let has_queued_first_commit = databases.find(name).is_some_and(|database| {
            // A database gets its incarnation (the id of this life of its name) when its first transaction is applied.
            database.state().incarnation().is_none() && has_unapplied_commits(&database)
        });
        if has_queued_first_commit {
            // Wait until readers see the first transaction, or the timeout has passed.
            let first_txid = 1;
            databases
                .visibility()
                .try_until_shows_txid(name, first_txid, FIRST_COMMIT_TIMEOUT)
                .await;
        }
    }

    /// Returns the id of the database's entry, by which all nodes `flock` it. It makes the entry if there is none.
    pub async fn id_of(&self, database: &DatabaseName) -> Result<FileId> {
        if let Some(entry) = self.context.tree.read(|tables| find_main_entry(tables, database))? {
            return Ok(entry.id);
        }
        let database = database.clone();
        let defaults = self.context.tree.defaults;
        let make = move |tables: &Tables<'_>| {
            Ok(find_or_create_main_entry(defaults, tables, &database)?.id)
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, make).await
    }

    /// Sets the permissions of a database's entry before the import, so that the content is never exposed with other
    /// ones. Returns the entry's id if this call has created it, and otherwise `None`.
    pub async fn prepare_import(
        &self,
        database: &DatabaseName,
        permissions: Permissions,
    ) -> Result<Option<FileId>> {
        let database = database.clone();
        let tree = Arc::clone(&self.context.tree);
        let prepare = move |tables: &Tables<'_>| {
            // The name is taken, so the import will be refused. The existing database must keep its permissions.
            if tree.databases.find(&database).is_some() {
                return Ok(None);
            }
            // This fails in the directory of an application that another node runs, which only that node may write.
            tree.check_path_writable(database.as_str().as_bytes())?;
            if let Some(deleted) = find_main_entry(tables, &database)?.filter(Entry::is_tombstone) {
                tables.entries().remove(&deleted, ExpectedKind::File)?;
            }
            let is_new = find_main_entry(tables, &database)?.is_none();
            let mut entry = Entry {
                permissions,
                ..find_or_create_main_entry(tree.defaults, tables, &database)?
            };
            tables.entries().update(&mut entry)?;
            Ok(is_new.then_some(entry.id))
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, prepare).await
    }

    /// Removes the entry that [`Self::prepare_import`] created, after a failed import, unless it has content by now.
    pub async fn abandon_import(&self, database: &DatabaseName, id: FileId) -> Result<()> {
        let database = database.clone();
        let tree = Arc::clone(&self.context.tree);
        let remove = move |tables: &Tables<'_>| match find_main_entry(tables, &database)? {
            Some(entry)
                if entry.id == id
                    && entry.size == 0
                    && tree.databases.find(&database).is_none() =>
            {
                tables.entries().remove(&entry, ExpectedKind::File)
            }
            _ => Ok(()),
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, remove).await
    }

    /// Makes the missing directories on the path of a database. Blocks the calling thread.
    pub fn make_directory_of(&self, database: &DatabaseName) -> Result<()> {
        let directory = database.split().0.as_bytes();
        if directory.is_empty()
            || self.context.tree.entry_at(directory)?.is_some_and(|entry| entry.is_directory())
        {
            return Ok(());
        }
        let database = database.clone();
        let tree = Arc::clone(&self.context.tree);
        block_on(self.context.queue.submit_and_fetch(ChangeKind::Small, move |tables| {
            // The database may have been deleted meanwhile, and then needs no directory.
            match tree.databases.find(&database) {
                Some(_) => tables
                    .entries()
                    .make_directories(database.split().0.as_bytes(), tree.defaults.for_directory())
                    .map(drop),
                None => Ok(()),
            }
        }))
    }

    /// Whether something prevents an import under this name.
    pub fn is_import_blocked(&self, database: &DatabaseName) -> Result<bool> {
        let path = database.as_str();
        // No directory on the path may be a database or a file.
        for (end, _) in path.match_indices('/') {
            let directory = &path.as_bytes()[..end];
            if self.context.tree.database_at(directory)?.is_some()
                || self.context.tree.entry_at(directory)?.is_some_and(|entry| !entry.is_directory())
            {
                return Ok(true);
            }
        }
        // The name of the tree itself is reserved.
        if database.is_tree() {
            return Ok(true);
        }
        // The database may hide only an empty regular file, or a tombstone.
        let Some(entry) = self.context.tree.entry_at(path.as_bytes())? else { return Ok(false) };
        let has_content = entry.size > 0 && !entry.is_tombstone();
        Ok(has_content || !entry.is_file())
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
        let name = DatabaseName::from_path("a/b/db").unwrap();
        let [made, found] =
            [(); 2].map(|()| find_or_create_main_entry(FILE, &tables, &name).unwrap());
        assert_eq!((made.id, made.permissions), (found.id, FILE));
        assert_eq!(tables.entries().at(b"a/b").unwrap().unwrap().permissions, DIRECTORY);
    }
}
