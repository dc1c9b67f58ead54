//! [`Entry`], which describes one file, directory or other name on the mount, and the types that refer to one.
//!
//! Entries are the rows of the table `entries` in the *tree*, the replicated SQLite database of all ordinary files. The
//! SQLite databases of programs are stored elsewhere, but each has an entry for its permissions and times.

use crc_fast::{CrcAlgorithm, checksum};
use serde::{Deserialize, Serialize};

/// The id of an entry. It is the same on all nodes, and is never reused.
pub type FileId = i64;

/// The id of the mount's top directory.
pub const ROOT: FileId = 1;

/// The parent of removed entries. They stay for a moment, for programs that have just looked them up.
pub(super) const REMOVED: FileId = 0;

/// The [stamp](Entry::stamp) of an entry whose database is being deleted. Such an entry counts as removed once the
/// database is gone, so that an interrupted `rm` leaves no empty file.
pub const TOMBSTONE: i64 = i64::MIN;

/// The stamp of a version that has replaced the whole file has these upper 24 bits. The other bits are random.
const WHOLE_FILE: i64 = 0x57_484c << 40;
const RANDOM_BITS: i64 = (1 << 40) - 1;

/// Returns the stamp of a version that replaces the whole file, given the random stamp of the writes that made it.
pub fn stamp_of_whole_file(stamp: i64) -> i64 {
    WHOLE_FILE | (stamp & RANDOM_BITS)
}

/// The kind, mode and owner of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// The permission bits with the kind of file, as in `st_mode`.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Permissions {
    /// Returns the permissions of a directory whose files have these. Whoever may read those may enter it.
    pub(crate) fn for_directory(self) -> Self {
        let mode = self.mode & 0o666;
        Self { mode: libc::S_IFDIR | mode | (mode & 0o444) >> 2, ..self }
    }

    /// Returns the permissions of a new database in the root directory, whose file was created with these. The node's
    /// `settings` replace them only if they share the mount with another user or group, and the creator has left the
    /// mode as SQLite makes it (`SQLITE_DEFAULT_FILE_PERMISSIONS`, `os_unix.c`).
    pub(crate) fn for_new_database(self, settings: Self) -> Self {
        let is_shared = (settings.uid, settings.gid, settings.mode & 0o006) != (0, 0, 0);
        if is_shared && self.mode & 0o7777 == 0o644 { settings } else { self }
    }

    /// Whether the user `uid`, who is neither root nor the directory's owner, may remove or rename an entry with these
    /// permissions in the root directory.
    ///
    /// That is the rule of a sticky directory, except for files that others may overwrite anyway. The sticky bit itself
    /// would make the kernel refuse SQLite's `O_CREAT` on each database of another user (`protected_regular` in
    /// `proc_sys_fs(5)`).
    pub(crate) fn allows_removal_by(self, uid: u32) -> bool {
        self.uid == uid || (self.mode & libc::S_IFMT == libc::S_IFREG && self.mode & 0o022 != 0)
    }
}

/// The name and the attributes of one file, directory, symbolic link, socket or pipe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: FileId,
    pub parent: FileId,
    pub name: Vec<u8>,
    pub permissions: Permissions,
    pub size: u64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
    /// A number that rises with each new content.
    pub version: i64,
    /// A number that the last writer has chosen, by which it recognises its own change when it retries. Special values
    /// mark a [`TOMBSTONE`] and a version that has replaced the whole file. The entry of a database has the time of a
    /// commit here.
    pub stamp: i64,
    /// How many further names the file has.
    #[serde(skip)]
    pub hard_links: u32,
    /// The row of the hard link by which the file was found, if any. `parent` and `name` are then those of that row.
    #[serde(skip)]
    pub link_row: Option<FileId>,
}

impl Entry {
    /// Returns the kind of file, such as `S_IFREG`.
    pub fn kind(&self) -> u32 {
        self.permissions.mode & libc::S_IFMT
    }

    /// Whether this version has replaced the whole file, so that it rests on no earlier one.
    pub fn is_whole_file(&self) -> bool {
        self.stamp == stamp_of_whole_file(self.stamp)
    }

    pub fn is_directory(&self) -> bool {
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

/// The kind of entry that a removal is for: `unlink` expects a file, and `rmdir` a directory. The kernel's own check is
/// not enough, because it may have cached an entry that another node has replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
// RENAME Expected -> ExpectedKind
pub enum Expected {
    /// Anything but a directory.
    File,
    Directory,
}

impl Expected {
    pub fn for_entry(entry: &Entry) -> Self {
        if entry.is_directory() { Self::Directory } else { Self::File }
    }
}

/// A name in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    pub parent: FileId,
    pub name: Vec<u8>,
}

impl Name {
    pub fn new(parent: FileId, name: &[u8]) -> Self {
        Self { parent, name: name.to_vec() }
    }

    pub fn from_entry(entry: &Entry) -> Self {
        Self::new(entry.parent, &entry.name)
    }
}

/// Something that a program can read and a transaction can change. A node announces the subjects of its changes to the
/// others, whose reads of them then wait for the change.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// The attributes and the content of an entry.
    Entry(FileId),
    /// One name in a directory.
    Name(FileId, &'a [u8]),
    /// The set of names in a directory.
    Listing(FileId),
}

impl Subject<'_> {
    /// Returns the number that stands for the subject in an announcement.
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

/// Returns the path of a name in a directory. The path of the root directory is empty.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_may_read_the_files_may_enter_their_directory() {
        let files = Permissions { mode: libc::S_IFREG | 0o640, uid: 1, gid: 2 };
        assert_eq!(files.for_directory(), Permissions { mode: libc::S_IFDIR | 0o750, ..files });
    }

    #[test]
    fn the_settings_replace_only_sqlites_default_mode_and_only_on_a_shared_mount() {
        let file = |mode, uid, gid| Permissions { mode: libc::S_IFREG | mode, uid, gid };
        let (private, shared) = (file(0o660, 0, 0), file(0o660, 0, 33));
        assert_eq!(file(0o644, 5, 5).for_new_database(shared), shared);
        for (created, settings) in [(0o644, private), (0o600, shared), (0o640, shared)] {
            assert_eq!(file(created, 5, 5).for_new_database(settings), file(created, 5, 5));
        }
    }
}
