//! Stands between the mount and the write path, to count and to disturb the calls.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use litefs_py_base::ports::KernelCache;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::file_api::life_cycle::DatabaseUse;
use litefs_py_commit::file_api::{
    Access, Conflict, DatabaseFiles, Databases, Errno, FileKind, Handle, LockRequest, Owner, Reply,
    ShmBacking, Writer,
};

/// A withheld write. It is passed on if this is called with `Ok`, and refused otherwise.
type Held = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// The counters and switches of the spy, which all databases of the mount share.
#[derive(Default)]
pub struct Probes {
    pub locks: AtomicU64,
    pub writes: AtomicU64,
    pub reads: AtomicU64,
    pub lag_ms: AtomicI64,
    /// While it is set, the writes to a WAL wait here.
    pub held: Mutex<Option<Vec<Held>>>,
    pub cache: Mutex<Option<Arc<dyn KernelCache>>>,
    /// The process that created a journal, a WAL or a shm last.
    pub creator: AtomicU32,
    has_shm: AtomicBool,
    /// An application had a shm open before the daemon had one through the mount.
    pub is_shm_opened_early: AtomicBool,
    /// These replace the content of the main file, and the time of the last commit.
    pub content: Mutex<Option<Vec<u8>>>,
    pub committed_ms: Mutex<Option<i64>>,
    /// Runs once when the kernel asks for the size of a main file, after the size is read and before the answer.
    pub while_sizing: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

pub struct Spy<T: ?Sized>(pub Arc<T>, pub Arc<Probes>);

macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $result {
            self.0.$name($($argument),*)
        })*
    };
}

impl Databases for Spy<dyn Databases> {
    forward! {
        list() -> Vec<Arc<dyn DatabaseFiles>>;
        create(name: &DatabaseName) -> Result<Arc<dyn DatabaseFiles>, Errno>;
        unlink(name: &DatabaseName, thread: u32, reply: Reply<()>) -> ();
        primary() -> Option<String>;
    }

    fn get(&self, name: &DatabaseName) -> Option<Arc<dyn DatabaseFiles>> {
        Some(Arc::new(Spy(self.0.get(name)?, Arc::clone(&self.1))))
    }

    fn lag_ms(&self) -> i64 {
        self.1.lag_ms.load(Ordering::SeqCst)
    }
}

impl DatabaseFiles for Spy<dyn DatabaseFiles> {
    forward! {
        name() -> DatabaseName;
        slot() -> u64;
        position() -> Position;
        exists(kind: FileKind) -> bool;
        unproven_processes() -> Vec<u32>;
        note_directory_lookup(pid: u32) -> ();
        await_directory_lookup(pid: u32, timeout: Duration, reply: Reply<()>) -> ();
        release(kind: FileKind, handle: Handle, owner: Option<Owner>) -> bool;
        flush(kind: FileKind, handle: Handle, owner: Owner) -> ();
        read_wal(read: litefs_py_commit::file_api::WalRead, reply: Reply<Vec<u8>>) -> ();
        read_repaired(offset: u64, len: u32, reply: Reply<Vec<u8>>) -> ();
        sync(kind: FileKind, handle: Handle, reply: Reply<()>) -> ();
        truncate(kind: FileKind, handle: Option<Handle>, len: u64, reply: Reply<()>) -> ();
        unlink_file(kind: FileKind, pid: u32, reply: Reply<()>) -> ();
        get_lock(request: LockRequest) -> Option<Conflict>;
        create_lock_cache(request: LockRequest) -> Option<File>;
        shm_backing() -> Result<ShmBacking, Errno>;
        set_backing_id(id: Option<u32>) -> ();
        has_uncheckpointed_frames() -> bool;
        has_open_handles() -> bool;
        is_used_by_sqlite() -> bool;
        is_only_here() -> bool;
        database_use() -> DatabaseUse;
        main_locks() -> Vec<LockRequest>;
        handles_of(kind: FileKind) -> Vec<Handle>;
        has_fenced_handle() -> bool;
        size_after_checkpoint() -> Option<u64>;
        is_main_file_complete() -> bool;
        complete_main_file(reply: Reply<()>) -> ();
        is_used_exclusively_by(pid: u32) -> bool;
        inherited_backing() -> Option<(u32, u64)>;
    }

    fn size(&self, kind: FileKind) -> Result<u64, Errno> {
        let size = self.0.size(kind);
        if kind != FileKind::Database {
            return size;
        }
        let replaced = self.1.content.lock().as_ref().map(|content| content.len() as u64);
        let meanwhile = self.1.while_sizing.lock().take();
        if let Some(run) = meanwhile {
            run();
        }
        replaced.map_or(size, Ok)
    }

    fn create_file(&self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        self.1.creator.store(pid, Ordering::SeqCst);
        self.0.create_file(kind, pid)
    }

    fn open(&self, kind: FileKind, handle: Handle, access: Access) -> Result<(), Errno> {
        let is_early = kind == FileKind::Shm && !self.1.has_shm.load(Ordering::SeqCst);
        self.1.is_shm_opened_early.fetch_or(is_early, Ordering::SeqCst);
        self.0.open(kind, handle, access)
    }

    fn read(&self, kind: FileKind, handle: Handle, at: u64, len: u32) -> Result<Vec<u8>, Errno> {
        self.1.reads.fetch_add(1, Ordering::SeqCst);
        let replaced = self.1.content.lock().clone();
        let part = |all: Vec<u8>| all.into_iter().skip(at as usize).take(len as usize).collect();
        replaced.map(part).map_or_else(|| self.0.read(kind, handle, at, len), Ok)
    }

    fn write(
        &self,
        kind: FileKind,
        handle: Handle,
        writer: Writer<'_>,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    ) {
        self.1.writes.fetch_add(1, Ordering::SeqCst);
        if let Some(held) = self.1.held.lock().as_mut()
            && kind == FileKind::Wal
        {
            let (files, owner, pid) = (Arc::clone(&self.0), writer.owner, (writer.pid)());
            return held.push(Box::new(move |verdict| match verdict {
                Ok(()) => {
                    files.write(kind, handle, Writer { owner, pid: &|| pid }, offset, data, reply);
                }
                Err(error) => reply(Err(error)),
            }));
        }
        self.0.write(kind, handle, writer, offset, data, reply);
    }

    fn set_lock(&self, request: LockRequest, reply: Reply<()>) {
        self.1.locks.fetch_add(1, Ordering::SeqCst);
        self.0.set_lock(request, reply);
    }

    fn committed_ms(&self) -> Option<i64> {
        self.1.committed_ms.lock().or_else(|| self.0.committed_ms())
    }

    fn map_shm_through_mount(&self, through_mount: File) -> Result<(), Errno> {
        self.0
            .map_shm_through_mount(through_mount)
            .inspect(|()| self.1.has_shm.store(true, Ordering::SeqCst))
    }

    fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        *self.1.cache.lock() = Some(Arc::clone(&cache));
        self.0.set_kernel_cache(cache);
    }
}
