//! Ends a replicated database: turns it into an ordinary file, or deletes it.
//!
//! A database cannot be renamed, and only SQLite can change it. But users expect to rename or overwrite a closed
//! database like any file. So before such a call, [`ToFile::turn_into_files`] makes it an ordinary file: an entry of
//! the *tree*, the internal replicated SQLite database of all ordinary files. That takes two entries of the Raft log:
//!
//! 1. The database's content is copied into the tree's entry of the same path. That entry lies *beneath* the database:
//!    it is hidden for as long as the database exists. So nothing has changed for programs if the node dies here.
//! 2. The database is deleted, unless it has got a commit since the copy. This uncovers the entry.
//!
//! [`ToFile::delete_database`] serves `unlink`, which has to remove both the database and the entry beneath it.
//!
//! # Rules
//!
//! - **A deleted database leaves no empty file.** A database's entry is marked as a *tombstone* before the database is
//!   deleted, and counts as removed from then on. A lookup of that name waits until the node's tree has applied every
//!   change that precedes the deletion in the log. Without it, an interrupted `rm` leaves an empty file, and a node
//!   that lags shows an empty file in place of a database that was removed or renamed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use tokio::sync::oneshot;

use super::attributes::database_mtime_ns;
use super::context::Context;
use super::conversion_lock::await_conversion;
use super::database_entries::entry_beneath;
use super::error::{FileError, Result};
use super::finding::COMPANIONS;
use super::pool::Pool;
use super::queue::ChangeKind;
use super::tables::{Entry, ExpectedKind, TOMBSTONE, Tables, check_size};
use super::tree::Tree;
use super::waiting::calling_thread;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;
use litefs_py_commit::file_api::{DatabaseFiles, Databases};
use litefs_py_commit::{Database, IgnoredUsers, Usage};

/// The kernel reports a last close only after `close` has returned. The daemon waits this long for it.
pub const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a wait for a close, or for the end of a transaction, checks again.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Asks all nodes whether a program uses the path `name` in a way for which `counts` is true, apart from the programs
/// in `except`. Returns the name of a node on which that is still so after [`CLOSE_TIMEOUT`].
pub(super) async fn lasting_user(
    tree: &Tree,
    slow_pool: &Pool,
    name: &DatabaseName,
    counts: fn(Usage) -> bool,
    except: IgnoredUsers,
) -> Result<Option<String>> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let (databases, name) = (Arc::clone(&tree.databases), name.clone());
        let find_user = move || Ok(databases.ordinary_files().user_of(&name, counts, except)?);
        let user = slow_pool.try_run(find_user).await?;
        if user.is_none() || Instant::now() >= deadline {
            return Ok(user);
        }
        tree.sleep(POLL_INTERVAL).await;
    }
}

/// How long a copy waits for transactions that are being applied.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a database is copied if it keeps getting commits.
const ATTEMPTS: u32 = 3;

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
    pub async fn check_unused(&self, name: &DatabaseName, except: IgnoredUsers) -> Result<()> {
        let user = lasting_user(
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
        self.context.tree.databases.visibility().catch_up(name, EXPORT_TIMEOUT).await;
    }

    /// Waits until the conversion that made this database out of an ordinary file has released its lock on that file,
    /// which happens only after the first commit. Fails with EBUSY if that takes too long.
    pub async fn await_conversion(&self, name: &DatabaseName) -> Result<()> {
        match self.context.tree.entry_at(name.as_str().as_bytes())? {
            Some(entry) => await_conversion(&self.context.tree, entry.id, libc::EBUSY).await,
            None => Ok(()),
        }
    }

    /// Removes a database to which nothing was committed, and uncovers the file beneath it. Returns whether it did.
    pub fn discard_empty(&self, name: &DatabaseName, except: IgnoredUsers) -> bool {
        self.context.tree.databases.ordinary_files().discard_empty(name, except)
    }

    /// Makes ordinary files of databases. It checks all of them before it changes any. `companions` are the suffixes,
    /// such as `-wal`, of the files that the caller has seen beside each. Those exist afterwards, as empty ordinary
    /// files.
    pub async fn turn_into_files(
        self: &Arc<Self>,
        names: &[DatabaseName],
        except: IgnoredUsers,
        companions: &'static [&'static str],
    ) -> Result<()> {
        for name in names {
            // This fails if the database belongs to an application that another node runs.
            self.context.tree.check_grant(name.as_str().as_bytes())?;
            self.check_unused(name, except).await?;
            self.await_conversion(name).await?;
        }
        'names: for name in names {
            for _ in 0..ATTEMPTS {
                if self.turn_into_file(name, except, companions).await? {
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

    /// Makes one attempt for one database. Returns false if it has to be repeated, for example because of a new commit.
    async fn turn_into_file(
        self: &Arc<Self>,
        name: &DatabaseName,
        except: IgnoredUsers,
        companions: &'static [&'static str],
    ) -> Result<bool> {
        let Some(database) = self.context.tree.databases.find(name) else { return Ok(true) };
        // A database gets its incarnation (the id of this life of its name) with its first commit. Without one, there
        // is nothing to copy.
        let Some(incarnation) = database.state().incarnation() else {
            return Ok(self.discard_empty(name, except));
        };
        // A program that renames a database while it has it open has seen a `-wal` in the directory, and will rename
        // that next. So that file has to exist.
        let companions =
            if companions.is_empty() && database.is_used() { &["-wal"] } else { companions };
        let this = Arc::clone(self);
        let copied =
            self.context.slow_pool.try_run(move || this.copy_into_entry(&database, companions));
        let position = match copied.await {
            // Repeat the attempt if the database has changed, or the set of Raft voters has changed during the upload.
            Ok(None) | Err(FileError::VotersChanged) => return Ok(false),
            Ok(Some(position)) => position,
            Err(error) => return Err(error),
        };
        // A program may have opened the database during the copy. `delete_at` returns false if it has got a commit.
        self.check_unused(name, except).await?;
        let name = name.clone();
        let tree = Arc::clone(&self.context.tree);
        self.context
            .slow_pool
            .try_run(move || {
                Ok(tree.databases.ordinary_files().delete_at(&name, incarnation, position)?)
            })
            .await
    }

    /// Commits the database's content to its entry in the tree. Returns the position that was copied, or `None` if the
    /// database has changed or gone meanwhile. Blocks the calling thread.
    fn copy_into_entry(
        &self,
        database: &Arc<Database>,
        companions: &'static [&'static str],
    ) -> Result<Option<litefs_py_base::Position>> {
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
            ChangeKind::Content(upload.bytes()),
            move |tables| {
                // The copy is outdated if the database is gone, or has a newer commit. `shows(u64::MAX)` says that no
                // commit is still waiting to become visible on this node.
                if database.state().is_deleted()
                    || !database.state().shows(u64::MAX)
                    || database.store().position() != position
                {
                    return Ok(None);
                }
                let name = &database.name;
                tree.check_grant(name.as_str().as_bytes())?;
                let mut entry = entry_beneath(tree.defaults, tables, name)?;
                reset_companions(tables, name, &entry, companions)?;
                // Keep the modification time. A stamp that equals the time of the last commit makes the database show the
                // entry's time, and marks this version of the entry as the database's copy.
                entry.mtime_ns =
                    database_mtime_ns(&*database, Some(&entry)).unwrap_or(entry.mtime_ns);
                entry.stamp = database.committed_ms().unwrap_or_default();
                tables.contents().set(&mut entry, &upload.store(tables)?, size)?;
                Ok(Some(position))
            },
        ))
    }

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
                tree.check_grant_of(tables, entry.id)?;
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
        let deleted = receiver.await.map_err(|_| FileError::stopping())?;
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

/// Removes any old WAL, journal or `-shm` beside the file `entry`, which SQLite must not find. It then makes empty
/// files with the suffixes `companions`.
fn reset_companions(
    tables: &Tables<'_>,
    name: &DatabaseName,
    entry: &Entry,
    companions: &[&str],
) -> Result<()> {
    for suffix in COMPANIONS {
        if let Some(hidden) = tables.entries().file_at(format!("{name}{suffix}").as_bytes())? {
            tables.entries().remove(&hidden, ExpectedKind::File)?;
        }
        if companions.contains(&suffix) {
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
