//! Finds, makes, removes and renames the names of the mount. Rule 31: a quorum has each change before it returns,
//! unless its application has write-behind.

use std::collections::BTreeSet;

use super::error::FileError::{self, Errno};
use super::error::Result;
use super::hiding::COMPANIONS;
use super::publish::Cause;
use super::queue::Kind;
use super::records::Scope;
use super::revision::Revision;
use super::state::Files;
use super::tables::{Action, Entry, FileId, Name, Permissions, Tables, join};
use litefs_py_base::DatabaseName;
use litefs_py_commit::Except;

/// The mount shows a database's position under this name, unless an ordinary file has it.
const POSITION: &str = "-pos";

/// What a name stands for.
pub enum Found {
    Database(DatabaseName),
    /// A file that belongs to a database, whether it is there or not: the database, and the suffix.
    Companion(DatabaseName, &'static str),
    Entry(Entry),
    Nothing,
}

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

impl Files {
    pub fn find(&self, parent: FileId, name: &[u8]) -> Result<Found> {
        self.find_at(&join(&self.tree.path(parent)?, name), || self.tree.child(parent, name))
    }

    /// Like [`Self::find`], for an answer that a program will see. Rule 50: it is never the entry that a deleted database
    /// has uncovered in an older tree. The revision is that of the tree before the name was looked up.
    pub async fn look_up(&self, parent: FileId, name: &[u8]) -> Result<(Found, Revision)> {
        let databases = &self.tree.databases;
        loop {
            let last_deletion = databases.last_deletion();
            let path = join(&self.tree.path(parent)?, name);
            databases.until_tree_shows_deletion(&path).await?;
            let revision = self.revision();
            let found = self.find_at(&path, || self.tree.child(parent, name))?;
            if databases.last_deletion() == last_deletion {
                return Ok((found, revision));
            }
        }
    }

    pub(super) fn find_in(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
    ) -> Result<Found> {
        self.find_at(&join(&tables.entries().path(parent)?, name), || {
            tables.entries().child(parent, name)
        })
    }

    /// `entry` reads the entry of this path. The databases of the root directory are found without it.
    fn find_at(&self, path: &[u8], entry: impl Fn() -> Result<Option<Entry>>) -> Result<Found> {
        let entry = || entry().map(|entry| entry.filter(|entry| !entry.is_tombstone()));
        Ok(match self.find_database(path)? {
            Some(found @ Found::Companion(_, POSITION)) => {
                entry().ok().flatten().map_or(found, Found::Entry)
            }
            Some(found) => found,
            None => entry()?.map_or(Found::Nothing, Found::Entry),
        })
    }

    fn find_database(&self, path: &[u8]) -> Result<Option<Found>> {
        let base = |suffix: &'static str| Some((path.strip_suffix(suffix.as_bytes())?, suffix));
        Ok(match COMPANIONS.into_iter().chain([POSITION]).find_map(base) {
            Some((base, suffix)) => {
                self.tree.database_at(base)?.map(|name| Found::Companion(name, suffix))
            }
            None => self.tree.database_at(path)?.map(Found::Database),
        })
    }

    /// Like [`Self::find_in`], for a transaction that may take the name.
    pub(super) fn find_to_change(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
    ) -> Result<Found> {
        self.tree.check_grant_of_name(tables, parent, name)?;
        match self.find_in(tables, parent, name)? {
            Found::Nothing | Found::Companion(_, POSITION) => {
                if let Some(tombstone) = tables.entries().child(parent, name)? {
                    remove_entry(tables, &tombstone, false)?;
                }
                Ok(Found::Nothing)
            }
            found => Ok(found),
        }
    }

    /// The stamp by which a request finds again what it has done.
    pub(super) fn stamp_of(&self, request: RequestId) -> i64 {
        request.number.cast_signed() ^ self.tree.node().rotate_right(16)
    }

    /// The entries of a directory, and the databases in it. Most databases have an entry, too.
    pub fn list(&self, folder: FileId) -> Result<(Vec<Entry>, Vec<DatabaseName>)> {
        let (path, mut entries) = self.tree.read(|tables| {
            Ok((tables.entries().path(folder)?, tables.entries().children(folder)?))
        })?;
        let mut databases = self.tree.databases_below(&path)?;
        databases.retain(|name| name.split().0.as_bytes() == path);
        let names: BTreeSet<_> = databases.iter().map(|name| name.split().1.as_bytes()).collect();
        let is_hidden = |name: &[u8]| {
            COMPANIONS.iter().any(|suffix| {
                name.strip_suffix(suffix.as_bytes()).is_some_and(|base| names.contains(base))
            })
        };
        entries.retain(|entry| !entry.is_tombstone() && !is_hidden(&entry.name));
        Ok((entries, databases))
    }

    /// The entries that these names of a directory have now.
    pub fn entries_named(&self, folder: FileId, names: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        self.tree
            .read(|tables| names.iter().map(|name| tables.entries().child(folder, name)).collect())
    }

    pub fn read_link(&self, link: FileId) -> Result<Vec<u8>> {
        self.tree.read(|tables| tables.entries().content(link))
    }

    pub async fn make(&self, parent: FileId, name: &[u8], new: NewEntry) -> Result<Entry> {
        let name = name.to_vec();
        let make =
            move |files: &Self, tables: &Tables<'_>| files.make_in(tables, parent, &name, &new);
        self.perform(Scope::of(&[parent], Kind::NewName), make).await
    }

    pub(super) fn make_in(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
        new: &NewEntry,
    ) -> Result<Entry> {
        let stamp = self.stamp_of(new.request);
        match self.find_to_change(tables, parent, name)? {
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

    /// fsync(2) of a directory.
    pub async fn sync_folder(&self, folder: FileId) -> Result<()> {
        // The path of a directory that was removed does not matter, unless its record was lost.
        match self.tree.path(folder) {
            Err(_) if self.tree.own_records.has_lost_file(folder) => Err(Errno(libc::EIO)),
            path => self.committer.commit_before(&path.unwrap_or_default()).await,
        }
    }

    /// The entry of a name that is to be removed or renamed. `errno`: the answer if databases lie below it.
    fn movable(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
        errno: i32,
    ) -> Result<Option<Entry>> {
        match self.find_to_change(tables, parent, name)? {
            Found::Nothing => Ok(None),
            Found::Entry(entry)
                if self.tree.databases_below(&tables.entries().path(entry.id)?)?.is_empty() =>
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

    pub async fn remove(&self, parent: FileId, name: &[u8], as_folder: bool) -> Result<()> {
        let name = name.to_vec();
        let remove = move |files: &Self, tables: &Tables<'_>| {
            let entry = files
                .movable(tables, parent, &name, libc::ENOTEMPTY)?
                .ok_or(Errno(libc::ENOENT))?;
            remove_entry(tables, &entry, as_folder).map(|()| last_name_of(&entry))
        };
        if let Some(removed) = self.perform(Scope::of(&[parent], Kind::Small), remove).await? {
            self.forget_drafts(removed);
        }
        Ok(())
    }

    /// A program on this node has removed the file, with all that was written to it.
    fn forget_drafts(&self, file: FileId) {
        for open in self.open_files.of_file(file) {
            let mut draft = open.draft.lock();
            draft.state.is_nameless = true;
            draft.note();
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
                        self.check_unused(&name, Except::Nobody).await?;
                        databases.push(name);
                    }
                }
            }
        }
        self.turn_into_files(&databases, Except::Process(process), companions).await?;
        // Rule 87: the kernel moves what it has cached along with the name.
        let leaves_own_epoch = self.tree.is_sole_writer(from.0) != self.tree.is_sole_writer(to.0)
            && (self.tree.is_sole_writer(from.0) || matches!(how, Renaming::Exchange(_)));
        let parents = [from.0, to.0];
        let from = (from.0, from.1.to_vec());
        let to = (to.0, to.1.to_vec());
        let rename = move |files: &Self, tables: &Tables<'_>| {
            let entry =
                files.movable(tables, from.0, &from.1, libc::EBUSY)?.ok_or(Errno(libc::ENOENT))?;
            let other = files.movable(tables, to.0, &to.1, libc::ENOTEMPTY)?;
            let rename = Action::Rename { from: Name::of(&entry), to: Name::new(to.0, &to.1) };
            match (how, other) {
                // rename(2): two names of one file both stay.
                (Renaming::Replace | Renaming::Exchange(_), Some(other))
                    if other.id == entry.id =>
                {
                    Ok(None)
                }
                (Renaming::Exchange(request), other) => {
                    let other = other.ok_or(Errno(libc::ENOENT))?;
                    let stamp = files.stamp_of(request);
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
                    remove_entry(tables, &other, entry.is_folder())?;
                    tables.perform(rename).map(|()| last_name_of(&other))
                }
                _ => tables.perform(rename).map(|()| None),
            }
        };
        let replaced = self.perform(Scope::of(&parents, Kind::Small), rename).await?;
        if leaves_own_epoch {
            self.tree.databases.shared().outlast_kernel_cache();
        }
        if let Some(replaced) = replaced {
            self.forget_drafts(replaced);
        }
        Ok(())
    }
}

/// The file that is gone if this name is removed.
fn last_name_of(entry: &Entry) -> Option<FileId> {
    (entry.hard_links == 0).then_some(entry.id)
}

fn remove_entry(tables: &Tables<'_>, entry: &Entry, as_directory: bool) -> Result<()> {
    tables.perform(Action::Remove {
        name: Name::of(entry),
        as_directory,
        last_of: last_name_of(entry),
    })
}
