//! The state that all request handlers share, and the routing of the requests about the files of databases.
//!
//! There is one [`SharedState`] for each mount. The dispatcher calls [`SharedState::answer`] on a FUSE worker for a
//! request that concerns only a database's main file, `-journal`, `-wal` or `-shm`, or one of the generated text files
//! (`DB-pos`, `.primary`, `.lag`). The module `directories`, which serves directories and ordinary files, calls it too
//! when a name turns out to belong to a database. The handlers are further methods of [`SharedState`], in the modules
//! `lookup`, `open`, `content` and `locks`.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;

use super::content::WriteOrigin;
use super::listings::Listings;
use super::lock_caches::{LockCacheOffers, lock_cache_key};
use super::refusals::RefusalLog;
use super::session::MountConfig;
use crate::nodes::attributes::Ownership;
use crate::nodes::inodes::Inode;
use crate::nodes::special::GeneratedTexts;
use crate::nodes::table::InodeTable;
use litefs_py_commit::file_api::Databases;
use litefs_py_fuse::{Errno, FileAttr, FileHandle, INodeNo, Operation, Reply, Request};

/// The maximum length of a name in bytes, as for any file on Linux.
const NAME_MAX: u32 = 255;

/// How applications and the daemon come to map the same wal-index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShmSharing {
    /// With FUSE passthrough, the kernel maps a file in the data directory in place of the `-shm` file.
    Passthrough,
    /// The daemon opens the `-shm` file on its own mount, and so maps the same pages of the kernel's cache.
    Mount,
}

/// The file that a request is about, as its router has found it.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// The file has this inode. That can differ from the one in the request, because an ordinary file becomes a database
    /// when SQLite locks it, while the kernel keeps using the file's inode.
    Inode(INodeNo),
    /// The file has this path from the root of the mount. It replaces the name in the request, because databases are
    /// named by their whole paths.
    Path(&'a OsStr),
}

/// The state of one mount that all request handlers share. Its methods are the handlers for the files of databases.
pub(super) struct SharedState {
    /// The databases whose inodes the kernel may hold.
    pub(super) inodes: InodeTable,
    /// The owner and the mode from the settings.
    pub(super) ownership: Ownership,
    /// The time that the root directory shows by default.
    pub(super) mounted_at: SystemTime,
    /// The attributes of the root directory as they were last read.
    pub(super) root_attributes: Mutex<FileAttr>,
    /// The text that each open handle of a generated file is reading.
    pub(super) texts: GeneratedTexts,
    /// The directory listings that programs are reading.
    pub(super) listings: Listings,
    /// The *lock caches*: small hidden files that this project's client library and the daemon both map. With one, a
    /// program keeps its SQLite locks between transactions, and sends no request for them.
    pub(super) lock_caches: LockCacheOffers,
    /// Logs why requests were refused, with a rate limit.
    pub(super) refusals: RefusalLog,
    /// The mount point, through which the daemon opens shm files.
    pub(super) mount_point: PathBuf,
    /// statfs(2) reports the space of the file system that has this directory.
    data_directory: PathBuf,
    next_handle: AtomicU64,
    /// Whether FUSE passthrough is used. It starts as the setting, and is turned off if the kernel lacks passthrough or
    /// refuses a test file.
    passthrough: AtomicBool,
}

impl SharedState {
    pub(super) fn new(config: &MountConfig, databases: Arc<dyn Databases>) -> Arc<Self> {
        let ownership =
            Ownership { owner: config.owner, group: config.group, mode: config.mode & 0o666 };
        let mounted_at = SystemTime::now();
        Arc::new(Self {
            inodes: InodeTable::new(
                databases,
                Arc::clone(&config.files),
                config.data.join("files/inodes"),
            ),
            ownership,
            mounted_at,
            root_attributes: Mutex::new(ownership.directory(mounted_at)),
            texts: GeneratedTexts::default(),
            listings: Listings::new(config.data.join("files/listings")),
            lock_caches: LockCacheOffers::default(),
            refusals: RefusalLog::default(),
            mount_point: config.path.clone(),
            data_directory: config.data.clone(),
            next_handle: AtomicU64::new(config.first_handle),
            passthrough: AtomicBool::new(config.passthrough),
        })
    }

    /// Whether `-shm` files use FUSE passthrough. This does not change after the first request.
    pub(super) fn passthrough(&self) -> bool {
        self.passthrough.load(Ordering::Acquire)
    }

    pub(super) fn set_shm_sharing(&self, sharing: ShmSharing) {
        self.passthrough.store(sharing == ShmSharing::Passthrough, Ordering::Release);
    }

    /// Returns a file handle that is unique for the life of the mount.
    pub(super) fn next_handle(&self) -> FileHandle {
        FileHandle(self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn statfs(&self, reply: Reply) {
        match rustix::fs::statvfs(&self.data_directory) {
            Ok(disk) => reply.file_system(&disk, NAME_MAX),
            Err(error) => reply.error(Errno::from_i32(error.raw_os_error())),
        }
    }
}

impl SharedState {
    /// Passes a request about a file of a database, or about a generated file, to its handler.
    pub(super) fn answer(
        self: &Arc<Self>,
        target: Target<'_>,
        request: &Request<'_>,
        reply: Reply,
    ) {
        if let Some(lock_cache_key) = lock_cache_key(request) {
            return self.lock_caches.answer(lock_cache_key, request, reply);
        }
        let thread = request.thread;
        let (number, path) = match target {
            Target::Inode(number) => (number, None),
            Target::Path(path) => (INodeNo::ROOT, Some(path)),
        };
        let inode = Inode::from_number(number);
        match &request.operation {
            // The root is the only directory that gets here, so any other inode is a file.
            Operation::Lookup { .. } if number != INodeNo::ROOT => {
                reply.error(Errno::ENOTDIR);
            }
            Operation::Lookup { name } => self.lookup(thread, path.unwrap_or(name), reply),
            Operation::GetAttributes => self.get_attributes(thread, inode, reply),
            // The module `directories` has answered each SETATTR that does not change the size.
            Operation::SetAttributes(wanted) => self.truncate(inode, wanted, reply),
            Operation::Unlink { name } => self.unlink(request, path.unwrap_or(name), reply),
            Operation::Open { flags } => self.open(thread, inode, *flags, reply),
            Operation::Create { name, flags, .. } => {
                self.create(request, path.unwrap_or(name), *flags, reply);
            }
            Operation::Read { handle, offset, len } => {
                self.read(inode, *handle, *offset, *len, reply);
            }
            Operation::Write { handle, offset, owner, data, .. } => {
                let origin = WriteOrigin { owner: *owner, thread };
                // The WAL has two numbers that decode to the same `inode`, and a write has to know which one it uses.
                self.write(number, *handle, *offset, data, origin, reply);
            }
            Operation::Seek { offset, wants_hole } => self.seek(inode, *offset, *wants_hole, reply),
            Operation::Flush { handle, owner } => self.flush(inode, *handle, *owner, reply),
            Operation::Sync { handle } => self.sync(inode, *handle, reply),
            Operation::Release { handle, owner } => self.release(inode, *handle, *owner, reply),
            Operation::GetLock(lock) => self.get_lock(inode, lock, request, reply),
            Operation::SetLock(lock) => self.set_lock(inode, lock, reply),
            Operation::FileSystem => self.statfs(reply),
            // After ENOSYS, the kernel would stop sending this request for all files.
            Operation::Allocate { .. } => reply.error(Errno::EOPNOTSUPP),
            // The module `directories` answers these requests, or the kernel handles them itself after ENOSYS.
            Operation::Other(_)
            | Operation::Make { .. }
            | Operation::Link { .. }
            | Operation::Rename { .. }
            | Operation::OpenDirectory
            | Operation::ReadDirectory { .. }
            | Operation::ReleaseDirectory { .. }
            | Operation::GetXattr { .. }
            | Operation::ListXattrs { .. }
            | Operation::SetXattr { .. }
            | Operation::CreateUnnamed { .. }
            | Operation::SyncDirectory
            | Operation::SyncAll
            | Operation::Interrupt(_)
            | Operation::ReadLink
            | Operation::RemoveDirectory { .. }
            | Operation::Forget(_)
            | Operation::Destroy => {
                reply.error(Errno::ENOSYS);
            }
        }
    }

    /// Handles FORGET, with which the kernel gives back `count` references to an inode.
    pub(super) fn forget(&self, number: INodeNo, count: u64) {
        // Only databases are counted, each under its place in the table (`slot`).
        if let Some(Inode::Part { slot, .. }) = Inode::from_number(number) {
            self.inodes.forget(slot, count);
        }
    }
}
