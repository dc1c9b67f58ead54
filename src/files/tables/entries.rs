//! The names of the tree, and what `stat` shows of each.

use crc_fast::{CrcAlgorithm, checksum};
use rusqlite::{Params, params};
use serde::{Deserialize, Serialize};

use super::schema::Tables;
use crate::error::FileError::{self, Errno};
use crate::error::Result;

pub type FileId = i64;

pub const ROOT: FileId = 1;

/// The parent of removed entries. They stay for a moment, for programs that have just looked them up.
pub(super) const REMOVED: FileId = 0;

/// Rule 50: the stamp of an entry whose database is being deleted.
pub const TOMBSTONE: i64 = i64::MIN;

/// A directory with more directories in it than this has the link count 1, as on ext4 beyond its own limit.
const SUBFOLDERS_COUNTED_MAX: u32 = 1000;

/// The mode of a row that is only a further name of a file. As on ext4, a file has at most 65,000 names.
const HARD_LINK: u32 = 0;
const HARD_LINKS_MAX: u32 = 64_999;

const ENTRIES_MAX: i64 = 10_000_000;
const NAME_BYTES_MAX: usize = 255;
pub(super) const PATH_BYTES_MAX: usize = 4095;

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
    /// The request or the draft that made this version recognises it by this number.
    pub stamp: i64,
    /// How many further names the file has.
    #[serde(skip)]
    pub hard_links: u32,
    /// The row of the name, if the file was found by one of these. `parent` and `name` are then those of that row.
    #[serde(skip)]
    pub link_row: Option<FileId>,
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

    pub fn is_tombstone(&self) -> bool {
        self.stamp == TOMBSTONE
    }
}

/// What a program may ask for, and a transaction may change.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Entry(FileId),
    Name(FileId, &'a [u8]),
    Listing(FileId),
}

impl Subject<'_> {
    /// The number by which nodes announce it to each other.
    pub fn key(self) -> u64 {
        match self {
            Self::Entry(id) => id.cast_unsigned(),
            Self::Listing(id) => !id.cast_unsigned(),
            Self::Name(parent, name) => {
                checksum(CrcAlgorithm::Crc64Nvme, name) ^ parent.cast_unsigned()
            }
        }
    }
}

/// The path of a name in a directory. That of the root directory is empty.
pub fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() }
}

impl Tables<'_> {
    pub(super) fn entries(&self, condition: &str, values: impl Params) -> Result<Vec<Entry>> {
        let columns = "id, parent, name, mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp";
        let links = if self.has_blocks() {
            "(SELECT count(*) FROM entries AS link WHERE link.mode = 0 AND link.version = entries.id)"
        } else {
            "0"
        };
        self.rows(
            &format!("SELECT {columns}, {links} FROM entries WHERE {condition}"),
            values,
            |row| {
                Ok(Entry {
                    id: row.get(0)?,
                    parent: row.get(1)?,
                    name: row.get(2)?,
                    permissions: Permissions {
                        mode: row.get(3)?,
                        uid: row.get(4)?,
                        gid: row.get(5)?,
                    },
                    size: row.get::<_, i64>(6)?.cast_unsigned(),
                    mtime_ns: row.get(7)?,
                    ctime_ns: row.get(8)?,
                    version: row.get(9)?,
                    stamp: row.get(10)?,
                    hard_links: row.get(11)?,
                    link_row: None,
                })
            },
        )
    }

    /// Gives the file in place of a row that is a further name of it.
    fn follow(&self, row: Entry) -> Result<Entry> {
        if row.permissions.mode != HARD_LINK {
            return Ok(row);
        }
        let file = self.entry(row.version)?.ok_or(Errno(libc::EIO))?;
        Ok(Entry { parent: row.parent, name: row.name, link_row: Some(row.id), ..file })
    }

    /// Also finds an entry that was removed a moment ago.
    pub fn entry(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entries("id = ?", [id])?.pop())
    }

    /// Finds an entry only if it still has a name.
    pub fn named(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entry(id)?.filter(|entry| !entry.is_removed()))
    }

    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Errno(libc::ENAMETOOLONG));
        }
        let mut rows = self.entries(
            "parent = ? AND name = ? AND +node IN (0, ?) ORDER BY node",
            params![parent, name, self.node],
        )?;
        rows.pop().map(|row| self.follow(row)).transpose()
    }

    pub fn children(&self, parent: FileId) -> Result<Vec<Entry>> {
        let rows = self.entries("parent = ? AND node IN (0, ?)", [parent, self.node])?;
        rows.into_iter().map(|row| self.follow(row)).collect()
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

    /// The regular file of this path.
    pub fn file_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        Ok(self.at(path)?.filter(Entry::is_file))
    }

    /// Any one of the entries in a directory.
    pub fn any_child(&self, parent: FileId) -> Result<Option<Entry>> {
        Ok(self.entries("parent = ? AND node IN (0, ?) LIMIT 1", [parent, self.node])?.pop())
    }

    /// Its own name, its `.`, and the `..` of each directory in it. Programs take 1 for "not counted" (ext4(5),
    /// `dir_nlink`).
    pub fn links_of_folder(&self, folder: FileId) -> u32 {
        let query = "SELECT count(*) FROM (
            SELECT 1 FROM entries INDEXED BY subfolders WHERE parent = ? AND mode & 61440 = 16384 LIMIT ?)";
        // A tree that version 0.1.0 changed last lacks the index.
        let count =
            self.value::<u32>(query, params![folder, SUBFOLDERS_COUNTED_MAX + 1]).ok().flatten();
        count.filter(|count| *count <= SUBFOLDERS_COUNTED_MAX).map_or(1, |count| count + 2)
    }

    fn announce(&self, subjects: &[Subject<'_>]) {
        self.changed.borrow_mut().extend(subjects.iter().map(|subject| subject.key()));
    }

    /// The ids and names of the directories that lead to the entry, followed by those of the entry itself. The root
    /// directory is left out.
    fn lineage(&self, mut id: FileId) -> Result<Vec<(FileId, Vec<u8>)>> {
        let mut lineage = Vec::new();
        while id != ROOT {
            if lineage.len() > PATH_BYTES_MAX {
                return Err(Errno(libc::ENAMETOOLONG));
            }
            let query = "SELECT parent, name FROM entries WHERE id = ?";
            let row: Option<(FileId, _)> = self.rows(query, [id], |row| row.try_into())?.pop();
            let named = row.filter(|(parent, _)| *parent != REMOVED);
            let (parent, name) = named.ok_or(Errno(libc::ENOENT))?;
            lineage.push((std::mem::replace(&mut id, parent), name));
        }
        lineage.reverse();
        Ok(lineage)
    }

    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        Ok(self.lineage(id)?.into_iter().map(|(_, name)| name).collect::<Vec<_>>().join(&b'/'))
    }

    pub fn content(&self, id: FileId) -> Result<Vec<u8>> {
        self.value("SELECT content FROM entries WHERE id = ?", [id])?.ok_or(Errno(libc::ESTALE))
    }

    /// `target` is the target of a symbolic link.
    pub fn insert(
        &self,
        parent: FileId,
        name: &[u8],
        permissions: Permissions,
        target: &[u8],
    ) -> Result<Entry> {
        self.insert_as(
            self.next_number()?,
            parent,
            name,
            self.inherit(parent, permissions)?,
            target,
        )
    }

    /// The permissions that a new entry gets in a directory. inode(7): the set-group-ID bit of a directory.
    pub fn inherit(&self, parent: FileId, mut permissions: Permissions) -> Result<Permissions> {
        if let Some(folder) =
            self.entry(parent)?.filter(|folder| folder.permissions.mode & libc::S_ISGID != 0)
        {
            let is_folder = permissions.mode & libc::S_IFMT == libc::S_IFDIR;
            permissions.gid = folder.permissions.gid;
            permissions.mode |= if is_folder { libc::S_ISGID } else { 0 };
        }
        Ok(permissions)
    }

    /// Like [`Self::insert`], with an id that was drawn earlier, and with exactly these permissions.
    pub fn insert_as(
        &self,
        id: FileId,
        parent: FileId,
        name: &[u8],
        permissions: Permissions,
        target: &[u8],
    ) -> Result<Entry> {
        self.check_insert(parent, name)?;
        self.run("UPDATE totals SET entries = entries + 1", [])?;
        let kind = permissions.mode & libc::S_IFMT;
        let node = if matches!(kind, libc::S_IFSOCK | libc::S_IFIFO) { self.node } else { 0 };
        self.run(
            "INSERT INTO entries (id, parent, name, node, content) VALUES (?, ?, ?, ?, ?)",
            params![id, parent, name, node, target],
        )?;
        let name = name.to_vec();
        let size = target.len() as u64;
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

    /// Gives a file a further name. Its row gets the id `row`. Returns the file under that name.
    pub fn link(&self, file: &Entry, row: FileId, parent: FileId, name: &[u8]) -> Result<Entry> {
        self.require_format_two(libc::EPERM, "hard links")?;
        if file.hard_links >= HARD_LINKS_MAX {
            return Err(Errno(libc::EMLINK));
        }
        let permissions = Permissions { mode: HARD_LINK, ..Permissions::default() };
        let row = self.insert_as(row, parent, name, permissions, b"")?;
        let mut row = Entry { version: file.id, ..row };
        self.update(&mut row)?;
        self.update(&mut file.clone())?;
        self.follow(row)
    }

    /// Removes one name of a file that has several. If that is the name in the file's own row, the file takes another
    /// one.
    fn unlink(&self, file: &Entry) -> Result<()> {
        let row = match file.link_row {
            Some(row) => self.entry(row)?,
            None => self.entries("mode = 0 AND version = ? LIMIT 1", [file.id])?.pop(),
        };
        let row = row.ok_or(Errno(libc::ENOENT))?;
        self.run("DELETE FROM entries WHERE id = ?", [row.id])?;
        self.run("UPDATE totals SET entries = entries - 1", [])?;
        if file.link_row.is_none() {
            return self.place(file, row.parent, &row.name);
        }
        self.update(&mut file.clone())?;
        self.touch(file.parent)
    }

    /// Fails if a new entry cannot have this name, or if the tree is full.
    pub fn check_insert(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.check_free(parent, name)?;
        if self.value("SELECT entries FROM totals", [])? >= Some(ENTRIES_MAX) {
            let why = format!(
                "the mount has {ENTRIES_MAX} files and directories, which is the limit; remove some"
            );
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        Ok(())
    }

    fn check_free(&self, parent: FileId, name: &[u8]) -> Result<()> {
        if join(&self.path(parent)?, name).len() > PATH_BYTES_MAX {
            let why = format!("a path on the mount has at most {PATH_BYTES_MAX} bytes");
            return Err(FileError::refused(libc::ENAMETOOLONG, why));
        }
        self.child(parent, name)?.map_or(Ok(()), |_| Err(Errno(libc::EEXIST)))
    }

    /// The directory of this path. Those that are missing are made.
    pub fn make_folders(&self, path: &[u8], permissions: Permissions) -> Result<FileId> {
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| match self.child(parent, name)? {
            Some(entry) if entry.is_folder() => Ok(entry.id),
            Some(_) => Err(Errno(libc::ENOTDIR)),
            None => Ok(self.insert(parent, name, permissions, b"")?.id),
        })
    }

    /// Stores all fields except the parent, the name and the content.
    pub fn update(&self, entry: &mut Entry) -> Result<()> {
        entry.ctime_ns = self.now_ns;
        if !entry.is_removed() {
            self.announce(&[Subject::Entry(entry.id), Subject::Name(entry.parent, &entry.name)]);
        }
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

    pub fn set_ctime(&self, id: FileId, ctime_ns: i64) -> Result<()> {
        self.run("UPDATE entries SET ctime_ns = ? WHERE id = ?", [ctime_ns, id]).map(drop)
    }

    fn touch(&self, folder: FileId) -> Result<()> {
        self.announce(&[Subject::Listing(folder)]);
        self.run(
            "UPDATE entries SET mtime_ns = ?1, ctime_ns = ?1 WHERE id = ?2",
            [self.now_ns, folder],
        )
        .map(drop)
    }

    /// `as_folder` is the kind that the caller expects. Its kernel may have cached another entry of that name.
    pub fn remove(&self, entry: &Entry, as_folder: bool) -> Result<()> {
        if entry.is_folder() != as_folder {
            return Err(Errno(if as_folder { libc::ENOTDIR } else { libc::EISDIR }));
        }
        if self.any_child(entry.id)?.is_some() {
            return Err(Errno(libc::ENOTEMPTY));
        }
        if entry.hard_links > 0 {
            return self.unlink(entry);
        }
        // The sockets of other nodes go with their directory.
        for gone in self.entries("parent = ?", [entry.id])?.iter().chain([entry]) {
            self.run("UPDATE totals SET entries = entries - 1", [])?;
            self.place(gone, REMOVED, &gone.id.to_be_bytes())?;
        }
        Ok(())
    }

    /// The name must be free. Rule 31: the checks are repeated here, because each kernel knows only its own view of the
    /// tree.
    pub fn rename(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        if self.lineage(parent)?.iter().any(|(id, _)| *id == entry.id) {
            return Err(Errno(libc::EINVAL));
        }
        self.check_free(parent, name)?;
        self.place(entry, parent, name)?;
        self.touch(parent)
    }

    /// Gives each of two entries the name of the other (`RENAME_EXCHANGE`).
    pub fn exchange(&self, one: &Entry, other: &Entry) -> Result<()> {
        if self.lineage(one.parent)?.iter().any(|(id, _)| *id == other.id)
            || self.lineage(other.parent)?.iter().any(|(id, _)| *id == one.id)
        {
            return Err(Errno(libc::EINVAL));
        }
        self.place(one, REMOVED, &one.id.to_be_bytes())?;
        self.place(other, one.parent, &one.name)?;
        self.place(one, other.parent, &other.name)
    }

    fn place(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        self.announce(&[
            Subject::Entry(entry.id),
            Subject::Name(entry.parent, &entry.name),
            Subject::Name(parent, name),
        ]);
        self.run(
            "UPDATE entries SET parent = ?, name = ?, ctime_ns = ? WHERE id = ?",
            params![parent, name, self.now_ns, entry.link_row.unwrap_or(entry.id)],
        )?;
        if entry.link_row.is_some() {
            self.set_ctime(entry.id, self.now_ns)?;
        }
        self.touch(entry.parent)
    }
}
