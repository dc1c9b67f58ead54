//! The types that all handlers for directories and ordinary files use: the shared context, a request, and its answer.
//!
//! These files are the *entries* of the *tree*, a replicated store in the crate `files`. Each version of an entry that is
//! open on this node is an [`Instance`], and has its own inode in the kernel. A file that SQLite begins to use becomes a
//! database, which is then *bound* to the file's inode.
//!
//! For each request, the module `routing` creates a [`Call`] that borrows the [`TreeContext`]. The handlers in the other
//! modules are methods of [`Call`], and return an [`Answer`], which `routing` sends to the kernel.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::directory_locks::DirectoryLocks;
use super::locks::Interrupts;
use crate::mountpoint;
use crate::nodes::attributes::entry_attributes;
use crate::nodes::caching::FileCache;
use crate::nodes::inodes::{instance_of, node_of};
use crate::process;
use crate::shared::SharedState;
use litefs_py_files::Revision;
use litefs_py_files::{
    Asked, CacheTimes, Entry, FileError, FileId, Files, Instance, Opener, ROOT, RequestId, Stat,
};
use litefs_py_fuse::{Connection, FileAttr, FileHandle, INodeNo, OpenFlags, Request};

/// The handle of an ordinary file consists of this bit and the number of the request that opened it. So if the daemon
/// restarts and the kernel resends an OPEN, that leaves no second handle.
const FILE_HANDLE: u64 = 1 << 62;

/// A reader's handle has this bit too if the kernel sends no FLUSH for it, which saves each `close` a request.
const UNFLUSHED_HANDLE: u64 = 1 << 61;

/// The maximum number of remembered threads whose `open` the kernel is retrying.
const RETRYING_MAX: usize = 256;

/// The result of a handler.
pub type Result<T> = std::result::Result<T, FileError>;

/// The state that all calls of one mount share.
pub(crate) struct TreeContext {
    pub(super) shared: Arc<SharedState>,
    /// The tree.
    pub(super) files: Arc<Files>,
    pub(super) connection: Weak<Connection>,
    /// Held while a database is bound to an inode, or unbound from it.
    pub(super) binding: tokio::sync::Mutex<()>,
    /// Inodes that were created for a database, and now refer to the ordinary file that it has become.
    pub(super) aliases: RwLock<HashMap<INodeNo, Instance>>,
    /// The handles through which programs are being executed, with their files.
    pub(super) executed: Mutex<HashMap<u64, Instance>>,
    /// The threads whose `open` was answered ESTALE.
    retrying: Mutex<VecDeque<u32>>,
    pub interrupts: Interrupts,
    pub directory_locks: Arc<DirectoryLocks>,
}

impl TreeContext {
    pub fn new(shared: Arc<SharedState>, connection: &Arc<Connection>) -> io::Result<Self> {
        let files = Arc::clone(&shared.inodes.files);
        let minor = mountpoint::device_of(&mountpoint::resolve(&shared.path))?;
        let minor = minor.ok_or(io::ErrorKind::NotFound)?;
        let cache = FileCache::new(connection, shared.path.clone());
        files.notifier.attach(Arc::new(cache));
        Ok(Self {
            directory_locks: Arc::new(DirectoryLocks::new(Arc::clone(&files), minor)),
            shared,
            files,
            connection: Arc::downgrade(connection),
            binding: tokio::sync::Mutex::default(),
            aliases: RwLock::default(),
            executed: Mutex::default(),
            retrying: Mutex::default(),
            interrupts: Interrupts::default(),
        })
    }
}

/// One request of the kernel, with the state that its handler needs. `shared` and `files` are those of the context.
pub(super) struct Call<'a> {
    pub context: &'a TreeContext,
    pub shared: &'a SharedState,
    pub files: &'a Files,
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
    /// The result of `F_GETLK`.
    Locked {
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
    },
    /// The request is passed on to the handlers for database files.
    Database,
    /// Like `Database`, but this path from the root of the mount replaces the name in the request.
    DatabaseAt(Vec<u8>),
}

/// Returns this error number as the result of a handler.
pub fn errno<T>(errno: i32) -> Result<T> {
    Err(FileError::Errno(errno))
}

/// Whether this is the handle of a reader for which the kernel sends no FLUSH.
pub fn is_unflushed(handle: u64) -> bool {
    handle & (FILE_HANDLE | UNFLUSHED_HANDLE) == FILE_HANDLE | UNFLUSHED_HANDLE
}

/// Returns the id of the entry that an inode stands for, or ENOTDIR if the inode is not in the tree.
pub fn directory_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    /// Identifies the request, so that a change is not made twice if the kernel resends it after a restart.
    pub fn id(&self) -> RequestId {
        RequestId { number: self.request.number(), is_resent: self.request.is_resent() }
    }

    /// Returns the handle for a file that this request opens. It is the same on each call.
    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE | self.request.number())
    }

    pub fn new_unflushed_handle(&self) -> FileHandle {
        FileHandle(UNFLUSHED_HANDLE | self.new_handle().0)
    }

    /// Describes the calling process as the opener of a file.
    pub fn opener(&self, flags: OpenFlags) -> Opener {
        Opener {
            pid: process::of_thread(self.request.thread),
            may_map: flags.reads_and_writes(),
            rewrites: flags.truncates(),
        }
    }

    /// Fails with ESTALE, so that the kernel looks the name up again. It does that at most once for each `open`
    /// (`do_filp_open`), so the thread is remembered in order to recognise the retry.
    pub fn retry_open<T>(&self) -> Result<T> {
        let mut retrying = self.context.retrying.lock();
        retrying.push_front(self.request.thread);
        retrying.truncate(RETRYING_MAX);
        errno(libc::ESTALE)
    }

    /// Whether this request is the retry that [`Self::retry_open`] caused. It forgets the thread, so ask only once.
    pub fn is_retry(&self) -> bool {
        let mut retrying = self.context.retrying.lock();
        let found = retrying.iter().position(|thread| *thread == self.request.thread);
        found.and_then(|at| retrying.remove(at)).is_some()
    }

    /// Whether a database is bound to the inode of this instance.
    pub fn is_database(&self, instance: Instance) -> bool {
        self.shared.inodes.bindings.slot_of(node_of(instance)).is_some()
    }

    fn stat(&self, entry: Entry) -> Result<(Instance, Stat)> {
        let instance =
            self.files.open_files.instance_of(&entry, |instance| self.is_database(instance))?;
        Ok((instance, self.files.attributes.stat_of(instance, Some(entry))?))
    }

    /// The instance and the attributes that the kernel gets for an entry that it has looked up or created.
    pub fn present(&self, entry: Entry) -> Result<(Instance, FileAttr)> {
        let (instance, stat) = self.stat(entry)?;
        Ok((instance, entry_attributes(instance, &stat)))
    }

    /// Like [`Self::present`], but also returns for how long the kernel may cache the name and the attributes.
    /// `revision` is the tree's revision before the entry was read, and `asked` is the kind of request.
    pub fn present_cached(
        &self,
        entry: Entry,
        revision: Revision,
        asked: Asked,
    ) -> Result<(FileAttr, CacheTimes)> {
        let (instance, stat) = self.stat(entry)?;
        Ok((
            entry_attributes(instance, &stat),
            self.files.cache.allow_caching(instance, &stat.entry, revision, asked),
        ))
    }

    /// Returns the present attributes of an instance.
    pub fn attributes(&self, instance: Instance) -> Result<FileAttr> {
        let found =
            self.files.attributes.stat(instance).map(|stat| entry_attributes(instance, &stat));
        if instance.file != ROOT {
            return found;
        }
        // Databases in the root directory do not depend on the tree. While the tree cannot be read, the root directory
        // keeps its last known attributes.
        let mut last = self.shared.root_attributes.lock();
        *last = found.unwrap_or(*last);
        Ok(*last)
    }
}
