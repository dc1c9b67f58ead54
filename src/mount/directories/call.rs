//! The types that all handlers for directories and ordinary files use: the shared context, a request, and its answer.
//!
//! For each FUSE request, the module `routing` creates a [`Call`] that borrows the mount's [`TreeContext`]. The handlers
//! in the other modules are methods of [`Call`], and return an [`Answer`], which `routing` sends to the kernel.
//!
//! Directories and ordinary files are the *entries* of the *tree*, a replicated store in the crate `files`. If another
//! node replaces a file's content while a program here has it open, that program keeps its version. Each such version
//! is a [`FileInstance`], with its own inode in the kernel. [`kernel_inode_of`] and [`instance_of`] convert between the
//! two.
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
use crate::nodes::attributes::entry_attributes;
use crate::nodes::file_cache::FileCache;
use crate::nodes::inodes::{instance_of, kernel_inode_of};
use crate::process;
use crate::shared::SharedState;
use litefs_py_files::Revision;
use litefs_py_files::{
    CacheTimes, Entry, EntryRequest, FileError, FileId, FileInstance, Files, Opener, ROOT,
    RequestId, Stat,
};
use litefs_py_fuse::{Connection, FileAttr, FileHandle, INodeNo, OpenFlags, Request};

/// The handle of an ordinary file consists of this bit and the number of the request that opened it. If the daemon
/// restarts and the kernel resends an OPEN, the request gets the same handle again, so none is leaked.
const FILE_HANDLE_BIT: u64 = 1 << 62;

/// The handle of an ordinary file has this bit too if it is read-only, and the kernel is told to send
/// no FLUSH for it (`FOPEN_NOFLUSH`). That saves each `close` a request.
const NO_FLUSH_HANDLE_BIT: u64 = 1 << 61;

/// The maximum length of [`TreeContext::retrying_threads`].
const RETRYING_THREADS_MAX: usize = 256;

/// The result of a handler.
pub type Result<T> = std::result::Result<T, FileError>;

/// The state that all calls of one mount share.
pub(crate) struct TreeContext {
    /// The state of the mount as a whole, with the table of databases and their handlers.
    pub(super) shared: Arc<SharedState>,
    pub(super) tree: Arc<Files>,
    pub(super) connection: Weak<Connection>,
    /// Held while a database is bound to an inode, or while that is undone because it becomes an ordinary file again.
    pub(super) binding_lock: tokio::sync::Mutex<()>,
    /// The reverse of a binding: inodes that were created for a database, and now stand for the ordinary file that the
    /// database has become.
    pub(super) aliases: RwLock<HashMap<INodeNo, FileInstance>>,
    /// The files that are being executed as programs, by the handles that `execve` has opened.
    pub(super) running_programs: Mutex<HashMap<u64, FileInstance>>,
    /// The threads whose `open` the kernel is about to retry, with the newest first ([`Call::retry_open`]).
    retrying_threads: Mutex<VecDeque<u32>>,
    /// Tells a request that waits for a lock that its program has got a signal.
    pub interrupts: Interrupts,
    /// Makes a `flock` on a directory hold for the whole cluster.
    pub directory_locks: Arc<DirectoryLocks>,
}

impl TreeContext {
    pub fn new(shared: Arc<SharedState>, connection: &Arc<Connection>) -> io::Result<Self> {
        let files = Arc::clone(&shared.inodes.tree);
        // `/proc` identifies the mount of a locked directory by the minor number of its device.
        let minor = mountpoint::device_of(&mountpoint::resolve(&shared.path))?;
        let minor = minor.ok_or(io::ErrorKind::NotFound)?;
        // From now on, the tree invalidates the kernel's cache when a file changes without a request on this mount.
        let cache = FileCache::new(connection, shared.path.clone());
        files.notifier.attach(Arc::new(cache));
        Ok(Self {
            directory_locks: Arc::new(DirectoryLocks::new(Arc::clone(&files), minor)),
            shared,
            tree: files,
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

/// Ends a handler that has turned a database into an ordinary file, so that the request runs again for that file.
///
/// The ESTALE does not reach the program. Either `routing` sees that the inode resolves to something else and repeats the
/// request, or the kernel looks the name up again.
pub fn reroute<T>() -> Result<T> {
    errno(libc::ESTALE)
}

/// Whether this is the handle of a reader for which the kernel sends no FLUSH.
pub fn needs_no_flush(handle: u64) -> bool {
    handle & (FILE_HANDLE_BIT | NO_FLUSH_HANDLE_BIT) == FILE_HANDLE_BIT | NO_FLUSH_HANDLE_BIT
}

/// Returns the id of the directory that an inode stands for. Fails with ENOTDIR if the inode is not in the tree, and so
/// is a file of a database or a generated file.
pub fn directory_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    /// Identifies the request, so that a change is not made twice if the kernel resends it after a restart.
    pub fn request_id(&self) -> RequestId {
        RequestId { number: self.request.number(), is_resent: self.request.is_resent() }
    }

    /// Returns the handle for a file that this request opens. Repeated calls return the same handle.
    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE_BIT | self.request.number())
    }

    pub fn new_no_flush_handle(&self) -> FileHandle {
        FileHandle(NO_FLUSH_HANDLE_BIT | self.new_handle().0)
    }

    /// Describes the calling process as the opener of a file.
    pub fn opener(&self, flags: OpenFlags) -> Opener {
        Opener {
            pid: process::of_thread(self.request.thread),
            // A writable shared mapping needs `O_RDWR`.
            is_read_write: flags.reads_and_writes(),
            rewrites: flags.truncates(),
        }
    }

    /// Fails an `open` with ESTALE, so that the kernel looks the name up again and retries.
    ///
    /// The kernel does that only once for each `open` (`do_filp_open`), and a second ESTALE would reach the program. So
    /// the thread is marked, and the handler of the retry can recognise it with [`Self::take_retry_mark`].
    pub fn retry_open<T>(&self) -> Result<T> {
        let mut threads = self.context.retrying_threads.lock();
        threads.push_front(self.request.thread);
        threads.truncate(RETRYING_THREADS_MAX);
        errno(libc::ESTALE)
    }

    /// Removes the mark that [`Self::retry_open`] has set on the calling thread. Returns whether there was one, which
    /// means that this request is the retry.
    pub fn take_retry_mark(&self) -> bool {
        let mut threads = self.context.retrying_threads.lock();
        let Some(index) = threads.iter().position(|thread| *thread == self.request.thread) else {
            return false;
        };
        threads.remove(index);
        true
    }

    /// Whether a database is bound to the inode of this instance.
    pub fn is_database(&self, instance: FileInstance) -> bool {
        self.shared.inodes.bindings.slot_of(kernel_inode_of(instance)).is_some()
    }

    /// Chooses the instance that a program gets if it opens this entry now, and reads its attributes. An instance whose
    /// inode is bound to a database is never chosen.
    fn instance_and_stat(&self, entry: Entry) -> Result<(FileInstance, Stat)> {
        let instance =
            self.tree.open_files.instance_of(&entry, |instance| self.is_database(instance))?;
        Ok((instance, self.tree.attributes.stat_of(instance, Some(entry))?))
    }

    /// Returns the instance and the attributes that the kernel gets for an entry that it has looked up or created.
    pub fn instance_and_attributes(&self, entry: Entry) -> Result<(FileInstance, FileAttr)> {
        let (instance, stat) = self.instance_and_stat(entry)?;
        Ok((instance, entry_attributes(instance, &stat)))
    }

    /// Returns the attributes of an entry, and for how long the kernel may cache them and the name. The tree records
    /// that the kernel has them, so that a change on another node can wait until they have expired.
    ///
    /// `revision` identifies the state of the tree before `entry` was read, and reveals a change since then.
    pub fn attributes_to_cache(
        &self,
        entry: Entry,
        revision: Revision,
        request_kind: EntryRequest,
    ) -> Result<(FileAttr, CacheTimes)> {
        let (instance, stat) = self.instance_and_stat(entry)?;
        Ok((
            entry_attributes(instance, &stat),
            self.tree.cache.allow_caching(instance, &stat.entry, revision, request_kind),
        ))
    }

    /// Returns the current attributes of an instance.
    pub fn attributes(&self, instance: FileInstance) -> Result<FileAttr> {
        let current =
            self.tree.attributes.stat(instance).map(|stat| entry_attributes(instance, &stat));
        if instance.file != ROOT {
            return current;
        }
        // The databases in the root directory have to stay reachable while the tree cannot be read. So the root
        // directory keeps its last known attributes after an error.
        let mut last_known = self.shared.root_attributes.lock();
        if let Ok(attributes) = current {
            *last_known = attributes;
        }
        Ok(*last_known)
    }
}
