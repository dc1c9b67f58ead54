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

/// The stamp of a version that has replaced the whole file has these upper 24 bits ("WHL" in ASCII). The other bits are
/// random.
const WHOLE_FILE: i64 = 0x57_484c << 40;
const RANDOM_BITS: i64 = (1 << 40) - 1;

/// Turns a writer's random [stamp](Entry::stamp) into one that marks its version as a replacement of the whole file.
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
    /// Returns the permissions for a directory whose files have these permissions. Whoever may read the files may enter
    /// the directory.
    pub(crate) fn for_directory(self) -> Self {
        let read_and_write = self.mode & 0o666;
        let execute_for_readers = (read_and_write & 0o444) >> 2;
        Self { mode: libc::S_IFDIR | read_and_write | execute_for_readers, ..self }
    }

    /// Returns the permissions of a new database in the root directory, whose file was created with these permissions.
    ///
    /// The database gets the `configured` owner and mode instead, if those give somebody besides root access, and the
    /// file still has SQLite's default mode 0644 (`SQLITE_DEFAULT_FILE_PERMISSIONS`, `os_unix.c`).
    pub(crate) fn for_new_database(self, configured: Self) -> Self {
        let allows_others = configured.mode & 0o006 != 0;
        let is_shared = configured.uid != 0 || configured.gid != 0 || allows_others;
        let has_default_mode = self.mode & 0o7777 == 0o644;
        if is_shared && has_default_mode { configured } else { self }
    }

    /// Whether the user `uid`, who is neither root nor the directory's owner, may remove or rename an entry with these
    /// permissions in the root directory.
    ///
    /// As in a sticky directory, only the entry's owner may. The exception is a file that the group or others may
    /// overwrite anyway. The daemon checks this itself, because a real sticky bit would make the kernel refuse SQLite's
    /// `O_CREAT` on each database of another user (`protected_regular` in `proc_sys_fs(5)`).
    pub(crate) fn allows_removal_by(self, uid: u32) -> bool {
        let is_file = self.mode & libc::S_IFMT == libc::S_IFREG;
        let is_writable_by_group_or_others = self.mode & 0o022 != 0;
        self.uid == uid || (is_file && is_writable_by_group_or_others)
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
    /// Usually a number that the last writer has chosen. If the writer retries after a timeout, the stamp shows whether
    /// its change was committed. The field also has other uses:
    ///
    /// - [`stamp_of_whole_file`] marks a version that has replaced the whole file.
    /// - [`TOMBSTONE`] marks the entry of a deleted database.
    /// - When a program sets the modification time of a database, this gets the time of the database's last commit.
    ///   The modification time is valid until another commit follows.
    /// - In the root directory, a special value says that a program has set the owner or the mode.
    pub stamp: i64,
    /// How many further names the file has.
    #[serde(skip)]
    pub extra_names: u32,
    /// Each further name of a file is a row of its own. If the file was found by such a name, this is the id of that
    /// row, and `parent` and `name` are those of that row.
    #[serde(skip)]
    pub link_row: Option<FileId>,
}

impl Entry {
    /// Returns the kind of file, such as `S_IFREG`.
    pub fn kind(&self) -> u32 {
        self.permissions.mode & libc::S_IFMT
    }

    /// Whether this version has replaced the whole file, so that it depends on no earlier one. Another node may replace
    /// such a version completely without causing a conflict.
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
pub enum ExpectedKind {
    /// Anything but a directory.
    File,
    Directory,
}

impl ExpectedKind {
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
    /// Returns the number that stands for the subject in an announcement. The bits of a listing's id are inverted, so
    /// that its key differs from that of the directory's own entry.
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
