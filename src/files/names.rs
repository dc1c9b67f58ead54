//! Looks up, lists, makes, removes and renames the names in the mount's directories.
//!
//! Names are entries of the *tree*, the replicated SQLite database of all directories and ordinary files. Each change
//! here is a closure over the tree's [`Tables`], which the [`Recorder`](crate::records::Recorder) runs on the newest
//! tree and commits. The closure may run more than once, and repeats the kernel's checks, because each kernel knows
//! only its own node's view.
//!
//! The SQLite databases of programs are stored outside the tree. A database hides the entry of its path, and those of
//! its *companions* (`-wal`, `-shm`, `-journal`). It has one name for life, so a rename first turns it into an ordinary
//! file ([`ToFile`]). A rename also first *publishes* (commits) the file's *drafts*, the writes that only this node
//! has.
//!
//! # Rules
//!
//! - **Names change in the newest tree.** A name is changed in the newest tree, and a quorum has the change before the
//!   call returns. The only exceptions lie in the directory of an application that this node runs: the name of a new
//!   file ([`crate::creating`]), and write-behind ([`crate::records`]). Without it, two nodes create the same lock
//!   file, or move two directories into each other.

use std::sync::Arc;

use super::context::Context;
use super::error::FileError::{self, Errno};
use super::error::Result;
use super::finding::{
    Found, POSITION, find_at, find_to_change, last_name_of, main_path_of, remove_entry,
};
use super::lookups::Revision;
use super::lost_locks::LockCheck;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::records::ChangeScope;
use super::tables::{Action, Entry, Expected, FileId, Name, Permissions, Tables, join};
use super::to_file::ToFile;
use super::tree::Tree;
use litefs_py_base::DatabaseName;
use litefs_py_commit::Except;

/// Identifies a FUSE request. After a restart of the daemon, the kernel resends the requests that were not answered,
/// and the previous daemon may have carried them out already.
#[derive(Clone, Copy)]
pub struct RequestId {
    pub number: u64,
    pub is_resent: bool,
}

/// A file, directory, symbolic link, socket or pipe that is to be made.
pub struct NewEntry {
    pub permissions: Permissions,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    pub request: RequestId,
}

/// What a rename does if the new name exists (the flags of renameat2(2)).
#[derive(Clone, Copy)]
// RENAME Renaming -> RenameMode
pub enum Renaming {
    Replace,
    NoReplace,
    /// The request is needed because a resent exchange must not swap the names back.
    Exchange(RequestId),
}

/// Answers the calls on the names in directories.
pub struct Names {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    to_file: Arc<ToFile>,
}

impl Names {
    pub(crate) fn new(
        context: &Arc<Context>,
        publisher: &Arc<Publisher>,
        to_file: &Arc<ToFile>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            publisher: Arc::clone(publisher),
            to_file: Arc::clone(to_file),
        }
    }

    /// Returns what a name stands for in this node's present tree.
    pub fn find(&self, parent: FileId, name: &[u8]) -> Result<Found> {
        self.find_by_path(&join(&self.context.tree.path(parent)?, name), parent, name)
    }

    /// Like [`Self::find`], for an answer that a program will see. It also returns the tree's revision from before the
    /// lookup, for the kernel's cache.
    ///
    /// It first waits until the tree has caught up with any deletion of a database at this path. An older tree would
    /// show an empty file in place of the deleted database.
    pub async fn look_up(&self, parent: FileId, name: &[u8]) -> Result<(Found, Revision)> {
        let databases = &self.context.tree.databases;
        loop {
            let last_deletion = databases.last_deletion();
            let path = join(&self.context.tree.path(parent)?, name);
            databases.visibility().until_tree_shows_deletion(&path).await?;
            let revision = self.context.tree.revision();
            let found = self.find_by_path(&path, parent, name)?;
            if databases.last_deletion() == last_deletion {
                return Ok((found, revision));
            }
        }
    }

    fn find_by_path(&self, path: &[u8], parent: FileId, name: &[u8]) -> Result<Found> {
        find_at(&self.context.tree, path, || self.context.tree.child(parent, name))
    }

    /// Returns the databases in a directory, without those further below. Most of them have an entry, too.
    pub fn databases_in(&self, directory: FileId) -> Result<Vec<DatabaseName>> {
        let path = self.context.tree.path(directory)?;
        let mut databases = self.context.tree.databases_below(&path)?;
        databases.retain(|name| name.split().0.as_bytes() == path);
        Ok(databases)
    }

    /// Returns the name that sorts last in a directory, or an empty name if there is none.
    pub fn last_name(&self, directory: FileId) -> Result<Vec<u8>> {
        self.context.tree.read(|tables| tables.entries().last_name(directory))
    }

    /// Reads one page of a listing: the first `count` names that sort after `after`, up to and including `last`.
    ///
    /// It returns those that are not hidden by a companion of a database, each with the id and the mode of its file.
    /// The second value is the `after` of the next page, or `None` at the end.
    #[expect(clippy::type_complexity, reason = "the rows of one query")]
    pub fn list(
        &self,
        directory: FileId,
        (after, last): (&[u8], &[u8]),
        count: u32,
    ) -> Result<(Vec<(Vec<u8>, FileId, u32)>, Option<Vec<u8>>)> {
        let path = self.context.tree.path(directory)?;
        let mut rows = self
            .context
            .tree
            .read(|tables| tables.entries().list(directory, (after, last), count))?;
        let is_full = rows.len() == count as usize;
        let next = if is_full { rows.last().map(|row| row.0.clone()) } else { None };
        // A socket of this node can have the name of a file that another node has made.
        rows.dedup_by(|one, other| one.0 == other.0);
        let mut shown = Vec::new();
        for row in rows {
            let main =
                main_path_of(&row.0).map(|main| self.context.tree.database_at(&join(&path, main)));
            if main.transpose()?.flatten().is_none() {
                shown.push(row);
            }
        }
        Ok((shown, next))
    }

    /// Returns the row that each of these names of a directory has now. A hard link gives its own row, not its file's.
    pub fn entries_named(&self, directory: FileId, names: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        self.context.tree.read(|tables| {
            names.iter().map(|name| tables.entries().row_named(directory, name)).collect()
        })
    }

    /// Returns the id and the mode of the file that has each of these names, following hard links.
    pub fn files_named(
        &self,
        directory: FileId,
        names: &[&[u8]],
    ) -> Result<Vec<Option<(FileId, u32)>>> {
        let file = |tables: &Tables<'_>, name: &[u8]| {
            let entry = tables.entries().child(directory, name)?.filter(|it| !it.is_tombstone());
            Ok(entry.map(|entry| (entry.id, entry.permissions.mode)))
        };
        self.context.tree.read(|tables| names.iter().map(|name| file(tables, name)).collect())
    }

    pub fn read_link(&self, link: FileId) -> Result<Vec<u8>> {
        self.context.tree.read(|tables| tables.entries().content(link))
    }

    /// Makes a new entry, as for `mknod`, `mkdir` or `symlink`.
    pub async fn make(&self, parent: FileId, name: &[u8], new: NewEntry) -> Result<Entry> {
        let name = name.to_vec();
        let tree = Arc::clone(&self.context.tree);
        let make = move |tables: &Tables<'_>| make_in(&tree, tables, parent, &name, &new);
        self.context.recorder.change(ChangeScope::new(&[parent], ChangeKind::NewName), make).await
    }

    /// fsync(2) of a directory. It waits until a quorum has the earlier changes there that this node still has to send.
    pub async fn sync_directory(&self, directory: FileId) -> Result<()> {
        // A directory without a path was removed, which is no error. Or it never took effect, because its application
        // moved to another node before the directory was committed.
        match self.context.tree.path(directory) {
            Err(_) if self.context.tree.own_records.has_lost_file(directory) => {
                Err(Errno(libc::EIO))
            }
            path => self.context.committer.commit_before(&path.unwrap_or_default()).await,
        }
    }

    /// Removes a name, as for `unlink` or `rmdir`.
    pub async fn remove(&self, parent: FileId, name: &[u8], expected: Expected) -> Result<()> {
        let name = name.to_vec();
        let tree = Arc::clone(&self.context.tree);
        let remove = move |tables: &Tables<'_>| {
            let entry = movable(&tree, tables, parent, &name, libc::ENOTEMPTY)?
                .ok_or(Errno(libc::ENOENT))?;
            remove_entry(tables, &entry, expected).map(|()| last_name_of(&entry))
        };
        if let Some(removed) = self
            .context
            .recorder
            .change(ChangeScope::new(&[parent], ChangeKind::Small), remove)
            .await?
        {
            self.forget_drafts(removed);
        }
        Ok(())
    }

    /// Discards the unpublished writes to a file whose last name a program on this node has removed.
    fn forget_drafts(&self, file: FileId) {
        for open in self.context.open_files.of_file(file) {
            open.draft.lock().forget_changes();
        }
    }

    /// Renames `from` to `to`, each given as a directory and a name. `thread` and `process` identify the caller.
    pub async fn rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        how: Renaming,
        (thread, process): (u32, u32),
    ) -> Result<()> {
        LockCheck::check_current_call()?;
        // First, prepare both names: publish the drafts of a file that moves, and collect the databases that are moved
        // or replaced. `companions` are those that must exist as ordinary files afterwards, because the caller moves
        // one.
        let mut databases = Vec::new();
        let mut companions: &[&str] = &[];
        for ((parent, name), is_moved) in [(from, true), (to, matches!(how, Renaming::Exchange(_)))]
        {
            self.context
                .tree
                .read(|tables| self.context.tree.check_grant_of_name(tables, parent, name))?;
            match self.find(parent, name)? {
                Found::Entry(entry) if is_moved => {
                    // Otherwise other nodes would see the new name with the old content.
                    for open in self.context.open_files.of_file(entry.id) {
                        self.publisher.publish(&open, Cause::Call(thread)).await?;
                    }
                    databases.extend(
                        self.context.tree.databases_below(&self.context.tree.path(entry.id)?)?,
                    );
                }
                Found::Database(name) if is_moved => databases.push(name),
                Found::Entry(_) | Found::Nothing | Found::Companion(_, POSITION) => {}
                found @ (Found::Database(_) | Found::Companion(..)) => {
                    if let (Found::Companion(_, suffix), true) = (&found, is_moved) {
                        companions =
                            if *suffix == "-journal" { &["-journal"] } else { &["-wal", "-shm"] };
                    }
                    if let Found::Database(name) | Found::Companion(name, _) = found {
                        self.to_file.check_unused(&name, Except::Nobody).await?;
                        databases.push(name);
                    }
                }
            }
        }
        self.to_file.turn_into_files(&databases, Except::Process(process), companions).await?;
        // As the sole writer of an application's directory, this node lets the kernel cache more. The kernel moves
        // what it has cached along with the name, into a directory that other nodes may change. So the node then shows
        // no later change until that cache has expired.
        let is_from_own = self.context.tree.is_sole_writer(from.0);
        let leaves_own_epoch = is_from_own != self.context.tree.is_sole_writer(to.0)
            && (is_from_own || matches!(how, Renaming::Exchange(_)));
        let parents = [from.0, to.0];
        let from = (from.0, from.1.to_vec());
        let to = (to.0, to.1.to_vec());
        let tree = Arc::clone(&self.context.tree);
        let rename = move |tables: &Tables<'_>| {
            let entry =
                movable(&tree, tables, from.0, &from.1, libc::EBUSY)?.ok_or(Errno(libc::ENOENT))?;
            let other = movable(&tree, tables, to.0, &to.1, libc::ENOTEMPTY)?;
            let to = Name::new(to.0, &to.1);
            tree.check_move(tables, &entry, &to)?;
            let rename = Action::Rename { from: Name::from_entry(&entry), to };
            match (how, other) {
                // rename(2): two names of one file both stay.
                (Renaming::Replace | Renaming::Exchange(_), Some(other))
                    if other.id == entry.id =>
                {
                    Ok(None)
                }
                (Renaming::Exchange(request), other) => {
                    let other = other.ok_or(Errno(libc::ENOENT))?;
                    tree.check_move(tables, &other, &Name::from_entry(&entry))?;
                    let stamp = stamp_of(&tree, request);
                    if !request.is_resent || other.stamp != stamp {
                        tables.perform(Action::Exchange {
                            one: Name::from_entry(&entry),
                            other: Name::from_entry(&other),
                            stamp,
                        })?;
                    }
                    Ok(None)
                }
                (Renaming::Replace, Some(other)) => {
                    remove_entry(tables, &other, Expected::for_entry(&entry))?;
                    tables.perform(rename).map(|()| last_name_of(&other))
                }
                _ => tables.perform(rename).map(|()| None),
            }
        };
        let replaced = self
            .context
            .recorder
            .change(ChangeScope::new(&parents, ChangeKind::Small), rename)
            .await?;
        if leaves_own_epoch {
            self.context.tree.databases.cluster().outlast_kernel_cache();
        }
        if let Some(replaced) = replaced {
            self.forget_drafts(replaced);
        }
        Ok(())
    }
}

/// Returns the number that a request stores in the entry that it changes, so that it finds its work if it is resent.
fn stamp_of(tree: &Tree, request: RequestId) -> i64 {
    request.number.cast_signed() ^ tree.node().rotate_right(16)
}

/// Makes a new entry within a transaction. A resent request gets the entry that it made before.
pub fn make_in(
    tree: &Tree,
    tables: &Tables<'_>,
    parent: FileId,
    name: &[u8],
    new: &NewEntry,
) -> Result<Entry> {
    let stamp = stamp_of(tree, new.request);
    match find_to_change(tree, tables, parent, name)? {
        Found::Nothing => {
            let id = tables.next_number()?;
            let name = Name::new(parent, name);
            let permissions = tables.entries().inherit(parent, new.permissions)?;
            tables.perform(Action::Make {
                id,
                name,
                permissions,
                target: new.target.clone(),
                stamp,
            })?;
            tables.entries().get(id)?.ok_or(Errno(libc::EIO))
        }
        Found::Entry(entry) if new.request.is_resent && entry.stamp == stamp => Ok(entry),
        _ => Err(Errno(libc::EEXIST)),
    }
}

/// Returns the entry of a name that is to be removed or renamed, or `None` if the name is free. It fails with `errno`
/// if databases lie below the name, and with EBUSY if the name belongs to a database.
fn movable(
    tree: &Tree,
    tables: &Tables<'_>,
    parent: FileId,
    name: &[u8],
    errno: i32,
) -> Result<Option<Entry>> {
    match find_to_change(tree, tables, parent, name)? {
        Found::Nothing => Ok(None),
        Found::Entry(entry)
            if tree.databases_below(&tables.entries().path(entry.id)?)?.is_empty() =>
        {
            Ok(Some(entry))
        }
        Found::Entry(_) => Err(Errno(errno)),
        Found::Database(_) | Found::Companion(..) => Err(FileError::refused(
            libc::EBUSY,
            "the name belongs to a database; close that, and move or remove its main file alone",
        )),
    }
}
