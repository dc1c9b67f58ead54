//! A node's kernel as its applications see it: open files, locks, and the page cache of the database file. The
//! daemon has to invalidate the pages that it changes, or readers see old ones.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use litefs_py_base::ports::{ByteRange, KernelCache, LockFile, LockKind};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::file_api::{
    Access, Conflict, DatabaseFiles, Errno, FileKind, Handle, LockRequest, Owner, Reply,
    ShmBacking, WalRead, Writer,
};
use litefs_py_logic::locks::CachedLock;
use litefs_py_logic::sqlite::locks::READ0;

use crate::app::{COUNTS, add};
use crate::groups::Membership;
use crate::os::threads;
use crate::requests::{Daemon, Requests};

const PAGE: u64 = 4096;

/// Ignores the daemon's invalidations, to show that the simulation detects their absence.
pub static DEAF: AtomicBool = AtomicBool::new(false);

/// One mount.
pub struct Kernel {
    /// Set if the mount ends with its daemon. Requests then run on the applications' own threads. `None` if the mount
    /// outlives its daemon.
    daemon: Option<Daemon>,
    requests: Arc<Requests>,
    caches: Mutex<BTreeMap<u64, Arc<PageCache>>>,
    handles: AtomicU64,
}

#[derive(Default)]
struct Pages {
    kept: BTreeMap<u64, Vec<u8>>,
    /// The cached size of the file.
    size: u64,
    /// Counts invalidations. A read that began before one does not fill the cache.
    drops: u64,
}

/// The page cache of one database file.
#[derive(Default)]
pub struct PageCache(Mutex<Pages>);

impl PageCache {
    fn lock(&self) -> MutexGuard<'_, Pages> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KernelCache for PageCache {
    fn invalidate(&self, offset: u64, len: u64) {
        if DEAF.load(Ordering::Relaxed) {
            return;
        }
        let mut pages = self.lock();
        pages.drops += 1;
        pages.size = 0;
        let end = if len == 0 { u64::MAX } else { (offset + len).div_ceil(PAGE) };
        pages.kept.retain(|page, _| *page < offset / PAGE || *page >= end);
    }

    fn announce_growth(&self, offset: u64, bytes: &[u8]) {
        let mut pages = self.lock();
        pages.drops += 1;
        pages.size = pages.size.max(offset + bytes.len() as u64);
        pages.kept.remove(&(offset / PAGE));
    }
}

impl Kernel {
    pub fn new(daemon: Option<Daemon>) -> Arc<Self> {
        let requests = Arc::default();
        let caches = Mutex::default();
        Arc::new(Self { daemon, requests, caches, handles: AtomicU64::new(1) })
    }

    /// The next daemon resumes the mount. The kernel may have cached any database.
    pub fn resume(&self, daemon: &Daemon) {
        for files in daemon.databases.list() {
            self.cache(&files);
        }
    }

    /// The daemon answers from now on.
    pub fn serve(&self, daemon: &Daemon) {
        self.requests.serve(daemon);
    }

    /// The daemon leaves the mount to the next one.
    pub fn leave(&self) {
        self.requests.leave();
    }

    /// Waits for an answer that may be given later.
    pub fn ask<T: Send + 'static>(
        &self,
        ask: impl Fn(&Daemon, Reply<T>) + Send + Sync + 'static,
    ) -> Result<T, Errno> {
        let Some(daemon) = &self.daemon else { return self.requests.ask(ask) };
        let (sender, receiver) = mpsc::channel();
        let reply = move |answer| {
            let _gone = sender.send(answer);
        };
        ask(daemon, Box::new(reply));
        receiver.recv().unwrap_or(Err(Errno(libc::EIO)))
    }

    /// The position of a database, or `None` if it does not exist.
    pub fn position(&self, name: &DatabaseName) -> Option<Position> {
        let name = name.clone();
        let found = self.ask(move |daemon, reply| {
            reply(Ok(daemon.databases.get(&name).map(|files| files.position())));
        });
        found.unwrap_or(None)
    }

    pub fn deletes(&self, name: &DatabaseName) -> Result<(), Errno> {
        let name = name.clone();
        self.ask(move |daemon, reply| daemon.databases.unlink(&name, 0, reply))
    }

    fn cache(&self, files: &Arc<dyn DatabaseFiles>) -> Arc<PageCache> {
        let mut caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        let cache = Arc::clone(caches.entry(files.slot()).or_default());
        drop(caches);
        files.set_kernel_cache(Arc::clone(&cache) as Arc<dyn KernelCache>);
        cache
    }

    pub fn handle(&self) -> Handle {
        Handle(self.handles.fetch_add(1, Ordering::Relaxed))
    }
}

/// A database, as a process has it open.
struct Opened {
    name: DatabaseName,
    slot: u64,
    /// The files, with the number of the daemon that they belong to.
    files: Mutex<(u64, Arc<dyn DatabaseFiles>)>,
}

impl Opened {
    fn of(&self, daemon: &Daemon) -> Result<Arc<dyn DatabaseFiles>, Errno> {
        let known = || self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let (life, files) = known().clone();
        if life == daemon.life {
            return Ok(files);
        }
        let now = daemon.databases.get(&self.name).filter(|files| files.slot() == self.slot);
        let now = now.ok_or(Errno(libc::EIO))?;
        let last = std::mem::replace(&mut *known(), (daemon.life, Arc::clone(&now)));
        // These belong to the previous daemon, and must not be dropped here.
        std::mem::forget((files, last));
        Ok(now)
    }
}

/// A process that has a database open.
pub struct Process {
    pub kernel: Arc<Kernel>,
    database: Arc<Opened>,
    cache: Arc<PageCache>,
    pub owner: Owner,
    pub pid: u32,
    open: Mutex<Vec<(FileKind, Handle)>>,
    /// For each wal-index that it has open, if it uses the native library.
    lock_caches: Mutex<BTreeMap<u64, &'static [AtomicU32]>>,
    membership: Mutex<Membership>,
    /// The process dies after this many more requests. 0 means never.
    dies_in: AtomicU64,
    /// Called when it died.
    then: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Process {
    /// Opens, or creates, the database.
    pub fn new(kernel: &Arc<Kernel>, name: &DatabaseName, number: u64) -> Result<Arc<Self>, Errno> {
        let mount = Arc::clone(kernel);
        let wanted = name.clone();
        let (life, files, cache) = kernel.ask(move |daemon, reply| {
            let found =
                daemon.databases.get(&wanted).map_or_else(|| daemon.databases.create(&wanted), Ok);
            reply(found.map(|files| (daemon.life, Arc::clone(&files), mount.cache(&files))));
        })?;
        let slot = files.slot();
        let files = Mutex::new((life, files));
        Ok(Arc::new(Self {
            kernel: Arc::clone(kernel),
            database: Arc::new(Opened { name: name.clone(), slot, files }),
            cache,
            owner: Owner(number),
            pid: number as u32,
            open: Mutex::default(),
            lock_caches: Mutex::default(),
            membership: Mutex::default(),
            dies_in: AtomicU64::new(0),
            then: Mutex::new(None),
        }))
    }

    pub fn dies_in(&self, steps: u64, then: Box<dyn FnOnce() + Send>) {
        *self.then.lock().unwrap_or_else(PoisonError::into_inner) = Some(then);
        self.dies_in.store(steps, Ordering::Relaxed);
    }

    /// Waits for an answer that may be given later.
    fn asks<T: Send + 'static>(
        &self,
        ask: impl Fn(&Arc<dyn DatabaseFiles>, Reply<T>) + Send + Sync + 'static,
    ) -> Result<T, Errno> {
        let database = Arc::clone(&self.database);
        self.kernel.ask(move |daemon, reply| match database.of(daemon) {
            Ok(files) => ask(&files, reply),
            Err(errno) => reply(Err(errno)),
        })
    }

    fn gets<T: Send + 'static>(
        &self,
        get: impl Fn(&Arc<dyn DatabaseFiles>) -> T + Send + Sync + 'static,
    ) -> Result<T, Errno> {
        self.asks(move |files, reply| reply(Ok(get(files))))
    }

    /// Closes an open file.
    fn lets_go(&self, kind: FileKind, handle: Handle) {
        let owner = self.owner;
        let _gone = self.gets(move |files| files.flush(kind, handle, owner));
        let _gone = self.gets(move |files| files.release(kind, handle, None));
    }

    /// Counts a request. The process may die before it makes it.
    fn step(&self) {
        let left = self.dies_in.load(Ordering::Relaxed);
        if left == 1 {
            let open = std::mem::take(&mut *self.open());
            for (kind, handle) in open {
                self.lets_go(kind, handle);
            }
            if let Some(then) = self.then.lock().unwrap_or_else(PoisonError::into_inner).take() {
                then();
            }
            loop {
                threads::wait(0, None);
            }
        }
        self.dies_in.store(left.saturating_sub(1), Ordering::Relaxed);
    }

    fn open(&self) -> MutexGuard<'_, Vec<(FileKind, Handle)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn opens(&self, kind: FileKind) -> Result<Handle, Errno> {
        self.step();
        let handle = self.kernel.handle();
        self.gets(move |files| files.open(kind, handle, Access::Write))??;
        self.open().push((kind, handle));
        Ok(handle)
    }

    pub fn closes(&self, kind: FileKind, handle: Handle) {
        self.step();
        self.open().retain(|(_, other)| *other != handle);
        self.lets_go(kind, handle);
    }

    pub fn exists(&self, kind: FileKind) -> bool {
        self.step();
        let pid = self.pid;
        let look_up = move |files: &Arc<dyn DatabaseFiles>| {
            // As on the mount, a lookup beside the database proves that the process sees its directory.
            if kind != FileKind::Database && files.unproven_processes().contains(&pid) {
                files.note_directory_lookup(pid);
            }
            files.exists(kind)
        };
        self.gets(look_up).unwrap_or(false)
    }

    pub fn creates(&self, kind: FileKind) -> Result<(), Errno> {
        self.step();
        let pid = self.pid;
        self.gets(move |files| files.create_file(kind, pid))?
    }

    pub fn size(&self, kind: FileKind) -> Result<u64, Errno> {
        self.step();
        self.gets(move |files| files.size(kind))?
    }

    pub fn shm_backing(&self) -> Result<ShmBacking, Errno> {
        self.gets(|files| files.shm_backing())?
    }

    pub fn membership(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn reads_wal(&self, read: WalRead) -> Result<Vec<u8>, Errno> {
        self.step();
        self.asks(move |files, reply| files.read_wal(read, reply))
    }

    pub fn reads(
        &self,
        kind: FileKind,
        handle: Handle,
        at: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        if kind == FileKind::Wal {
            let read = self.membership().read(at, len);
            return self.reads_wal(read);
        }
        self.step();
        if kind != FileKind::Database {
            return self.gets(move |files| files.read(kind, handle, at, len))?;
        }
        let end = at + u64::from(len);
        if end > self.cache.lock().size {
            let size = self.gets(move |files| files.size(kind))??;
            self.cache.lock().size = size;
        }
        let end = end.min(self.cache.lock().size);
        let mut bytes = Vec::with_capacity(len as usize);
        let mut page = at / PAGE;
        while page * PAGE < end {
            let (kept, drops) = {
                let pages = self.cache.lock();
                (pages.kept.get(&page).cloned(), pages.drops)
            };
            let content = if let Some(content) = kept {
                content
            } else {
                let read = move |files: &Arc<dyn DatabaseFiles>| {
                    files.read(kind, handle, page * PAGE, PAGE as u32)
                };
                let mut read = self.gets(read)??;
                // The kernel caches whole pages, and fills the end with zeros.
                read.resize(PAGE as usize, 0);
                let mut pages = self.cache.lock();
                if pages.drops == drops {
                    pages.kept.insert(page, read.clone());
                }
                read
            };
            let from = at.max(page * PAGE) - page * PAGE;
            let to = end.min((page + 1) * PAGE) - page * PAGE;
            bytes.extend_from_slice(&content[from as usize..to as usize]);
            page += 1;
        }
        Ok(bytes)
    }

    pub fn writes(
        &self,
        kind: FileKind,
        handle: Handle,
        at: u64,
        data: Vec<u8>,
    ) -> Result<(), Errno> {
        self.step();
        let len = data.len() as u64;
        let owner = self.owner;
        let pid = self.pid;
        let done = self.asks(move |files, reply| {
            let writer = Writer { owner: Some(owner), pid: &|| pid };
            files.write(kind, handle, writer, at, data.clone(), reply);
        });
        if kind == FileKind::Database {
            // The cache writes through, so these pages are read again.
            let mut pages = self.cache.lock();
            pages.drops += 1;
            let first = at / PAGE;
            let end = (at + len).div_ceil(PAGE);
            pages.kept.retain(|page, _| *page < first || *page >= end);
            if done.is_ok() {
                pages.size = pages.size.max(at + len);
            }
        }
        done.map(drop)
    }

    pub fn truncates(&self, kind: FileKind, handle: Handle, len: u64) -> Result<(), Errno> {
        self.step();
        let done = self.asks(move |files, reply| files.truncate(kind, Some(handle), len, reply));
        if kind == FileKind::Database {
            let mut pages = self.cache.lock();
            pages.drops += 1;
            pages.size = 0;
            pages.kept.retain(|page, _| *page < len / PAGE);
        }
        done
    }

    pub fn syncs_wal(&self, handle: Handle) -> Result<(), Errno> {
        self.asks(move |files, reply| files.sync(FileKind::Wal, handle, reply))
    }

    pub fn unlinks(&self, kind: FileKind) -> Result<(), Errno> {
        self.step();
        let pid = self.pid;
        self.asks(move |files, reply| files.unlink_file(kind, pid, reply))
    }

    fn request(
        &self,
        handle: Handle,
        file: LockFile,
        start: u64,
        len: u64,
        kind: LockKind,
    ) -> LockRequest {
        let end = if len == 0 { u64::MAX } else { start + len - 1 };
        let range = ByteRange { start, end };
        LockRequest { handle, owner: self.owner, pid: self.pid, file, range, kind, wait: false }
    }

    pub fn locks(
        &self,
        handle: Handle,
        file: LockFile,
        start: u64,
        len: u64,
        kind: LockKind,
    ) -> Result<(), Errno> {
        self.step();
        let request = self.request(handle, file, start, len, kind);
        if len == 1 && self.is_cached(request) {
            add(&COUNTS.cached_locks);
            return Ok(());
        }
        self.asks(move |files, reply| files.set_lock(request, reply))
    }

    /// Asks for a lock cache, as the native library does. `map` gives the words of its file.
    pub fn uses_library(
        &self,
        handle: Handle,
        map: impl FnOnce(&std::fs::File) -> &'static [AtomicU32],
    ) {
        self.step();
        let request = self.request(handle, LockFile::Shm, 0, 1, LockKind::Shared);
        if let Ok(Some(file)) = self.gets(move |files| files.create_lock_cache(request)) {
            self.lock_caches.lock().unwrap().insert(handle.0, map(&file));
        }
    }

    fn is_cached(&self, request: LockRequest) -> bool {
        let cache = self.lock_caches.lock().unwrap().get(&request.handle.0).copied();
        let word =
            cache.and_then(|words| words.get(request.range.start.checked_sub(READ0)? as usize));
        word.map(CachedLock).is_some_and(|lock| match request.kind {
            LockKind::Shared => lock.lock(),
            LockKind::Unlock => lock.unlock(),
            LockKind::Exclusive => false,
        })
    }

    pub fn lock_of(
        &self,
        handle: Handle,
        file: LockFile,
        start: u64,
        len: u64,
        kind: LockKind,
    ) -> Option<Conflict> {
        self.step();
        let request = self.request(handle, file, start, len, kind);
        self.gets(move |files| files.get_lock(request)).unwrap_or(None)
    }
}
