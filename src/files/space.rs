//! How much of the disks files may take.

use std::path::Path;

use super::error::{FileError, Result};
use litefs_py_blocks::{RESERVE_BYTES, reserve_on};

pub fn check_room(directory: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(directory).map_err(std::io::Error::from)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        let why =
            format!("{} needs {} MiB of free space; make room", directory.display(), bytes >> 20);
        return Err(FileError::refused(libc::ENOSPC, why));
    }
    Ok(())
}

/// Rule 52: content leaves this much of a disk to the log and the databases.
pub const CONTENT_RESERVE_BYTES: u64 = 512 << 20;

pub fn content_reserve_bytes(disk_bytes: u64) -> u64 {
    reserve_on(disk_bytes, CONTENT_RESERVE_BYTES)
}

/// Like [`check_room`], but a small disk keeps less.
pub fn check_reserve(directory: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(directory).map_err(std::io::Error::from)?;
    check_room(directory, reserve_on(disk.f_blocks.saturating_mul(disk.f_frsize), bytes))
}

/// How much more the fullest disk takes of content. Blocks leave a larger reserve than the tree, and packing needs them.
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
    /// Rule 52: an upload through this node must not fill a smaller disk of another one.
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
