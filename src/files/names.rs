//! Finds, makes, removes and renames the names of the mount. Rule 31: a majority has each change before it returns.

use super::error::FileError::{self, Errno};
use super::error::Result;
use super::open::{Change, Instance};
use super::state::Files;
use super::tables::{Entry, FileId, Permissions, ROOT, Tables, join};
use crate::core::DatabaseName;

/// How the files end that the mount shows beside a database.
const COMPANIONS: [&str; 4] = ["-journal", "-wal", "-shm", "-pos"];

/// What a name stands for.
pub enum Found {
    Database(DatabaseName),
    /// The path of a file that belongs to a database, whether it is there or not.
    Companion(Vec<u8>),
    Entry(Entry),
    Nothing,
}

pub struct NewEntry<'a> {
    pub permissions: Permissions,
    /// Of a symbolic link.
    pub target: &'a [u8],
    /// The kernel's number of the request, and whether the last daemon has seen it.
    pub request: u64,
    pub is_resent: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct NewAttributes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mtime_ns: Option<i64>,
}

impl NewAttributes {
    fn apply(self, tables: &Tables<'_>, old: &Entry) -> Result<()> {
        let Permissions { mode, uid, gid } = old.permissions;
        let mode = self.mode.map_or(mode, |bits| old.kind() | bits & 0o7777);
        let permissions =
            Permissions { mode, uid: self.uid.unwrap_or(uid), gid: self.gid.unwrap_or(gid) };
        let mut new =
            Entry { permissions, mtime_ns: self.mtime_ns.unwrap_or(old.mtime_ns), ..old.clone() };
        if new == *old { Ok(()) } else { tables.update(&mut new) }
    }
}

impl Files {
    pub fn find(&self, parent: FileId, name: &[u8]) -> Result<Found> {
        // The databases of the top folder do not depend on the tree.
        if parent == ROOT
            && let Some(found) = self.find_database(name)?
        {
            return Ok(found);
        }
        self.tree.read(|tables| self.find_in(tables, parent, name))
    }

    fn find_in(&self, tables: &Tables<'_>, parent: FileId, name: &[u8]) -> Result<Found> {
        match self.find_database(&join(&tables.path(parent)?, name))? {
            Some(found) => Ok(found),
            None => Ok(tables.child(parent, name)?.map_or(Found::Nothing, Found::Entry)),
        }
    }

    fn find_database(&self, path: &[u8]) -> Result<Option<Found>> {
        Ok(match COMPANIONS.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes())) {
            Some(base) => self.database_at(base)?.map(|_| Found::Companion(path.to_vec())),
            None => self.database_at(path)?.map(Found::Database),
        })
    }

    /// The entries of a folder, and the databases in it. Most databases have an entry, too.
    pub fn list(&self, folder: FileId) -> Result<(Vec<Entry>, Vec<DatabaseName>)> {
        let (path, entries) =
            self.tree.read(|tables| Ok((tables.path(folder)?, tables.children(folder)?)))?;
        let mut databases = self.databases_below(&path)?;
        databases.retain(|name| name.split().0.as_bytes() == path);
        Ok((entries, databases))
    }

    pub fn read_link(&self, link: FileId) -> Result<Vec<u8>> {
        self.tree.read(|tables| tables.content(link))
    }

    pub fn make(&self, parent: FileId, name: &[u8], new: &NewEntry<'_>) -> Result<Entry> {
        let stamp = new.request.cast_signed() ^ self.tree.node().rotate_right(16);
        self.tree.add_name(|tables| match self.find_in(tables, parent, name)? {
            Found::Nothing => {
                let mut entry =
                    Entry { stamp, ..tables.insert(parent, name, new.permissions, new.target)? };
                tables.update(&mut entry).map(|()| entry)
            }
            Found::Entry(entry) if new.is_resent && entry.stamp == stamp => Ok(entry),
            _ => Err(Errno(libc::EEXIST)),
        })
    }

    /// The entry of a name that is to be removed or renamed. `errno`: the answer if databases lie below it.
    fn movable(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
        errno: i32,
    ) -> Result<Option<Entry>> {
        match self.find_in(tables, parent, name)? {
            Found::Nothing => Ok(None),
            Found::Entry(entry) if self.databases_below(&tables.path(entry.id)?)?.is_empty() => {
                Ok(Some(entry))
            }
            Found::Entry(_) => Err(Errno(errno)),
            Found::Database(_) | Found::Companion(_) => Err(FileError::refused(
                libc::EBUSY,
                "the name belongs to a database; close that, and move or remove its main file alone",
            )),
        }
    }

    pub fn remove(&self, parent: FileId, name: &[u8], as_folder: bool) -> Result<()> {
        let removed = self.tree.change(|tables| {
            let entry =
                self.movable(tables, parent, name, libc::ENOTEMPTY)?.ok_or(Errno(libc::ENOENT))?;
            tables.remove(&entry, as_folder).map(|()| entry.id)
        })?;
        self.forget_drafts(removed);
        Ok(())
    }

    /// A program on this node has removed the file, with all that was written to it.
    fn forget_drafts(&self, file: FileId) {
        for open in self.instances(file) {
            let mut draft = open.draft.lock();
            draft.state.is_nameless = true;
            draft.note();
        }
    }

    /// `mover`: the process that asks.
    pub fn rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        replaces: bool,
        mover: u32,
    ) -> Result<()> {
        let mut databases = match self.find(from.0, from.1)? {
            Found::Database(name) => vec![name],
            Found::Entry(entry) => {
                // Otherwise other nodes would see the new name with the old content.
                self.instances(entry.id).iter().try_for_each(|open| self.publish(open))?;
                self.databases_below(&self.tree.read(|tables| tables.path(entry.id))?)?
            }
            Found::Companion(_) | Found::Nothing => Vec::new(),
        };
        if let Found::Database(name) = self.find(to.0, to.1)? {
            self.check_unused(&name, None)?;
            databases.push(name);
        }
        self.turn_into_files(&databases, Some(mover))?;
        let replaced = self.tree.change(|tables| {
            let entry =
                self.movable(tables, from.0, from.1, libc::EBUSY)?.ok_or(Errno(libc::ENOENT))?;
            let replaced = self.movable(tables, to.0, to.1, libc::ENOTEMPTY)?.filter(|_| replaces);
            if let Some(replaced) = &replaced {
                tables.remove(replaced, entry.is_folder())?;
            }
            tables.rename(&entry, to.0, to.1).map(|()| replaced)
        })?;
        if let Some(replaced) = replaced {
            self.forget_drafts(replaced.id);
        }
        Ok(())
    }

    pub fn set_attributes(&self, instance: Instance, mut new: NewAttributes) -> Result<()> {
        if let Ok(open) = self.open_file(instance) {
            let (_writer, mut draft) = (open.writer.lock(), open.draft.lock());
            // It goes with the content.
            if let Some(mtime_ns) = new.mtime_ns.take_if(|_| draft.state.change != Change::None) {
                draft.state.entry.mtime_ns = mtime_ns;
                draft.note();
            }
        }
        if new == NewAttributes::default() {
            return Ok(());
        }
        self.tree.change(|tables| {
            tables.entry(instance.file)?.map_or(Ok(()), |entry| new.apply(tables, &entry))
        })
    }

    pub fn set_database_attributes(
        &self,
        database: &DatabaseName,
        new: NewAttributes,
    ) -> Result<()> {
        self.tree.change(|tables| new.apply(tables, &self.entry_beneath(tables, database)?))
    }
}
