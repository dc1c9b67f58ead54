//! The identity of files toward programs and the kernel: inode numbers, and instances of open versions.

use super::tables::{FileId, ROOT};

/// Programs see an entry's id plus this as its inode number, which is the same on all nodes and for all versions.
const FIRST_INODE: u64 = 1 << 40;
const ROOT_INODE: u64 = 1;

/// The inode number that programs see.
pub fn inode_of(file: FileId) -> u64 {
    if file == ROOT { ROOT_INODE } else { FIRST_INODE + file.cast_unsigned() }
}

/// The reverse of [`inode_of`].
pub fn file_of_inode(inode: u64) -> Option<FileId> {
    if inode == ROOT_INODE { Some(ROOT) } else { inode.checked_sub(FIRST_INODE)?.try_into().ok() }
}

/// One of the versions of a file that are open on this node. The kernel has a separate inode for each, so that readers
/// do not share a page cache of mixed versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
// RENAME Instance -> FileInstance
pub struct Instance {
    pub file: FileId,
    /// It tells the open versions of the file apart, and is reused once a version is closed.
    pub number: u16,
}
