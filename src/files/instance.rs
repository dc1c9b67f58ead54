//! What an inode of the kernel stands for.

use super::tables::FileId;

/// One of the versions of a file that are open on this node. Rule 32: the kernel has an inode for each, so that readers
/// do not share a cache of mixed versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance {
    pub file: FileId,
    pub number: u16,
}
