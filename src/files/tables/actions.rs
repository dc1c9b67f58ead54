//! The changes of files as data: each [`Action`] describes one step, such as a rename or a new version of a file.
//!
//! All files are rows of the *tree*, a replicated SQLite database. Where only one node may write a directory, it
//! replicates a change as a [record](crate::records), a list of actions that every node applies to its own tree. So an
//! action carries all ids and numbers that it needs, and reads nothing but the tables. It has the same effect on each
//! node, even if the tree has changed elsewhere, or the content was moved. The encoding is a part of the wire format.
//!
//! A record is *lost*, and never takes effect, if its node loses the right to write the directory before a quorum has
//! it. The content that it wrote is then saved in `lost+found`. The fields marked "for lost records" serve only that.
//!
//! A file's content is a list of *pieces* of 64 KiB. A *stamp* is a number that a request stores in the entry that it
//! changes. A retry of the request finds its stamp there, and so knows that the change is made already. The retry
//! has to make that comparison itself, before it performs an action.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::contents::Contents;
use super::entries::Entries;
use super::entry::{Entry, ExpectedKind, FileId, Name};
use super::layout::{HOLE, PieceId};
use super::patch::Patch;
use super::permissions::Permissions;
use super::pieces::Pieces;
use super::schema::check_size;
use super::transaction::Transaction;
use super::xattrs::Xattrs;
use crate::error::FileError::Errno;
use crate::error::Result;
use litefs_py_blocks::PIECE_BYTES;

/// One step of a change of the tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Makes a new entry. `target` is the target of a symbolic link.
    Make { id: FileId, name: Name, permissions: Permissions, target: Vec<u8>, stamp: i64 },
    /// Adds `name` as a hard link to `file`. Each name has a row in the table of entries, and `row` is the new one's id.
    Link { file: FileId, row: FileId, name: Name },
    /// Removes a name. For lost records, `last_of` is the file's id if this is its last name: what earlier lost records
    /// wrote to that file need not be saved.
    Remove { name: Name, expected: ExpectedKind, last_of: Option<FileId> },
    /// Renames an entry. The new name must be free.
    Rename { from: Name, to: Name },
    /// Swaps two names, and gives the entry at `one` this stamp.
    Exchange { one: Name, other: Name, stamp: i64 },
    /// Changes the mode, the owner or the modification time.
    Attributes { id: FileId, new: NewAttributes },
    /// Sets an extended attribute, or removes it if there is no value. `must_exist` is the condition of `XATTR_REPLACE`
    /// (true) or `XATTR_CREATE` (false).
    Xattr { id: FileId, name: Vec<u8>, value: Option<Vec<u8>>, must_exist: Option<bool> },
    /// Gives a file its next version.
    Content(NewContent),
}

impl Action {
    /// Whether an existing entry may lose its path, or get another one.
    pub fn changes_paths(&self) -> bool {
        match self {
            Self::Remove { .. } | Self::Rename { .. } | Self::Exchange { .. } => true,
            Self::Make { .. }
            | Self::Link { .. }
            | Self::Attributes { .. }
            | Self::Xattr { .. }
            | Self::Content(_) => false,
        }
    }
}

/// The attributes that a call sets. `None` leaves one as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewAttributes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mtime_ns: Option<i64>,
}

impl NewAttributes {
    /// Whether it sets the mode, the owner or the group.
    pub(crate) fn sets_permissions(self) -> bool {
        self.mode.is_some() || self.uid.is_some() || self.gid.is_some()
    }

    pub(crate) fn apply_to(self, entry: &mut Entry) {
        let Permissions { mode, uid, gid } = entry.permissions;
        // The kind of file stays, and only the permission bits change.
        let mode = self.mode.map_or(mode, |bits| entry.kind() | (bits & 0o7777));
        entry.permissions =
            Permissions { mode, uid: self.uid.unwrap_or(uid), gid: self.gid.unwrap_or(gid) };
        entry.mtime_ns = self.mtime_ns.unwrap_or(entry.mtime_ns);
    }
}

/// The next version of a file, by the pieces in which it differs from the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContent {
    /// The file afterwards. Only the id, version, size, modification time, stamp and permissions count.
    pub entry: Entry,
    /// For lost records: the version to which `pieces` apply. While records take effect, nobody else writes the file.
    pub previous_version: i64,
    /// Whether the permissions in `entry` apply. Otherwise the file keeps those that it has.
    pub sets_permissions: bool,
    /// The writer has only appended. The tree notes that under the entry's stamp, so that a retry appends nothing
    /// twice.
    pub is_appended: bool,
    /// The changed pieces, each with its index in the file.
    pub pieces: Vec<(usize, NewPiece)>,
    /// For lost records: the file's path, under which the content goes to `lost+found`.
    pub path: Vec<u8>,
}

/// The new content of one piece.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewPiece {
    /// All zeros, which are not stored.
    Hole,
    /// All bytes of the piece. Equal pieces are shared, so the tree may have one with this id and these bytes already.
    Whole { id: PieceId, bytes: Bytes },
    /// The differences from the piece that the file has at this index.
    Patch { id: PieceId, patch: Patch },
}

/// Applies actions to the tables that they concern.
pub struct Actions<'a> {
    entries: Entries<'a>,
    pieces: Pieces<'a>,
    contents: Contents<'a>,
    xattrs: Xattrs<'a>,
}

impl<'a> Actions<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self {
            entries: Entries::new(transaction),
            pieces: Pieces::new(transaction),
            contents: Contents::new(transaction),
            xattrs: Xattrs::new(transaction),
        }
    }

    /// Applies one action. After an error, the caller has to roll back.
    pub fn apply(&self, action: &Action) -> Result<()> {
        match action {
            Action::Make { id, name, permissions, target, stamp } => {
                // A node of release 0.3 may send this action twice, because it did not note which new names it had
                // committed.
                if self.entries.get(*id)?.is_some() {
                    return Ok(());
                }
                let entry =
                    self.entries.insert_as(*id, name.parent, &name.name, *permissions, target)?;
                self.entries.update(&mut Entry { stamp: *stamp, ..entry })
            }
            Action::Link { file, row, name } => {
                let file = self.entries.get_unless_removed(*file)?.ok_or(Errno(libc::ENOENT))?;
                self.entries.link(&file, *row, name.parent, &name.name).map(drop)
            }
            Action::Remove { name, expected, .. } => {
                let entry = self.entries.existing_by_name(name)?;
                // A deleted database can leave its entry behind, marked as a tombstone. No program sees such entries.
                // So if `entry` is a directory, its tombstones are removed first, and do not make it count as not
                // empty.
                while let Some(tombstone) =
                    self.entries.any_child(entry.id)?.filter(Entry::is_tombstone)
                {
                    self.entries.remove(&tombstone, ExpectedKind::File)?;
                }
                self.entries.remove(&entry, *expected)
            }
            Action::Rename { from, to } => {
                self.entries.rename(&self.entries.existing_by_name(from)?, to.parent, &to.name)
            }
            Action::Exchange { one, other, stamp } => {
                let one = self.entries.existing_by_name(one)?;
                self.entries.update(&mut Entry { stamp: *stamp, ..one.clone() })?;
                self.entries.exchange(&one, &self.entries.existing_by_name(other)?)
            }
            Action::Attributes { id, new } => {
                // Here and below, the entry of a removed file may be gone already. There is nothing to change then.
                let Some(mut entry) = self.entries.get(*id)? else { return Ok(()) };
                new.apply_to(&mut entry);
                self.entries.update(&mut entry)
            }
            Action::Xattr { id, name, value, must_exist } => {
                let Some(mut entry) = self.entries.get(*id)? else { return Ok(()) };
                self.xattrs.set(&mut entry, (name, value.as_deref()), *must_exist)
            }
            Action::Content(content) => self.apply_content(content),
        }
    }

    fn apply_content(&self, content: &NewContent) -> Result<()> {
        let Entry { id, version, size, mtime_ns, stamp, permissions, .. } = content.entry;
        // The file may have been removed by a change that was under way.
        let Some(old) = self.entries.get(id)? else { return Ok(()) };
        let pieces = self.store_content(content, self.entries.pieces(id)?)?;
        self.contents.set_pieces(id, &pieces)?;
        if content.is_appended {
            self.contents.note_appended(id, stamp, size)?;
        }
        let permissions = if content.sets_permissions { permissions } else { old.permissions };
        self.entries.update(&mut Entry { permissions, size, mtime_ns, version, stamp, ..old })
    }

    /// Stores the changed pieces. Returns the ids of the whole new content, given those of the `previous` version.
    pub fn store_content(
        &self,
        content: &NewContent,
        previous: Vec<PieceId>,
    ) -> Result<Vec<PieceId>> {
        check_size(content.entry.size)?;
        let mut pieces = previous;
        pieces.resize(content.entry.size.div_ceil(PIECE_BYTES) as usize, HOLE);
        for (index, new) in &content.pieces {
            let slot = pieces.get_mut(*index).ok_or(Errno(libc::EINVAL))?;
            *slot = match new {
                NewPiece::Hole => HOLE,
                NewPiece::Whole { id, bytes } => {
                    self.pieces.store_replayed(*id, bytes)?;
                    *id
                }
                NewPiece::Patch { id, patch } => {
                    let base = *slot;
                    self.pieces.insert_patch(*id, base, patch)?;
                    *id
                }
            };
        }
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};
    use crate::tables::{ROOT, TOMBSTONE};

    fn make(id: FileId, name: Name, permissions: Permissions, stamp: i64) -> Action {
        Action::Make { id, name, permissions, target: Vec::new(), stamp }
    }

    #[test]
    fn a_directory_goes_with_its_tombstones_but_not_with_its_files() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let errno = |action| tables.perform(action).err().map(|error| error.errno());
        let remove = |name, expected| Action::Remove { name, expected, last_of: None };
        assert_eq!(errno(make(10, Name::new(ROOT, b"d"), DIRECTORY, 0)), None);
        assert_eq!(errno(make(11, Name::new(10, b"db"), FILE, TOMBSTONE)), None);
        assert_eq!(errno(make(12, Name::new(10, b"a"), FILE, 0)), None);
        assert_eq!(
            errno(remove(Name::new(ROOT, b"d"), ExpectedKind::Directory)),
            Some(libc::ENOTEMPTY)
        );
        assert_eq!(errno(remove(Name::new(10, b"a"), ExpectedKind::File)), None);
        assert_eq!(errno(remove(Name::new(ROOT, b"d"), ExpectedKind::Directory)), None);
        assert_eq!(tables.take_performed().len(), 5, "the action that failed is in no record");
    }
}
