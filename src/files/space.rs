//! Checks of free disk space, which keep ordinary files from filling the disk of any node.
//!
//! # Rules
//!
//! - **Content must fit on every working node.** File content is committed only while the tree (the replicated database
//!   of all ordinary files) fits on every working node, and on a quorum. A witness counts toward that quorum. Removals
//!   are always committed. Without it, an upload through the node with the largest disk fills the two others, and the
//!   cluster cannot even delete it.

use std::path::Path;

use super::error::{FileError, Result};
use litefs_py_blocks::{RESERVE_BYTES, reserve_on};

/// Fails with ENOSPC unless the disk of `directory` has this many free bytes.
pub fn check_room(directory: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(directory).map_err(std::io::Error::from)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        let why =
            format!("{} needs {} MiB of free space; make room", directory.display(), bytes >> 20);
        return Err(FileError::refused(libc::ENOSPC, why));
    }
    Ok(())
}

/// File content leaves this much of a disk to the Raft log and the databases.
pub const CONTENT_RESERVE_BYTES: u64 = 512 << 20;

/// Returns how much of a disk of this size file content must leave free. A small disk keeps less.
pub fn content_reserve_bytes(disk_bytes: u64) -> u64 {
    reserve_on(disk_bytes, CONTENT_RESERVE_BYTES)
}

/// Like [`check_room`], but a small disk keeps less.
pub fn check_reserve(directory: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(directory).map_err(std::io::Error::from)?;
    check_room(directory, reserve_on(disk.f_blocks.saturating_mul(disk.f_frsize), bytes))
}

/// Returns how many more bytes of content the fullest disk can take. That goes by the reserve for blocks, which is
/// larger than the tree's, because content in the tree is later moved into blocks.
pub fn room_for_content(
    directory: &Path,
    limit: Option<SizeLimit>,
    tree_bytes: u64,
) -> Result<u64> {
    let disk = rustix::fs::statvfs(directory).map_err(std::io::Error::from)?;
    let [bytes, free] = [disk.f_blocks, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
    let here = free.saturating_sub(reserve_on(bytes, RESERVE_BYTES));
    let taken = tree_bytes + reserve_on(bytes, RESERVE_BYTES - CONTENT_RESERVE_BYTES);
    Ok(limit.map_or(here, |limit| here.min(limit.bytes.saturating_sub(taken))))
}

/// How large content may make the tree, and whose disk allows no more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SizeLimit {
    pub bytes: u64,
    pub node: String,
}

impl SizeLimit {
    /// Fails with ENOSPC if a tree of this size would fill the smaller disk of another node.
    pub(crate) fn check(&self, tree_bytes: u64) -> Result<()> {
        let Self { bytes, node } = self;
        if tree_bytes > *bytes {
            let why = format!(
                "the disk of {node} has room for only {} MiB of files; remove some, or make room there",
                bytes >> 20
            );
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        Ok(())
    }
}
