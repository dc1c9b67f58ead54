//! Looks up, lists, makes and removes the names in the mount's directories. [`rename`] moves them.
//!
//! Names are entries of the *tree*, the replicated SQLite database of all directories and ordinary files. Each change
//! here is a closure over the tree's [`Tables`], which `recorder.change` runs on the newest tree and replicates. The
//! closure may run more than once, and repeats the kernel's checks, because each kernel knows only its own node's view.
//!
//! The SQLite databases of programs are stored outside the tree, but each has an empty entry there for its permissions
//! and times. A database hides that entry, and those of its *companions* (`-wal`, `-shm`, `-journal`). [`Found`] says
//! which of these a name stands for.
//!
//! # Rules
//!
//! - **Names change in the newest tree.** A name is changed in the newest tree, and a quorum has the change before the
//!   call returns. Otherwise two nodes could create the same lock file, or move two directories into each other. The
//!   exception is the directory of an application, which only the node that runs it may write. That node may answer
//!   sooner: for a new file ([`crate::creating`]), and with the setting write-behind ([`crate::records`]).

mod rename;

use std::sync::Arc;

use super::context::Context;
use super::error::FileError::{self, Errno};
use super::error::Result;
use super::finding::{
    Found, file_if_last_link, find_at, find_to_change, main_path_of, remove_entry,
};
use super::lookups::Revision;
use super::publish::Publisher;
use super::queue::ChangeKind;
use super::records::ChangeScope;
use super::tables::{Action, Entry, ExpectedKind, FileId, Name, Permissions, Tables, join};
use super::to_file::ToFile;
use super::tree::Tree;
use litefs_py_base::DatabaseName;
pub use rename::RenameMode;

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

/// One name of a listing, with the id and the mode of its file.
type ListedName = (Vec<u8>, FileId, u32);

/// Answers the calls on the names in directories.
pub struct Names {
    context: Arc<Context>,
    /// Commits the writes to a file before it is renamed.
    publisher: Arc<Publisher>,
    /// Turns a database into an ordinary file before it is renamed.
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
    /// lookup, by which the caller can tell whether the answer is still current enough for the kernel to cache.
    ///
    /// A database is deleted separately from the empty entry that it hides, and this node's tree may lag. So this first
    /// waits until the tree has caught up with any deletion at this path, or the name would show as an empty file.
    pub async fn find_for_kernel(&self, parent: FileId, name: &[u8]) -> Result<(Found, Revision)> {
        let databases = &self.context.tree.databases;
        loop {
            let last_deletion = databases.last_deletion();
            let path = join(&self.context.tree.path(parent)?, name);
            databases.visibility().until_tree_shows_deletion(&path).await?;
            let revision = self.context.tree.revision();
            let found = self.find_by_path(&path, parent, name)?;
            // If any database was deleted meanwhile, the wait above may have missed it.
            if databases.last_deletion() == last_deletion {
                return Ok((found, revision));
            }
        }
    }

    fn find_by_path(&self, path: &[u8], parent: FileId, name: &[u8]) -> Result<Found> {
        find_at(&self.context.tree, path, || self.context.tree.child(parent, name))
    }

    /// Returns the databases in a directory, without those further below. An imported one may have no entry yet.
    pub fn databases_in(&self, directory: FileId) -> Result<Vec<DatabaseName>> {
        let path = self.context.tree.path(directory)?;
        let mut databases = self.context.tree.databases_below(&path)?;
        databases.retain(|name| name.split().0.as_bytes() == path);
        Ok(databases)
    }

    /// Returns the name that sorts last in a directory, or an empty name if there is none. It is the `last` for
    /// [`Self::list`], with which a listing ends even while programs keep adding names.
    pub fn last_name(&self, directory: FileId) -> Result<Vec<u8>> {
        self.context.tree.read(|tables| tables.entries().last_name(directory))
    }

    /// Reads one page of a listing: the first `count` names that sort after `after`, up to and including `last`.
    ///
    /// It returns those that are not hidden by a companion of a database, each with the id and the mode of its file.
    /// The second value is the `after` of the next page, or `None` at the end.
    pub fn list(
        &self,
        directory: FileId,
        (after, last): (&[u8], &[u8]),
        count: u32,
    ) -> Result<(Vec<ListedName>, Option<Vec<u8>>)> {
        let path = self.context.tree.path(directory)?;
        let mut rows = self
            .context
            .tree
            .read(|tables| tables.entries().list(directory, (after, last), count))?;
        let is_full = rows.len() == count as usize;
        let next = if is_full { rows.last().map(|(name, ..)| name.clone()) } else { None };
        // A socket or a pipe exists only on its own node. So another node can make a file of the same name, which then
        // has two rows here.
        rows.dedup_by(|(name, ..), (previous_name, ..)| name == previous_name);
        let mut visible = Vec::new();
        for row in rows {
            let (name, ..) = &row;
            // For a name such as `x-wal`, `main_path_of` gives `x`.
            let is_companion = match main_path_of(name) {
                Some(main_name) => {
                    self.context.tree.database_at(&join(&path, main_name))?.is_some()
                }
                None => false,
            };
            if !is_companion {
                visible.push(row);
            }
        }
        Ok((visible, next))
    }

    /// Returns the row that each of these names of a directory has now. A hard link gives its own row, not its file's.
    pub fn rows_of_names(&self, directory: FileId, names: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        self.context.tree.child_rows(directory, names)
    }

    /// Returns the id and the mode of the file that has each of these names, following hard links.
    pub fn files_of_names(
        &self,
        directory: FileId,
        names: &[&[u8]],
    ) -> Result<Vec<Option<(FileId, u32)>>> {
        let file = |tables: &Tables<'_>, name: &[u8]| {
            // A tombstone is the entry that a deleted database has left behind. It counts as absent.
            let entry =
                tables.entries().child(directory, name)?.filter(|entry| !entry.is_tombstone());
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
        match self.context.tree.path(directory) {
            // The directory is missing because its `mkdir` never took effect: this node answered before the commit,
            // and then the application moved to another node.
            Err(_) if self.context.tree.own_records.has_lost_file(directory) => {
                Err(Errno(libc::EIO))
            }
            // A removed directory has no path either, which is no error. The root's empty path stands in for it.
            path => self.context.committer.wait_before_fsync(&path.unwrap_or_default()).await,
        }
    }

    /// Removes a name, as for `unlink` or `rmdir`.
    pub async fn remove(&self, parent: FileId, name: &[u8], expected: ExpectedKind) -> Result<()> {
        let name = name.to_vec();
        let tree = Arc::clone(&self.context.tree);
        // The closure returns the file's id if this was its last name.
        let remove = move |tables: &Tables<'_>| {
            let entry = find_removable(&tree, tables, parent, &name, libc::ENOTEMPTY)?
                .ok_or(Errno(libc::ENOENT))?;
            remove_entry(tables, &entry, expected).map(|()| file_if_last_link(&entry))
        };
        // Unlike `NewName`, a `Small` change needs no free disk space.
        let removed_file = self
            .context
            .recorder
            .change(ChangeScope::new(&[parent], ChangeKind::Small), remove)
            .await?;
        if let Some(file) = removed_file {
            self.forget_drafts(file);
        }
        Ok(())
    }

    /// Discards the *drafts* (the uncommitted writes) of a file whose last name a program on this node has removed.
    fn forget_drafts(&self, file: FileId) {
        for open in self.context.open_files.of_file(file) {
            open.draft.lock().mark_removed();
        }
    }
}

/// Returns the *stamp* of a request: a number that the request stores in the entry that it changes. If the kernel
/// resends the request, the stamp shows that the change is made already.
fn stamp_of(tree: &Tree, request: RequestId) -> i64 {
    // Each kernel counts its own requests. So the node's id is mixed in, with its lowest bits moved to the top.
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

/// Returns the entry of a name that is to be removed or renamed, or `None` if the name is free. It fails if the name
/// belongs to a database, or is a directory with databases below it.
fn find_removable(
    tree: &Tree,
    tables: &Tables<'_>,
    parent: FileId,
    name: &[u8],
    errno_if_databases_below: i32,
) -> Result<Option<Entry>> {
    match find_to_change(tree, tables, parent, name)? {
        Found::Nothing => Ok(None),
        Found::Entry(entry)
            if tree.databases_below(&tables.entries().path(entry.id)?)?.is_empty() =>
        {
            Ok(Some(entry))
        }
        Found::Entry(_) => Err(Errno(errno_if_databases_below)),
        Found::Database(_) | Found::Companion(..) => Err(FileError::refused(
            libc::EBUSY,
            "the name belongs to a database; close that, and move or remove its main file alone",
        )),
    }
}
