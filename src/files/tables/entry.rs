//! [`Entry`], which describes one file, directory or other name on the mount, and the ids and names that refer to one.
//!
//! Entries are the rows of the table `entries` in the *tree*, the replicated SQLite database of all ordinary files. The
//! SQLite databases of programs are stored elsewhere, but each has an entry for its permissions and times.

use serde::{Deserialize, Serialize};

use super::permissions::Permissions;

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
    /// A number that the last writer has chosen. If the writer retries after a timeout, it finds its own stamp here if
    /// its change was committed. A stamp from [`stamp_of_whole_file`] also says that it has replaced the whole file.
    ///
    /// Two kinds of entry have no such writer, and reuse the field:
    ///
    /// - The entry of a database has [`TOMBSTONE`], or what `attributes::pin_mtime` stores.
    /// - The entry [`ROOT`] has a flag, which `attributes::root` sets and reads.
    pub stamp: i64,
    /// How many hard links the file has besides its first name.
    #[serde(skip)]
    pub extra_names: u32,
    /// Each of those hard links is a row of its own. If the file was found by one, this is the id of that row, and
    /// `parent` and `name` are those of that row.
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

/// Returns the path of a name in a directory. The path of the root directory is empty.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}
