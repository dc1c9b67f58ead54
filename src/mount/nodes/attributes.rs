//! Computes what `stat` shows: the owner, mode, size and times of each file.
//!
//! A directory or an ordinary file has its attributes in its *entry* in the *tree*, the replicated store of names and
//! files ([`entry_attributes`]). The files of a database get their sizes from the database, and their owner and mode from
//! the tree's entry at the database's path. If there is no such entry, and for the generated files `.primary` and
//! `.lag`, the owner and the mode come from the settings ([`Ownership`]).
//!
//! A [`FileAttr`] has two inode numbers. `node` is the one by which the kernel refers to the file, and `ino` is the one
//! that programs see in `st_ino`. They differ for the tree: each open version of a file (a [`FileInstance`]) is a
//! separate inode for the kernel ([`kernel_inode_of`]), but programs see one number for all versions ([`st_ino_of`]).

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{Inode, instance_of, kernel_inode_of, st_ino_of};
use crate::nodes::names::{Part, Special};
use crate::nodes::special;
use crate::nodes::table::InodeTable;
use litefs_py_commit::file_api::FileKind;
use litefs_py_files::{Entry, FileInstance, Permissions, Stat, database_mtime_ns};
use litefs_py_fuse::{Errno, FileAttr, FileType, INodeNo};

/// The preferred size of a read of a database or a generated file in bytes, which SQLite and `cp` use.
const DATABASE_BLOCK_BYTES: u32 = 4096;
/// The same for ordinary files.
const FILE_BLOCK_BYTES: u32 = 64 << 10;
/// `st_blocks` counts these, whatever the block size is (stat(2)).
const SECTOR: u64 = 512;
const READ_BITS: u16 = 0o444;

/// An owner and a mode, from which the attributes of files are built. The kernel enforces them (`default_permissions`).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ownership {
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// The permission bits.
    pub(crate) mode: u16,
}

/// Converts nanoseconds since 1970.
fn time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

/// Returns the attributes of a directory or an ordinary file.
pub(crate) fn entry_attributes(instance: FileInstance, stat: &Stat) -> FileAttr {
    let entry = &stat.entry;
    let ownership = Ownership::from_permissions(stat.entry.permissions);
    FileAttr {
        node: kernel_inode_of(instance),
        kind: FileType::from_mode(entry.permissions.mode).unwrap_or(FileType::RegularFile),
        ctime: time(entry.ctime_ns),
        nlink: stat.links,
        blocks: stat.stored_bytes.div_ceil(SECTOR),
        blksize: FILE_BLOCK_BYTES,
        ..ownership.attributes(
            st_ino_of(entry.id),
            ownership.mode,
            entry.size,
            time(entry.mtime_ns),
        )
    }
}

impl Ownership {
    fn from_permissions(Permissions { mode, uid, gid }: Permissions) -> Self {
        Self { owner: uid, group: gid, mode: mode as u16 & 0o7777 }
    }

    /// Returns the default attributes of the root directory. Each read permission also gives the right to enter it.
    pub(crate) fn directory(self, mounted_at: SystemTime) -> FileAttr {
        // This moves each read bit onto the execute bit of the same class of users.
        let execute_bits = (self.mode & READ_BITS) >> 2;
        FileAttr {
            kind: FileType::Directory,
            nlink: 2,
            ..self.attributes(INodeNo::ROOT, self.mode | execute_bits, 0, mounted_at)
        }
    }

    /// Returns the attributes of `.primary` or `.lag`.
    pub(crate) fn special_attributes(
        self,
        which: Special,
        inodes: &InodeTable,
    ) -> Result<FileAttr, Errno> {
        let number = Inode::Special(which).number().ok_or(Errno::EOVERFLOW)?;
        let content = special::content(which, inodes.databases.as_ref()).ok_or(Errno::ENOENT)?;
        Ok(self.attributes(number, self.mode & READ_BITS, len(&content), SystemTime::now()))
    }

    /// Returns the attributes of one file (*part*) of a database: the main file, `-journal`, `-wal`, `-shm`, or `-pos`.
    /// The last is a read-only text that the mount generates, and the only part whose `stored_kind` is `None`.
    pub(crate) fn part_attributes(
        self,
        database: &KnownDatabase,
        part: Part,
        inodes: &InodeTable,
    ) -> Result<FileAttr, Errno> {
        let part_inode =
            Inode::Part { slot: database.slot, part }.number().ok_or(Errno::EOVERFLOW)?;

        // The size.
        let is_stored = part.stored_kind().is_some_and(|kind| database.storage.exists(kind));
        let size = match part.stored_kind() {
            Some(kind) if is_stored => stored_size(database, kind)?,
            Some(_) => 0,
            None => len(&special::position(database)),
        };
        // The database was deleted after the kernel looked its name up. After ESTALE the kernel retries (`vfs_statx`).
        // This is checked after the size was read, so that a deleted database is never shown as an empty file.
        if part == Part::Main
            && !database.storage.exists(FileKind::Database)
            && !database.storage.has_open_handles()
        {
            return Err(Errno::ESTALE);
        }

        let entry = inodes.entry(database)?;
        let ownership = self.of_part(database, part, entry.as_deref());

        // The link count is 0 for a file that was removed, or whose database was deleted or replaced. SQLite checks for
        // that, and the kernel forgets the inode at the last close. Two files count as present although they are not
        // stored: the generated `-pos`, and `-shm`, which a lookup may find before it is created.
        let is_present = is_stored || matches!(part, Part::Shm | Part::Position);
        let nlink = u32::from(is_present && inodes.is_current(database));

        // A database that began as an ordinary file keeps both numbers of that file. Otherwise both are `part_inode`.
        let node = match database.main_inode.get() {
            Some(main_inode) if part == Part::Main => *main_inode,
            _ => part_inode,
        };
        let ino = instance_of(node).map_or(part_inode, |instance| st_ino_of(instance.file));

        let (mtime, ctime) = mtime_and_ctime(database, entry.as_deref());
        Ok(FileAttr {
            node,
            ctime,
            nlink,
            ..ownership.attributes(ino, ownership.mode, size, mtime)
        })
    }

    /// Returns the owner and the mode of one file of a database. They are those of its `entry`, or else `self`.
    fn of_part(self, database: &KnownDatabase, part: Part, entry: Option<&Entry>) -> Self {
        let mut ownership = entry.map_or(self, |entry| Self::from_permissions(entry.permissions));
        // In a sticky directory only its owner may remove a journal, and that is how SQLite commits. So the journal
        // belongs to the user who created it, unless that was root (0).
        let journal_creator = database.journal_creator.load(Ordering::Relaxed);
        if part == Part::Journal && journal_creator != 0 {
            ownership.owner = journal_creator;
        }
        if part == Part::Position {
            ownership.mode &= READ_BITS;
        }
        ownership
    }

    /// Returns the attributes of a regular file with this owner. The callers override the fields that differ.
    fn attributes(self, ino: INodeNo, perm: u16, size: u64, modified: SystemTime) -> FileAttr {
        FileAttr {
            node: ino,
            ino,
            size,
            blocks: size.div_ceil(SECTOR),
            atime: modified,
            mtime: modified,
            ctime: modified,
            kind: FileType::RegularFile,
            perm,
            nlink: 1,
            uid: self.owner,
            gid: self.group,
            blksize: DATABASE_BLOCK_BYTES,
        }
    }
}

/// Returns the two times of a database. The mtime is that of the last commit, or the one that a program has set in the
/// entry since. If neither is known, it is the time at which this mount first saw the last commit.
fn mtime_and_ctime(database: &KnownDatabase, entry: Option<&Entry>) -> (SystemTime, SystemTime) {
    let mtime_ns = database_mtime_ns(database.storage.as_ref(), entry);
    let mtime = mtime_ns.map_or_else(|| database.modified(), time);
    let ctime = match entry {
        // The mtime is the entry's, so no commit has followed the entry's last change.
        Some(entry) if Some(entry.mtime_ns) == mtime_ns => time(entry.ctime_ns),
        Some(entry) => mtime.max(time(entry.ctime_ns)),
        None => mtime,
    };
    (mtime, ctime)
}

/// Returns the size of an existing file of a database.
///
/// While SQLite does not use the database, its main file reads as if the WAL were checkpointed, so that a copy of that
/// one file is complete. It then shows the size that it would have after the checkpoint.
fn stored_size(database: &KnownDatabase, kind: FileKind) -> Result<u64, Errno> {
    if kind == FileKind::Database
        && !database.storage.is_used_by_sqlite()
        && let Some(size) = database.storage.size_after_checkpoint()
    {
        return Ok(size);
    }
    database.storage.size(kind).map_err(|e| Errno::from_i32(e.0))
}

fn len(text: &str) -> u64 {
    u64::try_from(text.len()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ownership(mode: u16) -> Ownership {
        Ownership { owner: 7, group: 8, mode }
    }

    #[test]
    fn read_permission_also_allows_entering_the_directory() {
        assert_eq!(ownership(0o660).directory(SystemTime::UNIX_EPOCH).perm, 0o770);
        assert_eq!(ownership(0o640).directory(SystemTime::UNIX_EPOCH).perm, 0o750);
        assert_eq!(ownership(0o664).directory(SystemTime::UNIX_EPOCH).perm, 0o775);
    }
}
