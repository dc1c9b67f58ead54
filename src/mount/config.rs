//! The settings of the mount.

use std::path::PathBuf;
use std::sync::Arc;

use litefs_py_files::Files;

#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of its own")]
pub struct MountConfig {
    /// The mount point, which must be an empty directory.
    pub path: PathBuf,
    /// The user and the group that own the files.
    pub owner: u32,
    pub group: u32,
    /// The permission bits of database files, such as 0o660. Whoever may read them may also enter the directory.
    pub mode: u16,
    /// Whether users other than the daemon's may use the mount, as `mode` says.
    pub allow_other: bool,
    /// Whether programs on the mount may be executed.
    pub exec: bool,
    /// Whether to use passthrough for the shm, if the kernel supports it.
    pub passthrough: bool,
    /// Whether to protect the mount point, so that no program creates files in it while nothing is mounted.
    pub immutable: bool,
    /// The data directory. The mount reports the space of its file system, and tests passthrough with a file in it.
    pub data: PathBuf,
    /// The first file handle. It is higher than any that an earlier daemon of this node has used.
    pub first_handle: u64,
    pub files: Arc<Files>,
    /// It is `None` in a program other than `litefs-py`, which cannot run the mount's helper.
    pub helper: Option<HelperConfig>,
}

#[derive(Debug, Clone, Copy)]
pub struct HelperConfig {
    /// Whether an fd store keeps the mount for the next daemon.
    pub has_fd_store: bool,
}
