//! Finds, makes, removes and renames the names of the mount. Rule 31: a quorum has each change before it returns, unless
//! its application has write-behind. So two nodes never both take one name.

use std::sync::Arc;

use super::error::FileError::{self, Errno};
use super::error::Result;
use super::finding::{Found, POSITION, find_at, find_to_change, last_name_of, remove_entry};
use super::hiding::main_path_of;
use super::lock_check::LockCheck;
use super::open_files::OpenFiles;
use super::publish::{Cause, Publisher};
use super::queue::Kind;
use super::records::{Committer, Recorder, Scope};
use super::revision::Revision;
use super::tables::{Action, Entry, FileId, Name, Permissions, Tables, join};
use super::to_file::ToFile;
use super::tree::Tree;
use crate::tables::Expected;
use litefs_py_base::DatabaseName;
use litefs_py_commit::Except;

/// The kernel's number of a request, and whether the previous daemon has seen it.
#[derive(Clone, Copy)]
pub struct RequestId {
    pub number: u64,
    pub is_resent: bool,
}

pub struct NewEntry {
    pub permissions: Permissions,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    pub request: RequestId,
}

#[derive(Clone, Copy)]
pub enum Renaming {
    Replace,
    NoReplace,
    Exchange(RequestId),
}

/// Answers the calls on the names in directories.
pub struct Names {
    tree: Arc<Tree>,
    recorder: Arc<Recorder>,
    committer: Arc<Committer>,
    open_files: Arc<OpenFiles>,
    publisher: Arc<Publisher>,
    to_file: Arc<ToFile>,
}

impl Names {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        recorder: &Arc<Recorder>,
        committer: &Arc<Committer>,
        open_files: &Arc<OpenFiles>,
        publisher: &Arc<Publisher>,
        to_file: &Arc<ToFile>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            recorder: Arc::clone(recorder),
            committer: Arc::clone(committer),
            open_files: Arc::clone(open_files),
            publisher: Arc::clone(publisher),
            to_file: Arc::clone(to_file),
        }
    }

    pub fn find(&self, parent: FileId, name: &[u8]) -> Result<Found> {
        self.find_by_path(&join(&self.tree.path(parent)?, name), parent, name)
    }

    /// Like [`Self::find`], for an answer that a program will see. Rule 50: it is never the entry that a deleted database
    /// has uncovered in an older tree. The revision is that of the tree before the name was looked up.
    pub async fn look_up(&self, parent: FileId, name: &[u8]) -> Result<(Found, Revision)> {
        let databases = &self.tree.databases;
        loop {
            let last_deletion = databases.last_deletion();
            let path = join(&self.tree.path(parent)?, name);
            databases.visibility().until_tree_shows_deletion(&path).await?;
            let revision = self.tree.revision();
            let found = self.find_by_path(&path, parent, name)?;
            if databases.last_deletion() == last_deletion {
                return Ok((found, revision));
            }
        }
    }

    fn find_by_path(&self, path: &[u8], parent: FileId, name: &[u8]) -> Result<Found> {
        find_at(&self.tree, path, || self.tree.child(parent, name))
    }

    /// The databases in a directory, without those further below. Most of them have an entry, too.
    pub fn databases_in(&self, directory: FileId) -> Result<Vec<DatabaseName>> {
        let path = self.tree.path(directory)?;
        let mut databases = self.tree.databases_below(&path)?;
        databases.retain(|name| name.split().0.as_bytes() == path);
        Ok(databases)
    }

    /// The name that comes last in a directory. It is empty if there is none.
    pub fn last_name(&self, directory: FileId) -> Result<Vec<u8>> {
        self.tree.read(|tables| tables.entries().last_name(directory))
    }

    /// Looks at the first `count` names behind `after` and up to `last`. Returns those that no companion of a database
    /// hides, each with the id and the mode of its file, and the last of all if more may follow.
    #[expect(clippy::type_complexity, reason = "the rows of one query")]
    pub fn list(
        &self,
        directory: FileId,
        (after, last): (&[u8], &[u8]),
        count: u32,
    ) -> Result<(Vec<(Vec<u8>, FileId, u32)>, Option<Vec<u8>>)> {
        let path = self.tree.path(directory)?;
        let mut rows =
            self.tree.read(|tables| tables.entries().list(directory, (after, last), count))?;
        let next = rows.last().filter(|_| rows.len() == count as usize).map(|row| row.0.clone());
        // A socket of this node can have the name of a file that another node has made.
        rows.dedup_by(|one, other| one.0 == other.0);
        let mut shown = Vec::new();
        for row in rows {
            let main = main_path_of(&row.0).map(|main| self.tree.database_at(&join(&path, main)));
            if main.transpose()?.flatten().is_none() {
                shown.push(row);
            }
        }
        Ok((shown, next))
    }

    /// The entries that these names of a directory have now. A further name of a file gives only its own row.
    pub fn entries_named(&self, directory: FileId, names: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        self.tree.read(|tables| {
            names.iter().map(|name| tables.entries().row_named(directory, name)).collect()
        })
    }

    /// The ids and the modes of the files that have these names.
    pub fn files_named(
        &self,
        directory: FileId,
        names: &[&[u8]],
    ) -> Result<Vec<Option<(FileId, u32)>>> {
        let file = |tables: &Tables<'_>, name: &[u8]| {
            let entry = tables.entries().child(directory, name)?.filter(|it| !it.is_tombstone());
            Ok(entry.map(|entry| (entry.id, entry.permissions.mode)))
        };
        self.tree.read(|tables| names.iter().map(|name| file(tables, name)).collect())
    }

    pub fn read_link(&self, link: FileId) -> Result<Vec<u8>> {
        self.tree.read(|tables| tables.entries().content(link))
    }

    pub async fn make(&self, parent: FileId, name: &[u8], new: NewEntry) -> Result<Entry> {
        let name = name.to_vec();
        let tree = Arc::clone(&self.tree);
        let make = move |tables: &Tables<'_>| make_in(&tree, tables, parent, &name, &new);
        self.recorder.change(Scope::of(&[parent], Kind::NewName), make).await
    }

    /// fsync(2) of a directory.
    pub async fn sync_directory(&self, directory: FileId) -> Result<()> {
        // The path of a directory that was removed does not matter, unless its record was lost.
        match self.tree.path(directory) {
            Err(_) if self.tree.own_records.has_lost_file(directory) => Err(Errno(libc::EIO)),
            path => self.committer.commit_before(&path.unwrap_or_default()).await,
        }
    }

    pub async fn remove(&self, parent: FileId, name: &[u8], expected: Expected) -> Result<()> {
        let name = name.to_vec();
        let tree = Arc::clone(&self.tree);
        let remove = move |tables: &Tables<'_>| {
            let entry = movable(&tree, tables, parent, &name, libc::ENOTEMPTY)?
                .ok_or(Errno(libc::ENOENT))?;
            remove_entry(tables, &entry, expected).map(|()| last_name_of(&entry))
        };
        if let Some(removed) =
            self.recorder.change(Scope::of(&[parent], Kind::Small), remove).await?
        {
            self.forget_drafts(removed);
        }
        Ok(())
    }

    /// A program on this node has removed the file, with all that was written to it.
    fn forget_drafts(&self, file: FileId) {
        for open in self.open_files.of_file(file) {
            open.draft.lock().forget_changes();
        }
    }

    /// `thread` and `process` identify the caller.
    pub async fn rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        how: Renaming,
        (thread, process): (u32, u32),
    ) -> Result<()> {
        LockCheck::of_call_now()?;
        let mut databases = Vec::new();
        let mut companions: &[&str] = &[];
        for ((parent, name), is_moved) in [(from, true), (to, matches!(how, Renaming::Exchange(_)))]
        {
            self.tree.read(|tables| self.tree.check_grant_of_name(tables, parent, name))?;
            match self.find(parent, name)? {
                Found::Entry(entry) if is_moved => {
                    // Otherwise other nodes would see the new name with the old content.
                    for open in self.open_files.of_file(entry.id) {
                        self.publisher.publish(&open, Cause::Call(thread)).await?;
                    }
                    databases.extend(self.tree.databases_below(&self.tree.path(entry.id)?)?);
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
        // Rule 87: the kernel moves what it has cached along with the name, and must not show that in another writer's
        // directory.
        let is_from_own = self.tree.is_sole_writer(from.0);
        let leaves_own_epoch = is_from_own != self.tree.is_sole_writer(to.0)
            && (is_from_own || matches!(how, Renaming::Exchange(_)));
        let parents = [from.0, to.0];
        let from = (from.0, from.1.to_vec());
        let to = (to.0, to.1.to_vec());
        let tree = Arc::clone(&self.tree);
        let rename = move |tables: &Tables<'_>| {
            let entry =
                movable(&tree, tables, from.0, &from.1, libc::EBUSY)?.ok_or(Errno(libc::ENOENT))?;
            let other = movable(&tree, tables, to.0, &to.1, libc::ENOTEMPTY)?;
            let to = Name::new(to.0, &to.1);
            tree.check_move(tables, &entry, &to)?;
            let rename = Action::Rename { from: Name::of(&entry), to };
            match (how, other) {
                // rename(2): two names of one file both stay.
                (Renaming::Replace | Renaming::Exchange(_), Some(other))
                    if other.id == entry.id =>
                {
                    Ok(None)
                }
                (Renaming::Exchange(request), other) => {
                    let other = other.ok_or(Errno(libc::ENOENT))?;
                    tree.check_move(tables, &other, &Name::of(&entry))?;
                    let stamp = stamp_of(&tree, request);
                    if !request.is_resent || other.stamp != stamp {
                        tables.perform(Action::Exchange {
                            one: Name::of(&entry),
                            other: Name::of(&other),
                            stamp,
                        })?;
                    }
                    Ok(None)
                }
                (Renaming::Replace, Some(other)) => {
                    remove_entry(tables, &other, Expected::of(&entry))?;
                    tables.perform(rename).map(|()| last_name_of(&other))
                }
                _ => tables.perform(rename).map(|()| None),
            }
        };
        let replaced = self.recorder.change(Scope::of(&parents, Kind::Small), rename).await?;
        if leaves_own_epoch {
            self.tree.databases.cluster().outlast_kernel_cache();
        }
        if let Some(replaced) = replaced {
            self.forget_drafts(replaced);
        }
        Ok(())
    }
}

/// The stamp by which a request finds again what it has done.
fn stamp_of(tree: &Tree, request: RequestId) -> i64 {
    request.number.cast_signed() ^ tree.node().rotate_right(16)
}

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

/// The entry of a name that is to be removed or renamed. `errno`: the answer if databases lie below it.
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
