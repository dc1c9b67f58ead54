//! The state that all request handlers share.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;

use super::config::MountConfig;
use super::listings::Listings;
use super::lock_caches::Offers;
use super::refusals::Refusals;
use crate::nodes::attributes::Ownership;
use crate::nodes::special::Texts;
use crate::nodes::table::InodeTable;
use litefs_py_commit::file_api::Databases;
use litefs_py_fuse::{Errno, FileAttr, FileHandle, Reply};

/// The maximum length of a name in bytes, as for any file on Linux.
const NAME_MAX: u32 = 255;

/// How applications and the daemon come to map the same wal-index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShmSharing {
    Passthrough,
    /// The daemon opens the shm on its own mount.
    Mount,
}

pub(super) struct Shared {
    pub(super) inodes: InodeTable,
    pub(super) ownership: Ownership,
    /// The attributes of the root directory as they were last read.
    pub(super) top_directory: Mutex<FileAttr>,
    pub(super) texts: Texts,
    pub(super) listings: Listings,
    pub(super) lock_caches: Offers,
    pub(super) refusals: Refusals,
    /// The mount point, through which the daemon opens shm files.
    pub(super) path: PathBuf,
    /// The data directory. statfs(2) reports the space of its file system.
    pub(super) data: PathBuf,
    handles: AtomicU64,
    /// It starts as the setting, and is turned off if the kernel lacks passthrough or refuses a test file.
    passthrough: AtomicBool,
}

impl Shared {
    pub(super) fn of(config: &MountConfig, databases: Arc<dyn Databases>) -> Arc<Self> {
        let ownership = Ownership {
            owner: config.owner,
            group: config.group,
            mode: config.mode & 0o666,
            since: SystemTime::now(),
        };
        Arc::new(Self {
            inodes: InodeTable::new(
                databases,
                Arc::clone(&config.files),
                config.data.join("files/inodes"),
            ),
            ownership,
            top_directory: Mutex::new(ownership.directory()),
            texts: Texts::default(),
            listings: Listings::new(config.data.join("files/listings")),
            lock_caches: Offers::default(),
            refusals: Refusals::default(),
            path: config.path.clone(),
            data: config.data.clone(),
            handles: AtomicU64::new(config.first_handle),
            passthrough: AtomicBool::new(config.passthrough),
        })
    }

    /// This does not change after the first request.
    pub(super) fn passthrough(&self) -> bool {
        self.passthrough.load(Ordering::Acquire)
    }

    pub(super) fn set_shm_sharing(&self, sharing: ShmSharing) {
        self.passthrough.store(sharing == ShmSharing::Passthrough, Ordering::Release);
    }

    /// A handle is unique for the life of the mount.
    pub(super) fn next_handle(&self) -> FileHandle {
        FileHandle(self.handles.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn statfs(&self, reply: Reply) {
        match rustix::fs::statvfs(&self.data) {
            Ok(disk) => reply.file_system(&disk, NAME_MAX),
            Err(error) => reply.error(Errno::from_i32(error.raw_os_error())),
        }
    }
}
