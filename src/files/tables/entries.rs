//! The names of the tree, and what `stat` shows of each.

use rusqlite::{Params, params};
use serde::{Deserialize, Serialize};

use super::schema::Tables;
use crate::files::error::FileError::{self, Errno};
use crate::files::error::Result;

pub type FileId = i64;

pub const ROOT: FileId = 1;

/// The parent of removed entries. They stay for a moment, for programs that have just looked them up.
pub(super) const REMOVED: FileId = 0;

const ENTRIES_MAX: i64 = 10_000_000;
const NAME_BYTES_MAX: usize = 255;
const PATH_BYTES_MAX: usize = 4095;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// With the kind of file, as `st_mode` has it.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: FileId,
    pub parent: FileId,
    pub name: Vec<u8>,
    pub permissions: Permissions,
    pub size: u64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
    /// It rises with each new content.
    pub version: i64,
    /// By this number, the request or the draft that made this version knows it again.
    pub stamp: i64,
}

impl Entry {
    pub fn kind(&self) -> u32 {
        self.permissions.mode & libc::S_IFMT
    }

    pub fn is_folder(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    pub fn is_file(&self) -> bool {
        self.kind() == libc::S_IFREG
    }

    pub fn is_removed(&self) -> bool {
        self.parent == REMOVED
    }
}

/// The path of a name in a folder. That of the top folder is empty.
pub fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() }
}

impl Tables<'_> {
    pub(super) fn entries(&self, condition: &str, values: impl Params) -> Result<Vec<Entry>> {
        let columns = "id, parent, name, mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp";
        self.rows(&format!("SELECT {columns} FROM entries WHERE {condition}"), values, |row| {
            Ok(Entry {
                id: row.get(0)?,
                parent: row.get(1)?,
                name: row.get(2)?,
                permissions: Permissions { mode: row.get(3)?, uid: row.get(4)?, gid: row.get(5)? },
                size: row.get::<_, i64>(6)?.cast_unsigned(),
                mtime_ns: row.get(7)?,
                ctime_ns: row.get(8)?,
                version: row.get(9)?,
                stamp: row.get(10)?,
            })
        })
    }

    /// Also one that was removed a moment ago.
    pub fn entry(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entries("id = ?", [id])?.pop())
    }

    /// One that still has a name.
    pub fn named(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entry(id)?.filter(|entry| !entry.is_removed()))
    }

    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Errno(libc::ENAMETOOLONG));
        }
        Ok(self
            .entries(
                "parent = ? AND name = ? AND +node IN (0, ?) ORDER BY node",
                params![parent, name, self.node],
            )?
            .pop())
    }

    pub fn children(&self, parent: FileId) -> Result<Vec<Entry>> {
        self.entries("parent = ? AND node IN (0, ?)", [parent, self.node])
    }

    pub fn at(&self, path: &[u8]) -> Result<Option<Entry>> {
        let mut found: Option<Entry> = None;
        for name in path.split(|byte| *byte == b'/') {
            found = self.child(found.map_or(ROOT, |folder| folder.id), name)?;
            if found.is_none() {
                break;
            }
        }
        Ok(found)
    }

    /// The entry and the folders that it lies in, from the top one's child on.
    fn lineage(&self, mut id: FileId) -> Result<Vec<Entry>> {
        let mut lineage = Vec::new();
        while id != ROOT {
            if lineage.len() > PATH_BYTES_MAX {
                return Err(Errno(libc::ENAMETOOLONG));
            }
            let entry = self.named(id)?.ok_or(Errno(libc::ENOENT))?;
            id = entry.parent;
            lineage.push(entry);
        }
        lineage.reverse();
        Ok(lineage)
    }

    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        Ok(self.lineage(id)?.into_iter().map(|entry| entry.name).collect::<Vec<_>>().join(&b'/'))
    }

    pub fn content(&self, id: FileId) -> Result<Vec<u8>> {
        self.value("SELECT content FROM entries WHERE id = ?", [id])?.ok_or(Errno(libc::ESTALE))
    }

    /// `target`: of a symbolic link.
    pub fn insert(
        &self,
        parent: FileId,
        name: &[u8],
        mut permissions: Permissions,
        target: &[u8],
    ) -> Result<Entry> {
        self.check_free(parent, name)?;
        if self.run("UPDATE totals SET entries = entries + 1 WHERE entries < ?", [ENTRIES_MAX])?
            == 0
        {
            let why = format!(
                "the mount has {ENTRIES_MAX} files and folders, and takes no more; remove some"
            );
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        let kind = permissions.mode & libc::S_IFMT;
        // inode(7): the set-group-ID bit of a folder.
        if let Some(folder) =
            self.entry(parent)?.filter(|folder| folder.permissions.mode & libc::S_ISGID != 0)
        {
            permissions.gid = folder.permissions.gid;
            permissions.mode |= if kind == libc::S_IFDIR { libc::S_ISGID } else { 0 };
        }
        let node = if matches!(kind, libc::S_IFSOCK | libc::S_IFIFO) { self.node } else { 0 };
        let id = self.next_number()?;
        self.run(
            "INSERT INTO entries (id, parent, name, node, content) VALUES (?, ?, ?, ?, ?)",
            params![id, parent, name, node, target],
        )?;
        let (name, size) = (name.to_vec(), target.len() as u64);
        let mut entry = Entry {
            id,
            parent,
            name,
            permissions,
            size,
            mtime_ns: self.now_ns,
            version: id,
            ..Entry::default()
        };
        self.update(&mut entry)?;
        self.touch(parent)?;
        Ok(entry)
    }

    fn check_free(&self, parent: FileId, name: &[u8]) -> Result<()> {
        if join(&self.path(parent)?, name).len() > PATH_BYTES_MAX {
            let why = format!("a path on the mount has at most {PATH_BYTES_MAX} bytes");
            return Err(FileError::refused(libc::ENAMETOOLONG, why));
        }
        self.child(parent, name)?.map_or(Ok(()), |_| Err(Errno(libc::EEXIST)))
    }

    /// The folder of this path. Those that are missing are made.
    pub fn make_folders(&self, path: &[u8], permissions: Permissions) -> Result<FileId> {
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| match self.child(parent, name)? {
            Some(entry) if entry.is_folder() => Ok(entry.id),
            Some(_) => Err(Errno(libc::ENOTDIR)),
            None => Ok(self.insert(parent, name, permissions, b"")?.id),
        })
    }

    /// Stores all but its place and its content.
    pub fn update(&self, entry: &mut Entry) -> Result<()> {
        entry.ctime_ns = self.now_ns;
        let Entry {
            id,
            permissions: Permissions { mode, uid, gid },
            size,
            mtime_ns,
            ctime_ns,
            version,
            stamp,
            ..
        } = *entry;
        self.run(
            "UPDATE entries SET (mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp) = (?, ?, ?, ?, ?, ?, ?, ?)
             WHERE id = ?",
            params![mode, uid, gid, size.cast_signed(), mtime_ns, ctime_ns, version, stamp, id],
        )
        .map(drop)
    }

    fn touch(&self, folder: FileId) -> Result<()> {
        self.run(
            "UPDATE entries SET mtime_ns = ?1, ctime_ns = ?1 WHERE id = ?2",
            [self.now_ns, folder],
        )
        .map(drop)
    }

    /// `as_folder`: what the caller takes it for. Its kernel may know another entry of that name.
    pub fn remove(&self, entry: &Entry, as_folder: bool) -> Result<()> {
        if entry.is_folder() != as_folder {
            return Err(Errno(if as_folder { libc::ENOTDIR } else { libc::EISDIR }));
        }
        if !self.entries("parent = ? AND node IN (0, ?) LIMIT 1", [entry.id, self.node])?.is_empty()
        {
            return Err(Errno(libc::ENOTEMPTY));
        }
        // The sockets of other nodes go with their folder.
        for gone in self.entries("parent = ?", [entry.id])?.iter().chain([entry]) {
            self.run("UPDATE totals SET entries = entries - 1", [])?;
            self.place(gone, REMOVED, &gone.id.to_be_bytes())?;
        }
        Ok(())
    }

    /// The name must be free. Rule 31: each kernel has checked its own idea of the tree only.
    pub fn rename(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        if self.lineage(parent)?.iter().any(|folder| folder.id == entry.id) {
            return Err(Errno(libc::EINVAL));
        }
        self.check_free(parent, name)?;
        self.place(entry, parent, name)?;
        self.touch(parent)
    }

    fn place(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        self.run(
            "UPDATE entries SET parent = ?, name = ?, ctime_ns = ? WHERE id = ?",
            params![parent, name, self.now_ns, entry.id],
        )?;
        self.touch(entry.parent)
    }
}
