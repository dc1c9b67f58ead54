//! Computes what `stat` shows: the owner, mode, size and times of each file.
//!
//! A directory or an ordinary file has its attributes in its *entry* in the *tree*, the replicated store of names and
//! files ([`entry_attributes`]). The files of a database get their sizes from the database, and their owner and mode from
//! the tree's entry at the database's path. If there is no such entry, and for the generated files `.primary` and
//! `.lag`, the owner and the mode come from the settings ([`Ownership`]).

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use crate::nodes::inodes::{Inode, instance_of, node_of, number_of};
use crate::nodes::names::{Part, Special};
use crate::nodes::special;
use crate::nodes::table::{InodeTable, KnownDatabase};
use litefs_py_commit::file_api::FileKind;
use litefs_py_files::{Instance, Permissions, Stat, database_mtime_ns};
use litefs_py_fuse::{Errno, FileAttr, FileType, INodeNo};

/// The preferred size of a read of a database or a generated file in bytes, which SQLite and `cp` use.
const BLOCK: u32 = 4096;
/// The same for ordinary files.
const FILE_BLOCK: u32 = 64 << 10;
/// `st_blocks` counts these, whatever the block size is (stat(2)).
const SECTOR: u64 = 512;
const READ_BITS: u16 = 0o444;

/// An owner and a mode, from which the attributes of files are built. The mount has one with the values from the
/// settings, as the default. The kernel enforces the permissions (`default_permissions`).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ownership {
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// The mode of database files. Whoever may read them may also enter the directory.
    pub(crate) mode: u16,
    /// The timestamp of files that do not change while the mount exists.
    pub(crate) since: SystemTime,
}

/// Converts nanoseconds since 1970.
fn time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

/// Returns the attributes of a directory or an ordinary file. `instance` is the version of the file that the kernel asks
/// about. Each version is a separate inode for the kernel (`node`), but programs see one number for all (`ino`).
pub(crate) fn entry_attributes(instance: Instance, stat: &Stat) -> FileAttr {
    let entry = &stat.entry;
    let own = Ownership::from_permissions(stat.entry.permissions);
    FileAttr {
        node: node_of(instance),
        kind: FileType::of(entry.permissions.mode).unwrap_or(FileType::RegularFile),
        ctime: time(entry.ctime_ns),
        nlink: stat.links,
        blocks: stat.stored_bytes.div_ceil(SECTOR),
        blksize: FILE_BLOCK,
        ..own.attributes(number_of(entry.id), own.mode, entry.size, time(entry.mtime_ns))
    }
}

impl Ownership {
    fn from_permissions(Permissions { mode, uid, gid }: Permissions) -> Self {
        Self { owner: uid, group: gid, mode: mode as u16 & 0o7777, since: SystemTime::UNIX_EPOCH }
    }

    /// Returns the default attributes of the root directory. Each read permission also gives the right to enter it.
    pub(crate) fn directory(&self) -> FileAttr {
        let enter = (self.mode & READ_BITS) >> 2;
        FileAttr {
            kind: FileType::Directory,
            nlink: 2,
            ..self.attributes(INodeNo::ROOT, self.mode | enter, 0, self.since)
        }
    }

    /// Returns the attributes of `.primary` or `.lag`.
    pub(crate) fn special(&self, which: Special, inodes: &InodeTable) -> Result<FileAttr, Errno> {
        let number = Inode::Special(which).number().ok_or(Errno::EOVERFLOW)?;
        let content = special::content(which, inodes.databases.as_ref()).ok_or(Errno::ENOENT)?;
        Ok(self.attributes(number, self.mode & READ_BITS, len(&content), SystemTime::now()))
    }

    /// Returns the attributes of one file (*part*) of a database.
    ///
    /// A file that was removed and is still open has a link count of 0. SQLite checks for that, and the kernel forgets
    /// the inode at the last close.
    pub(crate) fn part(
        &self,
        known: &KnownDatabase,
        part: Part,
        inodes: &InodeTable,
    ) -> Result<FileAttr, Errno> {
        let inode = Inode::Part { slot: known.slot, part };
        let number = inode.number().ok_or(Errno::EOVERFLOW)?;
        // These two have a link even if they are not stored: without passthrough the shm is shown before it exists, and
        // the `-pos` file is generated.
        let is_always_linked = matches!(part, Part::Shm | Part::Position);
        let exists = part.file().is_some_and(|kind| known.files.exists(kind));
        // The main file of a closed database shows the size that it has with the WAL's pages, because a program that
        // opens it reads those too.
        let is_closed = || part == Part::Database && !known.files.is_used();
        let size = match part.file() {
            Some(_)
                if exists
                    && is_closed()
                    && let Some(size) = known.files.complete_size() =>
            {
                size
            }
            Some(kind) if exists => known.files.size(kind).map_err(|e| Errno::from_i32(e.0))?,
            Some(_) => 0,
            None => len(&special::position(known)),
        };
        // The database was deleted after the kernel looked its name up. After ESTALE the kernel retries (`vfs_statx`).
        // This is checked after the size was read, so that a deleted database is never shown as an empty file.
        if part == Part::Database
            && !known.files.exists(FileKind::Database)
            && !known.files.is_open()
        {
            return Err(Errno::ESTALE);
        }
        let entry = inodes.entry(known)?;
        let mut own =
            entry.as_ref().map_or(*self, |entry| Self::from_permissions(entry.permissions));
        // In a sticky directory only its owner may remove a journal, and that is how SQLite commits.
        let creator = known.journal_creator.load(Ordering::Relaxed);
        if part == Part::Journal && creator != 0 {
            own.owner = creator;
        }
        let perm = if part.file().is_some() { own.mode } else { own.mode & READ_BITS };
        let nlink = u32::from((exists || is_always_linked) && inodes.is_current(known));
        // A database that began as an ordinary file keeps that file's inode.
        let node = match known.main.get() {
            Some(main) if part == Part::Database => *main,
            _ => number,
        };
        let number = instance_of(node).map_or(number, |instance| number_of(instance.file));
        let mtime_ns = database_mtime_ns(known.files.as_ref(), entry.as_deref());
        let mtime = mtime_ns.map_or_else(|| known.modified(), time);
        let ctime = match entry {
            Some(entry) if Some(entry.mtime_ns) == mtime_ns => time(entry.ctime_ns),
            Some(entry) => mtime.max(time(entry.ctime_ns)),
            None => mtime,
        };
        Ok(FileAttr { node, ctime, nlink, ..own.attributes(number, perm, size, mtime) })
    }

    fn attributes(&self, ino: INodeNo, perm: u16, size: u64, modified: SystemTime) -> FileAttr {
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
            blksize: BLOCK,
        }
    }
}

fn len(text: &str) -> u64 {
    u64::try_from(text.len()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ownership(mode: u16) -> Ownership {
        Ownership { owner: 7, group: 8, mode, since: SystemTime::UNIX_EPOCH }
    }

    #[test]
    fn read_permission_also_allows_entering_the_directory() {
        assert_eq!(ownership(0o660).directory().perm, 0o770);
        assert_eq!(ownership(0o640).directory().perm, 0o750);
        assert_eq!(ownership(0o664).directory().perm, 0o775);
    }
}
