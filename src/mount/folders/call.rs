//! One request, and what it is answered with.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::interrupts::Interrupts;
use super::kernel::FileCache;
use crate::core::Position;
use crate::files::{
    Asked, CacheTimes, Entry, FileError, FileId, Files, Instance, Opener, ROOT, RequestId,
};
use crate::fuse::{Connection, FileAttr, FileHandle, INodeNo, Notifier, OpenFlags, Request};
use crate::mount::nodes::attributes::of_entry;
use crate::mount::nodes::inodes::{instance_of, node_of};
use crate::mount::process;
use crate::mount::shared::Shared;

/// Handles of ordinary files have this bit, and the number of the request that opened them. So an OPEN that the kernel
/// repeats for the next daemon leaves no second handle.
const FILE_HANDLE: u64 = 1 << 62;

/// How many threads are remembered whose `open` the kernel is repeating.
const RETRYING_MAX: usize = 256;

pub type Result<T> = std::result::Result<T, FileError>;

/// What all calls share.
pub(in crate::mount) struct Folders {
    pub(super) shared: Arc<Shared>,
    pub(super) files: Arc<Files>,
    /// Held while a database gets its inode, or gives it back.
    pub(super) binding: tokio::sync::Mutex<()>,
    /// Inodes that were made for a database, and stand for the ordinary file that it has become.
    pub(super) aliases: RwLock<HashMap<INodeNo, Instance>>,
    /// The threads whose `open` was answered ESTALE.
    retrying: Mutex<VecDeque<u32>>,
    pub interrupts: Interrupts,
}

impl Folders {
    pub fn new(shared: Arc<Shared>, files: Arc<Files>, connection: &Arc<Connection>) -> Self {
        let cache =
            FileCache { notifier: Notifier::new(connection), mount_point: shared.path.clone() };
        let _ = files.kernel.set(Arc::new(cache));
        Self {
            shared,
            files,
            binding: tokio::sync::Mutex::default(),
            aliases: RwLock::default(),
            retrying: Mutex::default(),
            interrupts: Interrupts::default(),
        }
    }
}

pub(super) struct Call<'a> {
    pub folders: &'a Folders,
    pub shared: &'a Shared,
    pub files: &'a Files,
    pub request: &'a Request<'a>,
}

pub enum Answer {
    Done,
    Data(Vec<u8>),
    Written(u32),
    Attributes(FileAttr),
    /// The kernel may use them for this time.
    CachedAttributes(FileAttr, Duration),
    Entry(FileAttr, CacheTimes),
    /// With whether the kernel may keep the pages that it has.
    Opened(FileHandle, bool),
    /// With the room that the request has for it.
    Xattr(Vec<u8>, u32),
    Created(FileAttr, FileHandle),
    Locked {
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
    },
    /// The handlers of a database's files answer.
    Database,
    /// They answer for this path, in place of the name in the request.
    DatabaseAt(Vec<u8>),
}

pub fn errno<T>(errno: i32) -> Result<T> {
    Err(FileError::Errno(errno))
}

pub fn folder_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    pub fn id(&self) -> RequestId {
        RequestId { number: self.request.number(), is_resent: self.request.is_resent() }
    }

    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE | self.request.number())
    }

    pub fn opener(&self, flags: OpenFlags) -> Opener {
        Opener { pid: process::of_thread(self.request.thread), may_map: flags.reads_and_writes() }
    }

    /// Has the kernel look the name up again. It does that once for each `open` (`do_filp_open`).
    pub fn retry_open<T>(&self) -> Result<T> {
        let mut retrying = self.folders.retrying.lock();
        retrying.push_front(self.request.thread);
        retrying.truncate(RETRYING_MAX);
        errno(libc::ESTALE)
    }

    /// Whether this request is that second try. Forgets the first one.
    pub fn is_retry(&self) -> bool {
        let mut retrying = self.folders.retrying.lock();
        let found = retrying.iter().position(|thread| *thread == self.request.thread);
        found.and_then(|at| retrying.remove(at)).is_some()
    }

    pub fn is_database(&self, instance: Instance) -> bool {
        self.shared.tree.bindings.slot_of(node_of(instance)).is_some()
    }

    /// What the kernel is told of an entry that it has looked up or made.
    pub fn show(&self, entry: Entry) -> Result<(Instance, FileAttr)> {
        let instance = self.files.instance_of(&entry, |instance| self.is_database(instance))?;
        Ok((instance, of_entry(instance, &self.files.stat_of(instance, Some(entry))?)))
    }

    /// Like [`Self::show`], and lets the kernel cache the answer. `position`: that of the tree before the entry was read.
    pub fn show_cached(
        &self,
        entry: Entry,
        position: Position,
        asked: Asked,
    ) -> Result<(FileAttr, CacheTimes)> {
        let instance = self.files.instance_of(&entry, |instance| self.is_database(instance))?;
        let stat = self.files.stat_of(instance, Some(entry))?;
        Ok((of_entry(instance, &stat), self.files.allow_caching(instance, &stat, position, asked)))
    }

    pub fn attributes(&self, instance: Instance) -> Result<FileAttr> {
        let found = self.files.stat(instance).map(|stat| of_entry(instance, &stat));
        if instance.file != ROOT {
            return found;
        }
        // The databases of the top folder do not depend on the tree. While that cannot be read, its last rights stay.
        let mut last = self.shared.top_folder.lock();
        *last = found.unwrap_or(*last);
        Ok(*last)
    }
}
