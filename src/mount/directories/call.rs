//! The types that all handlers for directories and ordinary files use: the shared context, a request, and its answer.
//!
//! For each FUSE request, the module `routing` creates a [`Call`] that borrows the mount's [`TreeContext`]. The handlers
//! in the other modules are methods of [`Call`], and return an [`Answer`], which `routing` sends to the kernel.
//!
//! Directories and ordinary files are the *entries* of the *tree*, a replicated store in the crate `files`. If another
//! node replaces a file's content while a program here has it open, that program keeps its version. Each such version
//! is a [`FileInstance`], with its own inode in the kernel.
//!
//! Databases are stored outside the tree, and have their own handlers. When SQLite begins to use an ordinary file, the
//! file becomes a database, but the kernel keeps using the file's inode. The database is then *bound* to that inode.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::directory_locks::DirectoryLocks;
use super::locks::Interrupts;
use crate::mountpoint;
use crate::nodes::file_cache::FileCache;
use crate::nodes::inodes::{instance_of, kernel_inode_of};
use crate::shared::SharedState;
use litefs_py_files::{CacheTimes, FileError, FileId, FileInstance, Files, RequestId};
use litefs_py_fuse::{Connection, FileAttr, FileHandle, INodeNo, Request};

/// The result of a handler.
pub type Result<T> = std::result::Result<T, FileError>;

/// The state that all calls of one mount share.
pub(crate) struct TreeContext {
    /// The state of the mount as a whole, with the table of databases and their handlers.
    pub(super) shared: Arc<SharedState>,
    /// The tree, with all services of the crate `files`.
    pub(super) tree: Arc<Files>,
    pub(super) connection: Weak<Connection>,
    /// Held while a database is bound to an inode, or while that is undone because it becomes an ordinary file again.
    pub(super) binding_lock: tokio::sync::Mutex<()>,
    /// The inodes that were created for a database, and now stand for the ordinary file that the database has become.
    pub(super) aliases: RwLock<HashMap<INodeNo, FileInstance>>,
    /// The files that are being executed as programs, by the handles that `execve` has opened. They must not be
    /// truncated, which the kernel would refuse too late for an `open` with `O_RDONLY | O_TRUNC`.
    pub(super) running_programs: Mutex<HashMap<u64, FileInstance>>,
    /// The threads whose `open` was failed with ESTALE, because the file behind the name had changed, with the newest
    /// first. The kernel retries an `open` only once, so the handler has to recognise the retry ([`super::retries`]).
    pub(super) retrying_threads: Mutex<VecDeque<u32>>,
    /// Tells a request that waits for a lock that its program has got a signal.
    pub interrupts: Interrupts,
    /// Makes a `flock` on a directory hold for the whole cluster.
    pub directory_locks: Arc<DirectoryLocks>,
}

impl TreeContext {
    pub fn new(shared: Arc<SharedState>, connection: &Arc<Connection>) -> io::Result<Self> {
        let tree = Arc::clone(&shared.inodes.tree);
        // `/proc` identifies the mount of a locked directory by the minor number of its device.
        let minor = mountpoint::device_of(&mountpoint::resolve(&shared.mount_point))?;
        let minor = minor.ok_or(io::ErrorKind::NotFound)?;
        // From now on, the tree invalidates the kernel's cache when a file changes without a request on this mount.
        let cache = FileCache::new(connection, shared.mount_point.clone());
        tree.notifier.attach(Arc::new(cache));
        Ok(Self {
            directory_locks: Arc::new(DirectoryLocks::new(Arc::clone(&tree), minor)),
            shared,
            tree,
            connection: Arc::downgrade(connection),
            binding_lock: tokio::sync::Mutex::default(),
            aliases: RwLock::default(),
            running_programs: Mutex::default(),
            retrying_threads: Mutex::default(),
            interrupts: Interrupts::default(),
        })
    }
}

/// One request of the kernel, with the state that its handler needs. `shared` and `tree` are those of the context.
pub(super) struct Call<'a> {
    pub context: &'a TreeContext,
    pub shared: &'a SharedState,
    pub tree: &'a Files,
    pub request: &'a Request<'a>,
}

/// What to reply to the kernel, or where to pass the request on.
pub enum Answer {
    /// An empty success.
    Done,
    Data(Vec<u8>),
    Written(u32),
    /// The result of `SEEK_DATA` or `SEEK_HOLE`.
    Offset(u64),
    /// Attributes that the kernel may not cache, unless they are those of the root directory.
    Attributes(FileAttr),
    /// The kernel may cache the attributes for this time.
    CachedAttributes(FileAttr, Duration),
    /// A name that was found or made, and how long the kernel may cache it.
    Entry(FileAttr, CacheTimes),
    /// The name does not exist, and the kernel may remember that for this time.
    Absent(Duration),
    Opened {
        handle: FileHandle,
        /// Whether the kernel may keep the pages that it has cached of the file.
        keeps_cache: bool,
    },
    /// The value of an extended attribute, or a list of names. The number is the size of the caller's buffer.
    Xattr(Vec<u8>, u32),
    Created(FileAttr, FileHandle),
    /// The result of `F_GETLK`: a conflicting lock, or the `kind` `F_UNLCK` if there is none.
    LockStatus {
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
    },
    /// There is no answer yet. The request is passed on to the handlers for the files of databases, which reply.
    PassToDatabase,
    /// Like `PassToDatabase`, but this path from the root of the mount replaces the name in the request.
    PassToDatabaseAt(Vec<u8>),
}

/// Returns this error number as the result of a handler.
pub fn errno<T>(errno: i32) -> Result<T> {
    Err(FileError::Errno(errno))
}

/// Returns the id of the directory that an inode stands for. Fails with ENOTDIR if the inode is not in the tree, and so
/// is a file of a database, or a status file such as `.lag`.
pub fn directory_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    /// Identifies the request, so that a change is not made twice if the kernel resends it after a restart.
    pub fn request_id(&self) -> RequestId {
        RequestId { number: self.request.number(), is_resent: self.request.is_resent() }
    }

    /// Whether a database is bound to the inode of this instance.
    pub fn is_bound_to_database(&self, instance: FileInstance) -> bool {
        self.shared.inodes.bindings.slot_of(kernel_inode_of(instance)).is_some()
    }
}
