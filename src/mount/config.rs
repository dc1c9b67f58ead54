//! Where and how the databases are mounted.

use std::path::PathBuf;
use std::sync::Arc;

use crate::files::Files;

/// Where and how the databases are mounted.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of its own")]
pub struct MountConfig {
    /// An empty folder.
    pub path: PathBuf,
    /// User and group that every file belongs to.
    pub owner: u32,
    pub group: u32,
    /// Permission bits of the database files, such as 0o660; the folder may also be entered by
    /// whoever may read them.
    pub mode: u16,
    /// Whether users other than the daemon's may use the mount, as `mode` says.
    pub allow_other: bool,
    /// Whether programs on the mount may be executed.
    pub exec: bool,
    /// Whether to hand the shm to the kernel, where it takes it.
    pub passthrough: bool,
    /// Whether nobody is to make files in the folder beneath while nothing is mounted.
    pub immutable: bool,
    /// The data folder: its file system's space is shown as the mount's own, and passthrough is
    /// tried with a file of it.
    pub data: PathBuf,
    /// Open files are numbered from here on. No earlier daemon of this node has come so far.
    pub first_handle: u64,
    /// With `mount.files`.
    pub files: Option<Arc<Files>>,
}
