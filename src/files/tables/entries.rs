//! The table `entries`, which is the directory hierarchy of the mount: one row for each name, with its attributes.
//!
//! The table belongs to the *tree*, the replicated SQLite database of all ordinary files. A row has its directory
//! (`parent`) and its name, and for a file the list of its *pieces* of 64 KiB. Some rows are special:
//!
//! - A file with several names has one row of its own. Each further name is a *hard link*: a row with the mode 0, whose
//!   column `version` is reused for the id of the file's own row. Most methods *follow* a hard link: they return the
//!   file's [`Entry`], with the link's parent and name, and with the link's id in `link_row`.
//! - A removed entry stays for a moment under the parent [`REMOVED`], for programs that have just looked it up. Its
//!   name is then its id, because names must be unique.
//! - A socket or a pipe works on one machine only. Its column `node` has that node's id, and no other node sees it. All
//!   other rows have the node 0. So the queries select `node IN (0, ?)`.
//! - The replicated databases of programs are stored elsewhere, but each has an entry. A deleted one can leave that
//!   entry behind as a *tombstone*, whose column `stamp` is [`TOMBSTONE`]. Listings skip it.
//!
//! The methods that change names repeat the kernel's checks, because another node may have changed the tree since the
//! kernel looked. They also note what they change ([`Entries::announce`]), for the caches of the other nodes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;

use rusqlite::{Params, params};

use super::entry::{
    Entry, ExpectedKind, FileId, Name, Permissions, REMOVED, ROOT, Subject, TOMBSTONE, join,
};
use super::layout::{PieceId, decode};
use super::schema::FILE_BYTES_MAX;
use super::transaction::Transaction;
use crate::error::FileError::{self, Errno};
use crate::error::Result;
use litefs_py_blocks::PIECE_BYTES;

/// A directory with more directories in it than this has the link count 1, as on ext4 beyond its own limit.
const SUBDIRECTORIES_COUNTED_MAX: u32 = 1000;

/// The mode of a row that is only a further name of a file.
const HARD_LINK: u32 = 0;
/// As on ext4, a file has at most 65,000 names.
const HARD_LINKS_MAX: u32 = 64_999;

const ENTRIES_MAX: i64 = 10_000_000;
const NAME_BYTES_MAX: usize = 255;
pub(super) const PATH_BYTES_MAX: usize = 4095;

/// The start of a query for entries, with the count of their hard links.
///
/// A unary `+` removes a column's type affinity. With the integer affinity of `id`, SQLite would scan the whole index
/// of links instead of searching it (`datatype3.html`, 4.2).
const SELECT: &str =
    "SELECT id, parent, name, mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp,
    (SELECT count(*) FROM entries AS link WHERE link.mode = 0 AND link.version = +entries.id)
    FROM entries WHERE";

/// The query for a page of a listing. `own` is the row of a name, and `file` is the row that it refers to if it is a
/// hard link. The query counts no links, so each row costs the same.
const LIST: &str = "SELECT own.name, coalesce(file.id, own.id), coalesce(file.mode, own.mode)
    FROM entries AS own LEFT JOIN entries AS file ON own.mode = 0 AND file.id = own.version
    WHERE own.parent = ? AND own.name > ? AND own.name <= ? AND +own.node IN (0, ?) AND own.stamp IS NOT ?
    ORDER BY own.name LIMIT ?";

/// Returns the id of the file if this row is a hard link to one.
fn linked_file(row: &Entry) -> Option<FileId> {
    (row.permissions.mode == HARD_LINK).then_some(row.version)
}

/// Returns `file` as it appears under the name of the hard link `row`.
fn under_name_of(row: Entry, file: &Entry) -> Entry {
    Entry { parent: row.parent, name: row.name, link_row: Some(row.id), ..*file }
}

/// The table `entries`.
pub struct Entries<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    /// Returns the rows that meet an SQL condition, without following hard links.
    pub(super) fn select(&self, condition: &str, values: impl Params) -> Result<Vec<Entry>> {
        self.transaction.rows(&format!("{SELECT} {condition}"), values, |row| {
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
                extra_names: row.get(11)?,
                link_row: None,
            })
        })
    }

    /// Returns the file of a hard link, under the link's name. Any other row is returned as it is.
    fn follow(&self, row: Entry) -> Result<Entry> {
        match linked_file(&row) {
            Some(file) => Ok(under_name_of(row, &self.get(file)?.ok_or(Errno(libc::EIO))?)),
            None => Ok(row),
        }
    }

    /// Returns the entry with this id, even if it was removed a moment ago.
    pub fn get(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.select("id = ?", [id])?.pop())
    }

    /// Finds an entry only if it still has a name.
    pub fn named(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.get(id)?.filter(|entry| !entry.is_removed()))
    }

    /// Returns the entry of a name in a directory, following a hard link.
    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        self.row_named(parent, name)?.map(|row| self.follow(row)).transpose()
    }

    /// Like [`Self::child`], but for a hard link, it first asks `cached_entry` for the linked file. Reading that file's
    /// row would count all its links again.
    pub fn child_with_cache(
        &self,
        parent: FileId,
        name: &[u8],
        cached_entry: impl FnOnce(FileId) -> Option<Entry>,
    ) -> Result<Option<Entry>> {
        let Some(row) = self.row_named(parent, name)? else { return Ok(None) };
        match linked_file(&row).and_then(cached_entry) {
            Some(file) => Ok(Some(under_name_of(row, &file))),
            None => self.follow(row).map(Some),
        }
    }

    /// Returns the row of a name, without following a hard link. This node's socket or pipe hides a file of the same
    /// name.
    pub fn row_named(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Errno(libc::ENAMETOOLONG));
        }
        let mut rows = self.select(
            "parent = ? AND name = ? AND +node IN (0, ?) ORDER BY node",
            params![parent, name, self.transaction.node()],
        )?;
        // The row with the node 0 sorts first, so the last row is this node's own if there is one.
        Ok(rows.pop())
    }

    /// Like [`Self::child`], but a missing name is ENOENT.
    pub fn existing_by_name(&self, name: &Name) -> Result<Entry> {
        self.child(name.parent, &name.name)?.ok_or(Errno(libc::ENOENT))
    }

    /// Returns all entries of a directory, following hard links.
    pub fn children(&self, parent: FileId) -> Result<Vec<Entry>> {
        let rows =
            self.select("parent = ? AND node IN (0, ?)", [parent, self.transaction.node()])?;
        // Each linked file is read only once, however many of its names the directory has.
        let mut linked_files = BTreeMap::new();
        let follow = |row: Entry| {
            let Some(id) = linked_file(&row) else { return Ok(row) };
            let file = match linked_files.entry(id) {
                MapEntry::Occupied(cached) => cached.into_mut(),
                MapEntry::Vacant(new) => new.insert(self.get(id)?.ok_or(Errno(libc::EIO))?),
            };
            Ok(under_name_of(row, file))
        };
        rows.into_iter().map(follow).collect()
    }

    /// Returns the first `count` names that sort after `after`, up to and including `last`, each with the id and the
    /// mode of its file. Tombstones are left out.
    pub fn list(
        &self,
        parent: FileId,
        (after, last): (&[u8], &[u8]),
        count: u32,
    ) -> Result<Vec<(Vec<u8>, FileId, u32)>> {
        let values = params![parent, after, last, self.transaction.node(), TOMBSTONE, count];
        self.transaction.rows(LIST, values, |row| row.try_into())
    }

    /// Returns the name that sorts last in a directory, or an empty name if there is none.
    pub fn last_name(&self, parent: FileId) -> Result<Vec<u8>> {
        let query = "SELECT name FROM entries WHERE parent = ? ORDER BY name DESC LIMIT 1";
        Ok(self.transaction.value(query, [parent])?.unwrap_or_default())
    }

    /// Returns the entry at a path, which is relative to the root directory.
    pub fn at(&self, path: &[u8]) -> Result<Option<Entry>> {
        let mut entry: Option<Entry> = None;
        for name in path.split(|byte| *byte == b'/') {
            entry = self.child(entry.map_or(ROOT, |directory| directory.id), name)?;
            if entry.is_none() {
                break;
            }
        }
        Ok(entry)
    }

    /// The regular file of this path.
    pub fn file_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        Ok(self.at(path)?.filter(Entry::is_file))
    }

    /// Any one of the entries in a directory.
    pub fn any_child(&self, parent: FileId) -> Result<Option<Entry>> {
        Ok(self
            .select("parent = ? AND node IN (0, ?) LIMIT 1", [parent, self.transaction.node()])?
            .pop())
    }

    /// Returns the link count of a directory: its own name, its `.`, and the `..` of each directory in it. It is 1 if
    /// there are too many or the query fails, which programs take for "not counted" (ext4(5), `dir_nlink`).
    pub fn links_of_directory(&self, directory: FileId) -> u32 {
        // 61440 is `S_IFMT`, and 16384 is `S_IFDIR`.
        let query = "SELECT count(*) FROM (
            SELECT 1 FROM entries INDEXED BY subfolders WHERE parent = ? AND mode & 61440 = 16384 LIMIT ?)";
        let count = self
            .transaction
            .value::<u32>(query, params![directory, SUBDIRECTORIES_COUNTED_MAX + 1])
            .ok()
            .flatten();
        count.filter(|count| *count <= SUBDIRECTORIES_COUNTED_MAX).map_or(1, |count| count + 2)
    }

    /// Notes that the transaction changes these subjects. The commit announces them to the other nodes, whose readers
    /// then wait for the change instead of using the old state.
    fn announce(&self, subjects: &[Subject<'_>]) {
        self.transaction.note_changed(subjects.iter().map(|subject| subject.key()));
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
            let row: Option<(FileId, _)> =
                self.transaction.rows(query, [id], |row| row.try_into())?.pop();
            let named = row.filter(|(parent, _)| *parent != REMOVED);
            let (parent, name) = named.ok_or(Errno(libc::ENOENT))?;
            lineage.push((id, name));
            id = parent;
        }
        lineage.reverse();
        Ok(lineage)
    }

    /// Returns the path of an entry, relative to the root directory. It fails with ENOENT if the entry is removed.
    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        Ok(self.lineage(id)?.into_iter().map(|(_, name)| name).collect::<Vec<_>>().join(&b'/'))
    }

    /// The paths of all names of a file.
    pub fn paths(&self, file: &Entry) -> Result<Vec<Vec<u8>>> {
        let mut paths = vec![self.path(file.id)?];
        if file.extra_names > 0 {
            let query = "SELECT parent, name FROM entries WHERE mode = 0 AND version = ?";
            let names: Vec<(FileId, Vec<u8>)> =
                self.transaction.rows(query, [file.id], |row| row.try_into())?;
            let mut directory_paths = BTreeMap::new();
            for (parent, name) in names {
                let directory = match directory_paths.entry(parent) {
                    MapEntry::Occupied(cached) => cached.into_mut(),
                    MapEntry::Vacant(new) => new.insert(self.path(parent)?),
                };
                paths.push(join(directory, &name));
            }
        }
        Ok(paths)
    }

    /// The files that have several names.
    pub fn linked_files(&self) -> Result<Vec<Entry>> {
        self.select("id IN (SELECT version FROM entries WHERE mode = 0)", [])
    }

    /// Returns the column `content`: the target of a symbolic link, or the encoded list of a file's pieces.
    pub fn content(&self, id: FileId) -> Result<Vec<u8>> {
        self.transaction
            .value("SELECT content FROM entries WHERE id = ?", [id])?
            .ok_or(Errno(libc::ESTALE))
    }

    /// The ids of the pieces of a file.
    pub fn pieces(&self, file: FileId) -> Result<Vec<PieceId>> {
        Ok(decode(&self.content(file)?, (FILE_BYTES_MAX / PIECE_BYTES) as usize))
    }

    /// Makes a new entry with a new id. `target` is the target of a symbolic link, and otherwise empty.
    pub fn insert(
        &self,
        parent: FileId,
        name: &[u8],
        permissions: Permissions,
        target: &[u8],
    ) -> Result<Entry> {
        self.insert_as(
            self.transaction.next_number()?,
            parent,
            name,
            self.inherit(parent, permissions)?,
            target,
        )
    }

    /// Returns the permissions that a new entry gets in a directory, which differ if that has the set-group-ID bit
    /// (inode(7)).
    pub fn inherit(&self, parent: FileId, mut permissions: Permissions) -> Result<Permissions> {
        if let Some(directory) =
            self.get(parent)?.filter(|directory| directory.permissions.mode & libc::S_ISGID != 0)
        {
            let is_directory = permissions.mode & libc::S_IFMT == libc::S_IFDIR;
            permissions.gid = directory.permissions.gid;
            permissions.mode |= if is_directory { libc::S_ISGID } else { 0 };
        }
        Ok(permissions)
    }

    /// Like [`Self::insert`], with an id that was allocated earlier, and with exactly these permissions.
    pub fn insert_as(
        &self,
        id: FileId,
        parent: FileId,
        name: &[u8],
        permissions: Permissions,
        target: &[u8],
    ) -> Result<Entry> {
        self.check_insert(parent, name)?;
        self.transaction.run("UPDATE totals SET entries = entries + 1", [])?;
        let kind = permissions.mode & libc::S_IFMT;
        let node = if matches!(kind, libc::S_IFSOCK | libc::S_IFIFO) {
            self.transaction.node()
        } else {
            0
        };
        // The `update` below fills in the other columns.
        self.transaction.run(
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
            mtime_ns: self.transaction.now_ns(),
            // Ids and versions come from the same counter, so each later version is higher.
            version: id,
            ..Entry::default()
        };
        self.update(&mut entry)?;
        self.touch(parent)?;
        Ok(entry)
    }

    /// Gives a file a further name. Its row gets the id `row`. Returns the file under that name.
    pub fn link(&self, file: &Entry, row: FileId, parent: FileId, name: &[u8]) -> Result<Entry> {
        if file.extra_names >= HARD_LINKS_MAX {
            return Err(Errno(libc::EMLINK));
        }
        let permissions = Permissions { mode: HARD_LINK, ..Permissions::default() };
        let row = self.insert_as(row, parent, name, permissions, b"")?;
        let mut row = Entry { version: file.id, ..row };
        self.update(&mut row)?;
        // This updates the file's change time.
        self.update(&mut file.clone())?;
        self.follow(row)
    }

    /// Removes the name under which `file` was found, if the file has several.
    ///
    /// The file's own row has to stay, because its id identifies the file. So if the name is that of the own row, any
    /// one hard link is deleted instead, and the own row takes over its name.
    fn remove_one_of_several_names(&self, file: &Entry) -> Result<()> {
        let link = match file.link_row {
            Some(row) => self.get(row)?,
            None => self.select("mode = 0 AND version = ? LIMIT 1", [file.id])?.pop(),
        };
        let link = link.ok_or(Errno(libc::ENOENT))?;
        self.transaction.run("DELETE FROM entries WHERE id = ?", [link.id])?;
        self.transaction.run("UPDATE totals SET entries = entries - 1", [])?;
        if file.link_row.is_none() {
            return self.move_row(file, link.parent, &link.name);
        }
        // This updates the file's change time.
        self.update(&mut file.clone())?;
        self.touch(file.parent)
    }

    /// Fails if a new entry cannot have this name, or if the tree is full.
    pub fn check_insert(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.check_free(parent, name)?;
        let entries: Option<i64> = self.transaction.value("SELECT entries FROM totals", [])?;
        if entries.is_some_and(|entries| entries >= ENTRIES_MAX) {
            let why = format!(
                "the mount has {ENTRIES_MAX} files and directories, which is the limit; remove some"
            );
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        Ok(())
    }

    /// Fails if the directory is removed, the path would be too long, or the name is taken.
    fn check_free(&self, parent: FileId, name: &[u8]) -> Result<()> {
        if join(&self.path(parent)?, name).len() > PATH_BYTES_MAX {
            let why = format!("a path on the mount has at most {PATH_BYTES_MAX} bytes");
            return Err(FileError::refused(libc::ENAMETOOLONG, why));
        }
        self.child(parent, name)?.map_or(Ok(()), |_| Err(Errno(libc::EEXIST)))
    }

    /// Returns the id of the directory at this path, and makes the missing directories on it, like `mkdir -p`.
    pub fn make_directories(&self, path: &[u8], permissions: Permissions) -> Result<FileId> {
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| match self.child(parent, name)? {
            Some(entry) if entry.is_directory() => Ok(entry.id),
            Some(_) => Err(Errno(libc::ENOTDIR)),
            None => Ok(self.insert(parent, name, permissions, b"")?.id),
        })
    }

    /// Stores all fields except the parent, the name and the content, and sets the change time to now.
    pub fn update(&self, entry: &mut Entry) -> Result<()> {
        entry.ctime_ns = self.transaction.now_ns();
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
        self.transaction.run(
            "UPDATE entries SET (mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp) = (?, ?, ?, ?, ?, ?, ?, ?)
             WHERE id = ?",
            params![mode, uid, gid, size.cast_signed(), mtime_ns, ctime_ns, version, stamp, id],
        )
        .map(drop)
    }

    pub fn set_ctime(&self, id: FileId, ctime_ns: i64) -> Result<()> {
        self.transaction
            .run("UPDATE entries SET ctime_ns = ? WHERE id = ?", [ctime_ns, id])
            .map(drop)
    }

    /// Sets the times of a directory whose names have changed.
    fn touch(&self, directory: FileId) -> Result<()> {
        self.announce(&[Subject::Listing(directory)]);
        self.transaction
            .run(
                "UPDATE entries SET mtime_ns = ?1, ctime_ns = ?1 WHERE id = ?2",
                [self.transaction.now_ns(), directory],
            )
            .map(drop)
    }

    /// Removes the name under which `entry` was found, which must be of the `expected` kind, and empty if it is a
    /// directory.
    pub fn remove(&self, entry: &Entry, expected: ExpectedKind) -> Result<()> {
        if ExpectedKind::for_entry(entry) != expected {
            return Err(Errno(if entry.is_directory() { libc::EISDIR } else { libc::ENOTDIR }));
        }
        if self.any_child(entry.id)?.is_some() {
            return Err(Errno(libc::ENOTEMPTY));
        }
        if entry.extra_names > 0 {
            return self.remove_one_of_several_names(entry);
        }
        // A directory that looks empty here may still have sockets or pipes of other nodes. They are removed with it.
        for removed in self.select("parent = ?", [entry.id])?.iter().chain([entry]) {
            self.transaction.run("UPDATE totals SET entries = entries - 1", [])?;
            self.move_row(removed, REMOVED, &removed.id.to_be_bytes())?;
        }
        Ok(())
    }

    /// Moves an entry to a name that must be free.
    ///
    /// It refuses to move a directory into itself. The kernel checks that too, but two nodes can move two directories
    /// into each other at the same time.
    pub fn rename(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        if self.lineage(parent)?.iter().any(|(id, _)| *id == entry.id) {
            cov_mark::hit!(move_into_itself_is_refused);
            return Err(Errno(libc::EINVAL));
        }
        self.check_free(parent, name)?;
        self.move_row(entry, parent, name)?;
        self.touch(parent)
    }

    /// Gives each of two entries the name of the other (`RENAME_EXCHANGE`).
    pub fn exchange(&self, one: &Entry, other: &Entry) -> Result<()> {
        if self.lineage(one.parent)?.iter().any(|(id, _)| *id == other.id)
            || self.lineage(other.parent)?.iter().any(|(id, _)| *id == one.id)
        {
            return Err(Errno(libc::EINVAL));
        }
        // Park `one` among the removed entries, so that its name is free for `other`.
        self.move_row(one, REMOVED, &one.id.to_be_bytes())?;
        self.move_row(other, one.parent, &one.name)?;
        self.move_row(one, other.parent, &other.name)
    }

    /// Changes the parent and the name of the row under which `entry` was found, without any check. It also updates the
    /// entry's change time, and the times of its old directory.
    fn move_row(&self, entry: &Entry, parent: FileId, name: &[u8]) -> Result<()> {
        self.announce(&[
            Subject::Entry(entry.id),
            Subject::Name(entry.parent, &entry.name),
            Subject::Name(parent, name),
        ]);
        self.transaction.run(
            "UPDATE entries SET parent = ?, name = ?, ctime_ns = ? WHERE id = ?",
            params![parent, name, self.transaction.now_ns(), entry.link_row.unwrap_or(entry.id)],
        )?;
        if entry.link_row.is_some() {
            self.set_ctime(entry.id, self.transaction.now_ns())?;
        }
        self.touch(entry.parent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};

    /// Each of these changes was valid for the kernel that asked for it.
    #[test]
    fn a_change_that_conflicts_with_another_nodes_change_is_refused() {
        cov_mark::check!(move_into_itself_is_refused);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [a, b] =
            [b"a", b"b"].map(|name| tables.entries().insert(ROOT, name, DIRECTORY, b"").unwrap());
        assert_eq!(
            tables.entries().insert(ROOT, b"a", FILE, b"").unwrap_err().errno(),
            libc::EEXIST
        );
        tables.entries().rename(&a, b.id, b"a").unwrap();
        assert_eq!(tables.entries().rename(&b, a.id, b"b").unwrap_err().errno(), libc::EINVAL);
        assert_eq!(
            tables.entries().remove(&b, ExpectedKind::Directory).unwrap_err().errno(),
            libc::ENOTEMPTY
        );
        assert_eq!(
            tables.entries().remove(&a, ExpectedKind::File).unwrap_err().errno(),
            libc::EISDIR
        );
        tables.entries().remove(&a, ExpectedKind::Directory).unwrap();
        assert_eq!(
            tables.entries().insert(a.id, b"new", FILE, b"").unwrap_err().errno(),
            libc::ENOENT
        );
    }

    #[test]
    fn a_full_tree_and_a_later_format_are_refused() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        tables.transaction().run("UPDATE totals SET entries = 9999999, format = 4", []).unwrap();
        let last = tables.entries().insert(ROOT, b"last", FILE, b"").unwrap();
        assert_eq!(
            tables.entries().insert(ROOT, b"more", FILE, b"").unwrap_err().errno(),
            libc::ENOSPC
        );
        tables.entries().remove(&last, ExpectedKind::File).unwrap();
        tables.entries().insert(ROOT, b"more", FILE, b"").unwrap();
    }

    #[test]
    fn reading_a_name_costs_the_same_however_many_links_and_names_there_are() {
        let steps = [20, 200].map(|count| {
            let sql = tree();
            let tables = on(&sql, 1, 0);
            let entries = tables.entries();
            let file = entries.insert(ROOT, b"file", FILE, b"").unwrap();
            for number in 0..count {
                let name = format!("{number:03}");
                entries.link(&file, tables.next_number().unwrap(), ROOT, name.as_bytes()).unwrap();
            }
            let listed = entries.list(ROOT, (b"004", b"file"), 2).unwrap();
            assert_eq!(listed, [b"005", b"006"].map(|name| (name.to_vec(), file.id, FILE.mode)));
            entries.select("id = +?", [ROOT]).unwrap();
            [LIST, &format!("{SELECT} id = +?")].map(|query| {
                sql.prepare_cached(query).unwrap().get_status(rusqlite::StatementStatus::VmStep)
            })
        });
        assert!(!steps[0].contains(&0) && steps[0] == steps[1], "{steps:?}");
    }

    #[test]
    fn a_listing_lacks_tombstones_and_the_sockets_of_other_nodes() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let entries = tables.entries();
        let gone = entries.insert(ROOT, b"gone", FILE, b"").unwrap();
        entries.update(&mut Entry { stamp: TOMBSTONE, ..gone }).unwrap();
        let socket = Permissions { mode: libc::S_IFSOCK, ..FILE };
        on(&sql, 2, 0).entries().insert(ROOT, b"other", socket, b"").unwrap();
        let own = entries.insert(ROOT, b"own", socket, b"").unwrap();
        let last = entries.last_name(ROOT).unwrap();
        assert_eq!(entries.list(ROOT, (b"", &last), 9).unwrap(), [(own.name, own.id, socket.mode)]);
    }

    #[test]
    fn a_file_stays_until_its_last_name_is_removed() {
        for order in [[b"a", b"b", b"c"], [b"c", b"a", b"b"], [b"b", b"c", b"a"]] {
            let sql = tree();
            let tables = on(&sql, 1, 0);
            let file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
            for name in [b"b", b"c"] {
                assert_eq!(
                    tables
                        .entries()
                        .link(&file, tables.next_number().unwrap(), ROOT, name)
                        .unwrap()
                        .id,
                    file.id
                );
            }
            for (name, others) in order.into_iter().zip([2, 1, 0]) {
                let found = tables.entries().child(ROOT, name).unwrap().unwrap();
                assert_eq!((found.id, found.extra_names), (file.id, others));
                tables.entries().remove(&found, ExpectedKind::File).unwrap();
                assert_eq!(tables.entries().children(ROOT).unwrap().len(), others as usize);
                assert_eq!(tables.entries().named(file.id).unwrap().is_some(), others > 0);
            }
        }
    }
}
