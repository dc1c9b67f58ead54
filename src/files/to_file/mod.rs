//! Turns a replicated database into an ordinary file.
//!
//! A database cannot be renamed, and only SQLite can change it. But users expect to rename or overwrite a closed
//! database like any file. So before such a call, [`ToFile::turn_into_files`] makes it an ordinary file: an entry of
//! the *tree*, the internal replicated SQLite database of all ordinary files. That takes two commits:
//!
//! 1. The database's content is copied into the tree's entry of the same path. That entry lies *beneath* the database:
//!    it is hidden for as long as the database exists. So nothing has changed for programs if the node dies here.
//! 2. The database is deleted, unless it has got a commit since the copy. This uncovers the entry.
//!
//! No program but the caller may have the database open meanwhile ([`users`]). [`delete`] serves `unlink`, which
//! removes the entry too. The reverse, which makes a database of an ordinary file, is called an *import* here.

mod delete;
mod users;

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use super::attributes::{database_mtime_ns, pin_mtime};
use super::context::Context;
use super::conversion_lock::await_conversion;
use super::database_entries::{find_or_create_main_entry, has_unapplied_commits};
use super::error::{FileError, Result};
use super::finding::COMPANIONS;
use super::queue::ChangeKind;
use super::tables::{Entry, ExpectedKind, Tables, check_size};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_commit::{Database, IgnoredPrograms};
pub use users::{CLOSE_TIMEOUT, POLL_INTERVAL, find_node_with_user};

/// How long a copy waits for transactions that are being applied.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a database is copied if it keeps getting commits.
const ATTEMPTS: u32 = 3;

/// The result of one attempt to turn a database into a file.
enum Attempt {
    Done,
    /// Something has changed meanwhile, such as the database by a new commit.
    Retry,
}

impl Attempt {
    fn done_if(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Retry }
    }
}

/// Whether the database still exists, is at `position`, and has no commit that waits to be applied on this node.
fn is_still_at(database: &Database, position: Position) -> bool {
    !database.state().is_deleted()
        && !has_unapplied_commits(database)
        && database.store().position() == position
}

/// Turns databases into ordinary files, and deletes them. In all methods, `except` names the programs of this node that
/// may keep the database open meanwhile.
pub struct ToFile {
    context: Arc<Context>,
}

impl ToFile {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Fails with EBUSY if a program on any node has the database open, because a copy could lack its next COMMIT.
    pub async fn check_unused(&self, name: &DatabaseName, except: IgnoredPrograms) -> Result<()> {
        let user = find_node_with_user(
            &self.context.tree,
            &self.context.slow_pool,
            name,
            |usage| usage.is_open,
            except,
        );
        let Some(node) = user.await? else { return Ok(()) };
        let why = format!(
            "a program on {node} has the database {name} open; stop it, or use SQLite's .backup and .restore"
        );
        Err(FileError::refused(libc::EBUSY, why))
    }

    /// Waits until this node has applied the other nodes' commits to the database, for at most [`EXPORT_TIMEOUT`].
    pub async fn catch_up_with(&self, name: &DatabaseName) {
        self.context.tree.databases.visibility().try_barrier_of(name, EXPORT_TIMEOUT).await;
    }

    /// Waits until the import that made this database out of an ordinary file has released its lock on that file,
    /// which happens only after the first commit. Fails with EBUSY if that takes too long.
    pub async fn await_end_of_import(&self, name: &DatabaseName) -> Result<()> {
        match self.context.tree.entry_at(name.as_str().as_bytes())? {
            Some(entry) => await_conversion(&self.context.tree, entry.id, libc::EBUSY).await,
            None => Ok(()),
        }
    }

    /// Removes a database to which nothing was committed, and uncovers the file beneath it. Returns whether it did.
    pub fn discard_empty(&self, name: &DatabaseName, except: IgnoredPrograms) -> bool {
        self.context.tree.databases.file_conversion().discard_empty(name, except)
    }

    /// Makes ordinary files of databases. It checks all of them before it changes any. `suffixes_to_keep`, such as
    /// `-wal`, name the files that the caller has seen beside each. Those exist afterwards, as empty ordinary files.
    pub async fn turn_into_files(
        self: &Arc<Self>,
        names: &[DatabaseName],
        except: IgnoredPrograms,
        suffixes_to_keep: &'static [&'static str],
    ) -> Result<()> {
        for name in names {
            // This fails if the database belongs to an application that another node runs.
            self.context.tree.check_path_writable(name.as_str().as_bytes())?;
            self.check_unused(name, except).await?;
            self.await_end_of_import(name).await?;
        }
        'names: for name in names {
            for _ in 0..ATTEMPTS {
                if let Attempt::Done = self.try_once(name, except, suffixes_to_keep).await? {
                    continue 'names;
                }
                self.context.tree.sleep(POLL_INTERVAL).await;
            }
            return Err(FileError::refused(
                libc::EBUSY,
                format!("the database {name} keeps changing; stop the programs that use it"),
            ));
        }
        Ok(())
    }

    async fn try_once(
        self: &Arc<Self>,
        name: &DatabaseName,
        except: IgnoredPrograms,
        suffixes_to_keep: &'static [&'static str],
    ) -> Result<Attempt> {
        let Some(database) = self.context.tree.databases.find(name) else {
            return Ok(Attempt::Done);
        };
        // A database gets its incarnation (the id of this life of its name) with its first commit. Without one, there
        // is nothing to copy.
        let Some(incarnation) = database.state().incarnation() else {
            return Ok(Attempt::done_if(self.discard_empty(name, except)));
        };
        // If the database is still in use, the user is the calling program, which `except` allows. It is renaming a
        // database that it has open, and may rename the `-wal` next. So that file has to exist.
        let suffixes_to_keep = if suffixes_to_keep.is_empty() && database.is_used_by_sqlite() {
            &["-wal"]
        } else {
            suffixes_to_keep
        };
        let this = Arc::clone(self);
        let copied = self
            .context
            .slow_pool
            .try_run(move || this.copy_into_entry(&database, suffixes_to_keep));
        let position = match copied.await {
            // Repeat the attempt if the database has changed, or the set of Raft voters has changed during the upload.
            Ok(None) | Err(FileError::VotersChanged) => return Ok(Attempt::Retry),
            Ok(Some(position)) => position,
            Err(error) => return Err(error),
        };
        // A program may have opened the database during the copy.
        self.check_unused(name, except).await?;
        let name = name.clone();
        let tree = Arc::clone(&self.context.tree);
        // Delete the database, unless it has got a commit since the copy.
        self.context
            .slow_pool
            .try_run(move || {
                Ok(tree.databases.file_conversion().delete_if_unchanged(
                    &name,
                    incarnation,
                    position,
                )?)
            })
            .await
            .map(Attempt::done_if)
    }

    /// Commits the database's content to its entry in the tree. Returns the position that was copied, or `None` if the
    /// database has changed or gone meanwhile. Blocks the calling thread.
    fn copy_into_entry(
        &self,
        database: &Arc<Database>,
        suffixes_to_keep: &'static [&'static str],
    ) -> Result<Option<Position>> {
        let export = match self.context.tree.databases.export(
            &database.name,
            &self.context.tree.scratch(),
            EXPORT_TIMEOUT,
        ) {
            Err(TransferError::Missing(_)) => return Ok(None),
            export => export?,
        };
        let position = export.position.unwrap_or_default();
        let size = export.bytes;
        check_size(size)?;
        // Send the content to the other nodes first. The transaction below then stores it in the entry.
        let upload = self.context.sender.send_stream(export.file, size)?;
        let database = Arc::clone(database);
        let tree = Arc::clone(&self.context.tree);
        block_on(self.context.queue.submit_and_fetch(
            ChangeKind::Content(upload.unstored_bytes()),
            move |tables| {
                if !is_still_at(&database, position) {
                    return Ok(None);
                }
                let name = &database.name;
                tree.check_path_writable(name.as_str().as_bytes())?;
                let mut entry = find_or_create_main_entry(tree.defaults, tables, name)?;
                reset_companions(tables, name, &entry, suffixes_to_keep)?;
                // The file keeps the database's modification time.
                entry.mtime_ns =
                    database_mtime_ns(&*database, Some(&entry)).unwrap_or(entry.mtime_ns);
                // This ties that time to the database's last commit. It also tells an earlier import, which empties
                // the entry when it is done, that this content is newer and must stay.
                pin_mtime(&mut entry, database.committed_ms().unwrap_or_default());
                tables.contents().set_new_version(&mut entry, &upload.store(tables)?, size)?;
                Ok(Some(position))
            },
        ))
    }
}

/// Removes the old *companions* of the file `entry` (any WAL, journal or `-shm` beside it), which SQLite must not find.
/// It then makes empty ones with the `suffixes_to_keep`.
fn reset_companions(
    tables: &Tables<'_>,
    name: &DatabaseName,
    entry: &Entry,
    suffixes_to_keep: &[&str],
) -> Result<()> {
    for suffix in COMPANIONS {
        if let Some(hidden) = tables.entries().file_at(format!("{name}{suffix}").as_bytes())? {
            tables.entries().remove(&hidden, ExpectedKind::File)?;
        }
        if suffixes_to_keep.contains(&suffix) {
            tables.entries().insert(
                entry.parent,
                &[&entry.name, suffix.as_bytes()].concat(),
                entry.permissions,
                b"",
            )?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn only_the_companions_that_the_caller_has_seen_are_left_and_they_are_empty() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let main = tables.entries().insert(ROOT, b"db", FILE, b"").unwrap();
        for name in ["db-wal", "db-journal"] {
            let mut old = tables.entries().insert(ROOT, name.as_bytes(), FILE, b"").unwrap();
            tables.contents().append(&mut old, b"old", (1, 3)).unwrap();
        }
        reset_companions(&tables, &DatabaseName::from_path("db").unwrap(), &main, &["-wal"])
            .unwrap();
        let size_of = |name: &str| tables.entries().at(name.as_bytes()).unwrap().map(|it| it.size);
        assert_eq!(["db-wal", "db-journal", "db-shm"].map(size_of), [Some(0), None, None]);
    }
}
