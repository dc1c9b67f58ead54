//! An SQLite VFS through which the daemon's bundled SQLite checkpoints a replicated database.
//!
//! Applications reach a database through the FUSE mount, and the daemon keeps their locks in a table of its own. So
//! this VFS gives SQLite the files below the mount, the daemon's mapping of the wal-index, and that lock table. It does
//! not use kernel locks, because no application would see them on these files. It opens only the database and its WAL.
//! So SQLite can neither play a journal back over committed pages, nor delete the WAL, nor make temporary files.
//!
//! [`checkpoint`] is the entry point, and opens one short-lived connection. The callbacks follow in the second half.
//!
//! In a checkpoint, SQLite calls in this order (`walCheckpoint` in `wal.c`):
//!
//! 1. `xWrite` for each page,
//! 2. `xFileControl` with `SQLITE_FCNTL_CKPT_DONE`,
//! 3. `xTruncate`, if all of the WAL was copied.
//!
//! Then it stores `nBackfill`, and readers begin to take pages from the file. Steps 2 and 3 drop the changed pages from
//! the kernel's cache of the mount before that, so no reader gets a stale page. SQLite holds the lock READ0 exclusively
//! meanwhile. A reader that finds it locked uses a read mark instead, and does not wait.
//!
//! `xSync` does nothing, because the Raft log has every page. `Checkpoints::make_durable` syncs the file before the
//! Raft log is purged, whatever the pragmas say.
//!
//! `unsafe`: SQLite calls these functions through pointers, with memory that it has allocated.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs::File;
use std::ptr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::ffi;
use rusqlite::{Connection, OpenFlags};

use crate::files::bytes::{read_full, read_or_zeros};
use crate::files::open_files::OpenFiles;
use crate::files::shm::ShmView;
use crate::ports::DaemonServices;
use litefs_py_base::ports::{ByteRange, DaemonLocks, KernelCache, LockFile, LockKind};
use litefs_py_logic::gate::CHECKPOINT_SLOT;
use litefs_py_logic::sqlite::locks::{
    PENDING, RECOVER, RESERVED, SHARED_FIRST, SHARED_SIZE, WRITE,
};
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;

const NAME: &CStr = c"litefs-py-store";

/// If a checkpoint writes more ranges than this, they are dropped from the kernel's cache as a
/// single range.
const RANGES_MAX: usize = 4096;

/// How long a checkpoint tries to begin its read transaction while a lock on the wal-index is refused.
///
/// SQLite alone would try for ten seconds, but the holder of that lock may be waiting for this very checkpoint. That
/// happens when a thread of an application has asked for the checkpoint: it holds SQLite's mutex of the wal-index
/// while it waits, and no other thread of its process can release a lock without that mutex.
const START_TIMEOUT: Duration = Duration::from_millis(50);

/// The database that one checkpoint works on, which the VFS callbacks find through their open file.
struct CheckpointTarget {
    /// Gives access to the kernel's cache of the mount, and to the Raft log.
    services: Arc<DaemonServices>,
    files: Arc<OpenFiles>,
    locks: Arc<dyn DaemonLocks>,
    started: Instant,
    progress: Mutex<CheckpointProgress>,
}

/// What the callbacks of one checkpoint have to remember between calls.
#[derive(Default)]
struct CheckpointProgress {
    /// Keeps the wal-index mapped, because SQLite has pointers into it until the connection is
    /// closed.
    view: Option<ShmView>,
    /// Ranges that were written and are still in the kernel's cache, as offset and length.
    written: Vec<(u64, u64)>,
    /// The written page nearest to the end of the file, with its offset.
    last_page: Option<(u64, Vec<u8>)>,
    /// Whether this checkpoint has synced the Raft log's committed mark, the entry up to which the next start replays
    /// the Raft log.
    is_mark_synced: bool,
    /// Whether the connection's first read has succeeded. From then on, [`START_TIMEOUT`] does not apply.
    has_started: bool,
    /// Whether the connection failed to start reading within [`START_TIMEOUT`].
    gave_up: bool,
}

/// The targets of all open connections, by the name under which SQLite opens their files.
fn targets() -> MutexGuard<'static, HashMap<String, Arc<CheckpointTarget>>> {
    static TARGETS: OnceLock<Mutex<HashMap<String, Arc<CheckpointTarget>>>> = OnceLock::new();
    TARGETS.get_or_init(Mutex::default).lock()
}

/// How much a checkpoint does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointMode {
    /// Copies as much as readers allow, and does not block a writer.
    Passive,
    /// SQLite takes the WAL write lock, copies all of the WAL and waits until no reader uses it, so that the
    /// next writer restarts the WAL.
    Restart,
    /// Like `Restart`, and empties the WAL file.
    Truncate,
}

/// The result of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointOutcome {
    /// Frames in the WAL.
    pub frames: u32,
    /// How many of them are in the database file.
    pub backfilled: u32,
    /// Whether readers, a writer or another checkpoint kept the checkpoint from finishing.
    pub busy: bool,
}

/// Runs a checkpoint on a database whose file is not empty.
pub fn checkpoint(
    services: &Arc<DaemonServices>,
    files: Arc<OpenFiles>,
    mode: CheckpointMode,
) -> Result<CheckpointOutcome, rusqlite::Error> {
    register()?;
    // The address makes a unique name: no two databases have the same `DaemonServices`, and each has one checkpoint at a time.
    let name = format!("litefs-py-{:p}", Arc::as_ptr(services));
    let target = Arc::new(CheckpointTarget {
        services: services.clone(),
        files,
        locks: services.locks(),
        started: Instant::now(),
        progress: Mutex::default(),
    });
    targets().insert(name.clone(), target.clone());
    let result = run(&name, mode, &target);
    targets().remove(&name);
    result
}

/// Opens a connection to the target that is registered as `name`, and runs the checkpoint on it.
fn run(
    name: &str,
    mode: CheckpointMode,
    target: &CheckpointTarget,
) -> Result<CheckpointOutcome, rusqlite::Error> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(name, flags, NAME)?;
    connection.busy_timeout(Duration::ZERO)?;
    // Otherwise closing the connection would run a checkpoint and delete the WAL.
    let no_checkpoint = rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
    connection.set_db_config(no_checkpoint, true)?;
    // This reads page 1, and thereby opens the WAL. It does not parse the schema, which may use
    // extensions.
    match connection.query_row("PRAGMA schema_version", [], |_| Ok(())) {
        Err(e)
            if e.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy)
                || target.progress.lock().gave_up =>
        {
            return Ok(CheckpointOutcome { frames: 0, backfilled: 0, busy: true });
        }
        read => read?,
    }
    target.progress.lock().has_started = true;
    let mode = match mode {
        CheckpointMode::Passive => ffi::SQLITE_CHECKPOINT_PASSIVE,
        CheckpointMode::Restart => ffi::SQLITE_CHECKPOINT_RESTART,
        CheckpointMode::Truncate => ffi::SQLITE_CHECKPOINT_TRUNCATE,
    };
    let mut frames = -1;
    let mut backfilled = -1;
    // SAFETY: the handle is open, and used by this thread alone; the numbers outlive the call.
    let rc = unsafe {
        let db = connection.handle();
        ffi::sqlite3_wal_checkpoint_v2(db, ptr::null(), mode, &raw mut frames, &raw mut backfilled)
    };
    if rc != ffi::SQLITE_OK && rc != ffi::SQLITE_BUSY {
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(rc), None));
    }
    let frames = u32::try_from(frames).unwrap_or(0);
    let backfilled = u32::try_from(backfilled).unwrap_or(0);
    Ok(CheckpointOutcome { frames, backfilled, busy: rc == ffi::SQLITE_BUSY })
}

/// SQLite's result code from registering the VFS, which happens once per process.
struct Registered(c_int);

fn register() -> Result<(), rusqlite::Error> {
    static ONCE: OnceLock<Registered> = OnceLock::new();
    let registered = ONCE.get_or_init(|| {
        // SAFETY: the VFS is filled in fully and leaked, as SQLite keeps the pointer; the default
        // VFS, from which time and randomness are taken, lives as long as the process.
        unsafe {
            if ffi::sqlite3_initialize() != ffi::SQLITE_OK {
                return Registered(ffi::SQLITE_ERROR);
            }
            let Some(base) = ffi::sqlite3_vfs_find(ptr::null()).as_ref() else {
                return Registered(ffi::SQLITE_NOTFOUND);
            };
            let vfs = Box::new(ffi::sqlite3_vfs {
                iVersion: 2,
                szOsFile: c_int::try_from(size_of::<OpenFile>()).unwrap_or(c_int::MAX),
                mxPathname: 255,
                pNext: ptr::null_mut(),
                zName: NAME.as_ptr(),
                pAppData: ptr::null_mut(),
                xOpen: Some(open),
                xDelete: Some(delete),
                xAccess: Some(access),
                xFullPathname: Some(full_pathname),
                xDlOpen: None,
                xDlError: None,
                xDlSym: None,
                xDlClose: None,
                xRandomness: base.xRandomness,
                xSleep: base.xSleep,
                xCurrentTime: base.xCurrentTime,
                xGetLastError: base.xGetLastError,
                xCurrentTimeInt64: base.xCurrentTimeInt64,
                xSetSystemCall: None,
                xGetSystemCall: None,
                xNextSystemCall: None,
            });
            Registered(ffi::sqlite3_vfs_register(Box::into_raw(vfs), 0))
        }
    });
    match registered.0 {
        ffi::SQLITE_OK => Ok(()),
        rc => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(rc), None)),
    }
}

/// Which of its two files SQLite has opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileKind {
    Database,
    Wal,
}

/// SQLite's `sqlite3_file`. `target` comes from `Arc::into_raw`, and is given back when the file is
/// closed.
#[repr(C)]
struct OpenFile {
    base: ffi::sqlite3_file,
    target: *const CheckpointTarget,
    kind: FileKind,
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 2,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(unlock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: Some(shm_map),
    xShmLock: Some(shm_lock),
    xShmBarrier: Some(shm_barrier),
    xShmUnmap: Some(shm_unmap),
    xFetch: None,
    xUnfetch: None,
};

/// The open file behind SQLite's pointer.
///
/// # Safety
/// `file` was opened by [`open`] and not closed.
unsafe fn opened<'a>(file: *mut ffi::sqlite3_file) -> (&'a CheckpointTarget, FileKind) {
    // SAFETY: by the contract, `file` is an `OpenFile`, whose target is kept alive by its count.
    unsafe {
        let file = &*file.cast::<OpenFile>();
        (&*file.target, file.kind)
    }
}

impl CheckpointTarget {
    fn file(&self, kind: FileKind) -> &File {
        if kind == FileKind::Wal { &self.files.wal } else { &self.files.main }
    }

    /// Changes a lock in the daemon's table, as the lock owner that is reserved for checkpoints. Returns whether it was
    /// granted.
    fn lock(&self, file: LockFile, start: u64, len: u64, kind: LockKind) -> bool {
        let range = ByteRange { start, end: start + len.saturating_sub(1) };
        self.locks.lock(CHECKPOINT_SLOT, file, range, kind)
    }

    /// Returns the error code for a refused lock on the wal-index. SQLite tries again after `SQLITE_BUSY`, so an I/O
    /// error ends a start that takes too long.
    fn refusal_code(&self) -> c_int {
        let mut progress = self.progress.lock();
        if !progress.has_started && self.started.elapsed() > START_TIMEOUT {
            progress.gave_up = true;
        }
        if progress.gave_up { ffi::SQLITE_IOERR_SHMLOCK } else { ffi::SQLITE_BUSY }
    }

    /// Tells the kernel the new size of the file, and then drops the written pages from its cache, so that no reader
    /// gets a stale one. In this order, whoever reads a new page knows the new size already.
    fn invalidate_written(&self) {
        let (written, last_page) = {
            let mut progress = self.progress.lock();
            (std::mem::take(&mut progress.written), progress.last_page.take())
        };
        // Look the cache up only now. It is connected when an application first opens the file, which may have happened
        // since the checkpoint began.
        let cache = self.services.cache();
        if let Some((offset, page)) = last_page {
            cache.announce_growth(offset, &page);
        }
        invalidate(cache.as_ref(), &written);
    }
}

/// Drops ranges (offset and length) from the kernel's cache. More than [`RANGES_MAX`] are dropped as one range.
pub(super) fn invalidate(cache: &dyn KernelCache, ranges: &[(u64, u64)]) {
    if ranges.len() > RANGES_MAX {
        let start = ranges.iter().map(|(offset, _)| *offset).min().unwrap_or(0);
        let end = ranges.iter().map(|(offset, len)| offset + len).max().unwrap_or(0);
        cache.invalidate(start, end - start);
    } else {
        cache.invalidate_ranges(ranges);
    }
}

unsafe extern "C" fn open(
    _vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite hands in szOsFile bytes for the file, and a string or null for the name.
    unsafe {
        (*file).pMethods = ptr::null();
        let kind = if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            FileKind::Database
        } else if flags & ffi::SQLITE_OPEN_WAL != 0 {
            FileKind::Wal
        } else {
            return ffi::SQLITE_CANTOPEN;
        };
        if name.is_null() {
            return ffi::SQLITE_CANTOPEN;
        }
        let name = CStr::from_ptr(name).to_str().unwrap_or_default();
        let name = name.strip_suffix("-wal").unwrap_or(name);
        let Some(target) = targets().get(name).cloned() else { return ffi::SQLITE_CANTOPEN };
        let base = ffi::sqlite3_file { pMethods: &raw const METHODS };
        ptr::write(file.cast(), OpenFile { base, target: Arc::into_raw(target), kind });
        if !out_flags.is_null() {
            *out_flags = flags;
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn delete(_: *mut ffi::sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    ffi::SQLITE_IOERR_DELETE
}

/// Reports that the WAL exists, and no other file. So SQLite never finds a hot journal.
unsafe extern "C" fn access(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    _flags: c_int,
    out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite hands in a string and a place for the answer.
    unsafe {
        let wal = !name.is_null() && CStr::from_ptr(name).to_bytes().ends_with(b"-wal");
        *out = c_int::from(wal);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn full_pathname(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    len: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite hands in a string, and room for `len` bytes.
    unsafe {
        let name = CStr::from_ptr(name).to_bytes_with_nul();
        if name.len() > usize::try_from(len).unwrap_or(0) {
            return ffi::SQLITE_CANTOPEN;
        }
        ptr::copy_nonoverlapping(name.as_ptr().cast(), out, name.len());
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: opened by `open`; the pointer to the target is given back once.
    unsafe {
        drop(Arc::from_raw((*file.cast::<OpenFile>()).target));
        (*file).pMethods = ptr::null();
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    buffer: *mut c_void,
    len: c_int,
    offset: ffi::sqlite3_int64,
) -> c_int {
    // SAFETY: opened by `open`; SQLite hands in `len` bytes to fill.
    let (target, kind, buffer) = unsafe {
        let (target, kind) = opened(file);
        let len = usize::try_from(len).unwrap_or(0);
        (target, kind, std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len))
    };
    let offset = u64::try_from(offset).unwrap_or(0);
    let file = target.file(kind);
    match read_full(file, offset, buffer) {
        Ok(n) if n == buffer.len() => ffi::SQLITE_OK,
        // SQLite expects zeros after the end of the file.
        Ok(_) if read_or_zeros(file, buffer, offset).is_ok() => ffi::SQLITE_IOERR_SHORT_READ,
        _ => ffi::SQLITE_IOERR_READ,
    }
}

/// Writes one page of the checkpoint into the database file. A write to the WAL is refused.
unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    buffer: *const c_void,
    len: c_int,
    offset: ffi::sqlite3_int64,
) -> c_int {
    // SAFETY: opened by `open`; SQLite hands in `len` bytes.
    let (target, kind, bytes) = unsafe {
        let (target, kind) = opened(file);
        let len = usize::try_from(len).unwrap_or(0);
        (target, kind, std::slice::from_raw_parts(buffer.cast::<u8>(), len))
    };
    if kind == FileKind::Wal {
        return ffi::SQLITE_IOERR_WRITE;
    }
    let offset = u64::try_from(offset).unwrap_or(0);
    // The next start replays the Raft log up to its committed mark, and the file must not get ahead of that. The mark
    // is synced at the first write and not before the checkpoint, because more transactions may be committed until
    // SQLite reads the wal-index.
    if !target.progress.lock().is_mark_synced {
        cov_mark::hit!(mark_is_synced_before_pages);
        if target.services.sync_committed_mark().is_err() {
            return ffi::SQLITE_IOERR_WRITE;
        }
        target.progress.lock().is_mark_synced = true;
    }
    if let Err(e) = target.files.write_checkpointed(bytes, offset) {
        let full = e.kind() == std::io::ErrorKind::StorageFull;
        return if full { ffi::SQLITE_FULL } else { ffi::SQLITE_IOERR_WRITE };
    }
    // Remember the write for `invalidate_written`. Adjacent ranges are merged.
    let mut progress = target.progress.lock();
    if progress.last_page.as_ref().is_none_or(|(last_offset, _)| *last_offset <= offset) {
        progress.last_page = Some((offset, bytes.to_vec()));
    }
    match progress.written.last_mut() {
        Some((start, so_far)) if *start + *so_far == offset => *so_far += bytes.len() as u64,
        _ => progress.written.push((offset, bytes.len() as u64)),
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: ffi::sqlite3_int64) -> c_int {
    // SAFETY: opened by `open`.
    let (target, kind) = unsafe { opened(file) };
    let size = u64::try_from(size).unwrap_or(0);
    let has_size = target.file(kind).metadata().is_ok_and(|meta| meta.len() == size);
    let truncated = match kind {
        // This is called even if the size is right, because it also records that the file has all of the WAL.
        FileKind::Database => target.files.end_checkpoint(size),
        FileKind::Wal if has_size => Ok(()),
        FileKind::Wal => target.files.truncate_wal(size),
    };
    if truncated.is_err() {
        return ffi::SQLITE_IOERR_TRUNCATE;
    }
    if kind == FileKind::Database && !has_size {
        // Drop the truncated pages from the kernel's cache before `nBackfill` tells readers to use the file. The
        // length 0 means up to the end.
        target.services.cache().invalidate(size, 0);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn sync(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_size(
    file: *mut ffi::sqlite3_file,
    out: *mut ffi::sqlite3_int64,
) -> c_int {
    // SAFETY: opened by `open`; SQLite hands in a place for the answer.
    unsafe {
        let (target, kind) = opened(file);
        let Ok(meta) = target.file(kind).metadata() else { return ffi::SQLITE_IOERR_FSTAT };
        *out = ffi::sqlite3_int64::try_from(meta.len()).unwrap_or(ffi::sqlite3_int64::MAX);
    }
    ffi::SQLITE_OK
}

/// A checkpoint needs no more than the SHARED lock on the database file.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: opened by `open`.
    let (target, _) = unsafe { opened(file) };
    match level {
        ffi::SQLITE_LOCK_NONE => ffi::SQLITE_OK,
        ffi::SQLITE_LOCK_SHARED => {
            // Like os_unix.c, take PENDING for a moment, so that readers do not starve a waiting
            // writer.
            if !target.lock(LockFile::Database, PENDING, 1, LockKind::Shared) {
                return ffi::SQLITE_BUSY;
            }
            let shared =
                target.lock(LockFile::Database, SHARED_FIRST, SHARED_SIZE, LockKind::Shared);
            target.lock(LockFile::Database, PENDING, 1, LockKind::Unlock);
            if shared { ffi::SQLITE_OK } else { ffi::SQLITE_BUSY }
        }
        _ => ffi::SQLITE_BUSY,
    }
}

unsafe extern "C" fn unlock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    if level == ffi::SQLITE_LOCK_NONE {
        // SAFETY: opened by `open`.
        let (target, _) = unsafe { opened(file) };
        target.lock(LockFile::Database, SHARED_FIRST, SHARED_SIZE, LockKind::Unlock);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(file: *mut ffi::sqlite3_file, out: *mut c_int) -> c_int {
    // SAFETY: opened by `open`; SQLite hands in a place for the answer.
    unsafe {
        let (target, _) = opened(file);
        let range = ByteRange { start: RESERVED, end: RESERVED };
        *out = c_int::from(target.locks.is_locked_exclusively(LockFile::Database, range));
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(
    file: *mut ffi::sqlite3_file,
    op: c_int,
    _arg: *mut c_void,
) -> c_int {
    if op == ffi::SQLITE_FCNTL_CKPT_DONE {
        // SAFETY: opened by `open`.
        let (target, _) = unsafe { opened(file) };
        target.invalidate_written();
        return ffi::SQLITE_OK;
    }
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
    4096
}

unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}

unsafe extern "C" fn shm_map(
    file: *mut ffi::sqlite3_file,
    region: c_int,
    size: c_int,
    extend: c_int,
    out: *mut *mut c_void,
) -> c_int {
    // SAFETY: opened by `open`; SQLite hands in a place for the pointer. The view that it points
    // into is kept until the connection is closed; regions are mapped once for all views.
    unsafe {
        let (target, _) = opened(file);
        *out = ptr::null_mut();
        let Ok(region) = usize::try_from(region) else { return ffi::SQLITE_IOERR_SHMMAP };
        if usize::try_from(size) != Ok(REGION_SIZE) {
            return ffi::SQLITE_IOERR_SHMSIZE;
        }
        let shm = &target.files.shm;
        let view = if extend == 0 { shm.view() } else { shm.grow(region + 1) };
        let Ok(view) = view else { return ffi::SQLITE_IOERR_SHMMAP };
        if let Some(mapped) = view.region(region) {
            *out = mapped.cast();
        }
        target.progress.lock().view = Some(view);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn shm_lock(
    file: *mut ffi::sqlite3_file,
    offset: c_int,
    n: c_int,
    flags: c_int,
) -> c_int {
    // SAFETY: opened by `open`.
    let (target, _) = unsafe { opened(file) };
    let (Ok(offset), Ok(n)) = (u64::try_from(offset), u64::try_from(n)) else {
        return ffi::SQLITE_IOERR_SHMLOCK;
    };
    let kind = if flags & ffi::SQLITE_SHM_UNLOCK != 0 {
        LockKind::Unlock
    } else if flags & ffi::SQLITE_SHM_EXCLUSIVE != 0 {
        LockKind::Exclusive
    } else {
        LockKind::Shared
    };
    // SQLite numbers the locks of the wal-index from 0. The first one is the byte `WRITE` of the file.
    let start = WRITE + offset;
    if kind == LockKind::Exclusive && (start..start + n).contains(&RECOVER) {
        // A checkpoint must not rebuild the wal-index from the WAL file, which may have frames that the cluster has not
        // committed. The daemon maintains the wal-index itself.
        return target.refusal_code();
    }
    if target.lock(LockFile::Shm, start, n, kind) { ffi::SQLITE_OK } else { target.refusal_code() }
}

unsafe extern "C" fn shm_barrier(_: *mut ffi::sqlite3_file) {
    std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
}

unsafe extern "C" fn shm_unmap(_: *mut ffi::sqlite3_file, _delete: c_int) -> c_int {
    ffi::SQLITE_OK
}
