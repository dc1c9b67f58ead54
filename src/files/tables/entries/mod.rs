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
//! - The replicated databases of programs are stored elsewhere, but each has an entry for its permissions. That becomes
//!   a *tombstone* before the database is deleted, so that it never shows as an empty file: its column `stamp`, which
//!   otherwise identifies the last writer, gets [`TOMBSTONE`]. Only [`Entries::list`] skips tombstones.
//!
//! This file reads the table, and [`changes`] writes it.

mod changes;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;

use rusqlite::{Params, params};

use super::entry::{Entry, FileId, Name, REMOVED, ROOT, TOMBSTONE, join};
use super::layout::{PieceId, decode};
use super::permissions::Permissions;
use super::schema::FILE_BYTES_MAX;
use super::transaction::Transaction;
use crate::error::FileError::Errno;
use crate::error::Result;
use litefs_py_blocks::PIECE_BYTES;

/// A directory with more directories in it than this has the link count 1, as on ext4 beyond its own limit.
const SUBDIRECTORIES_COUNTED_MAX: u32 = 1000;

/// The mode of a row that is only a further name of a file. The queries have it as `mode = 0`.
const HARD_LINK_MODE: u32 = 0;

const NAME_BYTES_MAX: usize = 255;
pub(super) const PATH_BYTES_MAX: usize = 4095;

/// The start of a query for entries, with the count of their hard links.
///
/// The unary `+` removes the integer affinity of `id`, with which SQLite would scan the whole index of links instead of
/// searching it (`datatype3.html`, 4.2). In other queries, `+node` keeps SQLite from using an index for that condition.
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
    (row.permissions.mode == HARD_LINK_MODE).then_some(row.version)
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

    /// Returns the entry with this id, if it still has a name.
    pub fn get_unless_removed(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.get(id)?.filter(|entry| !entry.is_removed()))
    }

    /// Returns the entry of a name in a directory, following a hard link.
    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        self.child_row(parent, name)?.map(|row| self.follow(row)).transpose()
    }

    /// Like [`Self::child`], but for a hard link, it first asks `cached_entry` for the linked file. Reading that file's
    /// row would count all its links again.
    pub fn child_with_cache(
        &self,
        parent: FileId,
        name: &[u8],
        cached_entry: impl FnOnce(FileId) -> Option<Entry>,
    ) -> Result<Option<Entry>> {
        let Some(row) = self.child_row(parent, name)? else { return Ok(None) };
        match linked_file(&row).and_then(cached_entry) {
            Some(file) => Ok(Some(under_name_of(row, &file))),
            None => self.follow(row).map(Some),
        }
    }

    /// Returns the row of a name, without following a hard link. This node's socket or pipe hides a file of the same
    /// name.
    pub fn child_row(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, on, tree};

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
}
