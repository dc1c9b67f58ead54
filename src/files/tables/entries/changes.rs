//! Makes, changes, moves and removes the rows of `entries`, the directory hierarchy of the mount.
//!
//! The table belongs to the *tree*, the replicated SQLite database of all ordinary files. [`Entries`] is that table
//! within one SQL transaction. A row has its directory (`parent`), its name and its attributes, and an [`Entry`] is a
//! row in memory. Its `version` rises with each new content, and its `stamp` lets a writer recognise its own change.
//! The table `totals` counts the entries. Two kinds of row are special:
//!
//! - A file with several names has one row of its own. Each further name is a *hard link*: a row with the mode 0, whose
//!   column `version` is reused for the id of the file's own row. After `ln a b`, say, `a` is row 7, and `b` is row 9
//!   with `version` 7. Looking up `b` gives an [`Entry`] with the `id` 7 and its attributes, the parent and name of row
//!   9, `link_row` 9, and `extra_names` 1.
//! - A removed entry stays for a moment under the parent [`REMOVED`], for programs that have just looked it up. Its
//!   name is then its id, because names must be unique.
//!
//! The methods repeat the kernel's checks, because another node may have changed the tree since the kernel looked. They
//! also note what they change ([`Entries::announce`]), for the caches of the other nodes.

use rusqlite::params;

use super::{Entries, HARD_LINK_MODE, PATH_BYTES_MAX};
use crate::error::FileError::{self, Errno};
use crate::error::Result;
use crate::tables::entry::REMOVED;
use crate::tables::{Entry, ExpectedKind, FileId, Permissions, ROOT, Subject, join};

/// As on ext4, a file has at most 65,000 names.
const HARD_LINKS_MAX: u32 = 64_999;

const ENTRIES_MAX: i64 = 10_000_000;

impl Entries<'_> {
    /// Notes that the transaction changes these subjects. The commit announces them to the other nodes, whose readers
    /// then wait for the change instead of using the old state.
    fn announce(&self, subjects: &[Subject<'_>]) {
        self.transaction.note_changed(subjects.iter().map(|subject| subject.key()));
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
        // A socket or a pipe works on one machine only, so only its own node sees it. All nodes see the node 0.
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
        let permissions = Permissions { mode: HARD_LINK_MODE, ..Permissions::default() };
        let row = self.insert_as(row, parent, name, permissions, b"")?;
        let mut row = Entry { version: file.id, ..row };
        self.update(&mut row)?;
        // This updates the file's change time.
        self.update(&mut file.clone())?;
        // This turns the link's row into the file's entry under the new name.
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
        // `lineage` lists the new parent and the directories above it.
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
                assert_eq!(
                    tables.entries().get_unless_removed(file.id).unwrap().is_some(),
                    others > 0
                );
            }
        }
    }
}
