//! One request about the tree, and the answers that it can have.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::directory_locks::DirectoryLocks;
use super::interrupts::Interrupts;
use super::kernel::FileCache;
use crate::mountpoint;
use crate::nodes::attributes::of_entry;
use crate::nodes::inodes::{instance_of, node_of};
use crate::process;
use crate::shared::Shared;
use litefs_py_files::Revision;
use litefs_py_files::{
    Asked, CacheTimes, Entry, FileError, FileId, Files, Instance, Opener, ROOT, RequestId, Stat,
};
use litefs_py_fuse::{Connection, FileAttr, FileHandle, INodeNo, OpenFlags, Request};

/// Handles of ordinary files have this bit, and the number of the request that opened them. So an OPEN that the kernel
/// repeats for the next daemon leaves no second handle.
const FILE_HANDLE: u64 = 1 << 62;

/// A reader's handle has this bit too if the kernel sends no FLUSH for it, which saves each `close` a request.
const UNFLUSHED_HANDLE: u64 = 1 << 61;

/// The maximum number of remembered threads whose `open` the kernel is retrying.
const RETRYING_MAX: usize = 256;

pub type Result<T> = std::result::Result<T, FileError>;

/// What all calls share.
pub(crate) struct Directories {
    pub(super) shared: Arc<Shared>,
    pub(super) files: Arc<Files>,
    pub(super) connection: Weak<Connection>,
    /// Held while a database is bound to an inode, or unbound from it.
    pub(super) binding: tokio::sync::Mutex<()>,
    /// Inodes that were created for a database, and now refer to the ordinary file that it has become.
    pub(super) aliases: RwLock<HashMap<INodeNo, Instance>>,
    /// The handles through which programs are running.
    pub(super) executed: Mutex<HashMap<u64, Instance>>,
    /// The threads whose `open` was answered ESTALE.
    retrying: Mutex<VecDeque<u32>>,
    pub interrupts: Interrupts,
    pub directory_locks: Arc<DirectoryLocks>,
}

impl Directories {
    pub fn new(shared: Arc<Shared>, connection: &Arc<Connection>) -> io::Result<Self> {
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

pub(super) struct Call<'a> {
    pub directories: &'a Directories,
    pub shared: &'a Shared,
    pub files: &'a Files,
    pub request: &'a Request<'a>,
}

pub enum Answer {
    Done,
    Data(Vec<u8>),
    Written(u32),
    Offset(u64),
    Attributes(FileAttr),
    /// The kernel may cache the attributes for this time.
    CachedAttributes(FileAttr, Duration),
    Entry(FileAttr, CacheTimes),
    /// The name does not exist, and the kernel may remember that for this time.
    Absent(Duration),
    Opened {
        handle: FileHandle,
        keeps_cache: bool,
    },
    /// The number is the size of the caller's buffer.
    Xattr(Vec<u8>, u32),
    Created(FileAttr, FileHandle),
    Locked {
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
    },
    /// The request is passed on to the handlers for database files.
    Database,
    /// Like `Database`, but this path replaces the name in the request.
    DatabaseAt(Vec<u8>),
}

pub fn errno<T>(errno: i32) -> Result<T> {
    Err(FileError::Errno(errno))
}

pub fn is_unflushed(handle: u64) -> bool {
    handle & (FILE_HANDLE | UNFLUSHED_HANDLE) == FILE_HANDLE | UNFLUSHED_HANDLE
}

pub fn directory_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    pub fn id(&self) -> RequestId {
        RequestId { number: self.request.number(), is_resent: self.request.is_resent() }
    }

    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE | self.request.number())
    }

    pub fn new_unflushed_handle(&self) -> FileHandle {
        FileHandle(UNFLUSHED_HANDLE | self.new_handle().0)
    }

    pub fn opener(&self, flags: OpenFlags) -> Opener {
        Opener {
            pid: process::of_thread(self.request.thread),
            may_map: flags.reads_and_writes(),
            rewrites: flags.truncates(),
        }
    }

    /// Makes the kernel look the name up again. It does that at most once for each `open` (`do_filp_open`).
    pub fn retry_open<T>(&self) -> Result<T> {
        let mut retrying = self.directories.retrying.lock();
        retrying.push_front(self.request.thread);
        retrying.truncate(RETRYING_MAX);
        errno(libc::ESTALE)
    }

    /// Whether this request is the retry that [`Self::retry_open`] caused. It clears that record.
    pub fn is_retry(&self) -> bool {
        let mut retrying = self.directories.retrying.lock();
        let found = retrying.iter().position(|thread| *thread == self.request.thread);
        found.and_then(|at| retrying.remove(at)).is_some()
    }

    pub fn is_database(&self, instance: Instance) -> bool {
        self.shared.inodes.bindings.slot_of(node_of(instance)).is_some()
    }

    fn stat(&self, entry: Entry) -> Result<(Instance, Stat)> {
        let instance =
            self.files.open_files.instance_of(&entry, |instance| self.is_database(instance))?;
        Ok((instance, self.files.attributes.stat_of(instance, Some(entry))?))
    }

    /// The instance and the attributes that the kernel gets for an entry that it has looked up or created.
    pub fn show(&self, entry: Entry) -> Result<(Instance, FileAttr)> {
        let (instance, stat) = self.stat(entry)?;
        Ok((instance, of_entry(instance, &stat)))
    }

    /// Like [`Self::show`], but lets the kernel cache the answer. `revision` is the tree's revision before the entry
    /// was read.
    pub fn show_cached(
        &self,
        entry: Entry,
        revision: Revision,
        asked: Asked,
    ) -> Result<(FileAttr, CacheTimes)> {
        let (instance, stat) = self.stat(entry)?;
        Ok((
            of_entry(instance, &stat),
            self.files.cache.allow_caching(instance, &stat.entry, revision, asked),
        ))
    }

    pub fn attributes(&self, instance: Instance) -> Result<FileAttr> {
        let found = self.files.attributes.stat(instance).map(|stat| of_entry(instance, &stat));
        if instance.file != ROOT {
            return found;
        }
        // Databases in the root directory do not depend on the tree. While the tree cannot be read, the root directory
        // keeps its last known attributes.
        let mut last = self.shared.top_directory.lock();
        *last = found.unwrap_or(*last);
        Ok(*last)
    }
}
