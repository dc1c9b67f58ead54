//! The SQLite VFS for the daemon's own connections to a replicated database.
//!
//! Such a connection must not write to the database's files, because a change has to go through the Raft log first. So
//! the only file of this VFS is a [`DatabaseView`], which reads the stored pages and collects written ones in memory.
//! Each connection has a view of its own, which already holds the stored database like a reader. Locks and syncs
//! therefore do nothing, the journal stays in memory, and no other file exists.
//!
//! `unsafe`: SQLite calls these functions by pointers, with memory that it allocated.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::{Arc, Once};
use std::{ptr, slice};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::config::DbConfig;
use rusqlite::ffi::{self, SQLITE_OK, sqlite3_file, sqlite3_vfs};
use rusqlite::{Connection, OpenFlags};

use super::connection::PAGE_SIZE;
use super::view::DatabaseView;

const NAME: &CStr = c"litefs-py-view";

thread_local! {
    /// The view of the connection that this thread is opening. This is how [`connect`] passes it to [`open`].
    static OPENING: Cell<Option<Arc<Mutex<DatabaseView>>>> = const { Cell::new(None) };
}

/// SQLite's `sqlite3_file`, extended by the view.
#[repr(C)]
struct ViewFile {
    base: sqlite3_file,
    view: Arc<Mutex<DatabaseView>>,
}

/// Opens a connection whose database file is `view`.
pub fn connect(view: &Arc<Mutex<DatabaseView>>) -> rusqlite::Result<Connection> {
    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(register);
    OPENING.set(Some(Arc::clone(view)));
    let connection = Connection::open_with_flags_and_vfs("/view", OpenFlags::default(), NAME)?;
    connection.execute_batch(&format!(
        "PRAGMA page_size = {PAGE_SIZE}; PRAGMA journal_mode = MEMORY; PRAGMA temp_store = MEMORY"
    ))?;
    // Otherwise SQLite compiles a statement again whenever a bound value could decide on a partial index
    // (sqlite.org/queryplanner-ng.html, "The Query Planner Stability Guarantee").
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    Ok(connection)
}

/// Registers the VFS as a copy of the default one, with other functions for files.
fn register() {
    // SAFETY: the default VFS is never freed, and its other functions do not use its fields. SQLite keeps the leaked
    // pointer.
    unsafe {
        let Some(default) = ffi::sqlite3_vfs_find(ptr::null()).as_ref() else { return };
        let vfs = sqlite3_vfs {
            szOsFile: (size_of::<ViewFile>() as u32).cast_signed(),
            pNext: ptr::null_mut(),
            zName: NAME.as_ptr(),
            xOpen: Some(open),
            xDelete: Some(delete),
            xAccess: Some(access),
            ..*default
        };
        ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 0);
    }
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(succeed),
    xFileSize: Some(size),
    xLock: Some(succeed),
    xUnlock: Some(succeed),
    xCheckReservedLock: Some(is_reserved),
    xFileControl: Some(control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

/// Locks the view of an open file.
///
/// # Safety
/// [`open`] has opened the file, and it stays open while the guard lives.
unsafe fn view_of<'a>(file: *mut sqlite3_file) -> MutexGuard<'a, DatabaseView> {
    // SAFETY: the caller guarantees that `file` is an open `ViewFile`.
    unsafe { &*file.cast::<ViewFile>() }.view.lock()
}

/// Returns the number of the page that contains this file offset, and the offset within that page.
fn locate(offset: i64) -> (u32, usize) {
    let offset = offset.cast_unsigned();
    let size = u64::from(PAGE_SIZE);
    ((offset / size + 1) as u32, (offset % size) as usize)
}

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    file: *mut sqlite3_file,
    _: c_int,
    _: *mut c_int,
) -> c_int {
    // SAFETY: SQLite hands in `szOsFile` bytes, aligned to 8.
    unsafe {
        (*file).pMethods = ptr::null();
        let Some(view) = OPENING.take() else { return ffi::SQLITE_CANTOPEN };
        ptr::write(
            file.cast(),
            ViewFile { base: sqlite3_file { pMethods: &raw const METHODS }, view },
        );
    }
    SQLITE_OK
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite closes a file once.
    unsafe { ptr::drop_in_place(file.cast::<ViewFile>()) };
    SQLITE_OK
}

unsafe extern "C" fn read(
    file: *mut sqlite3_file,
    into: *mut c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    let (pgno, start) = locate(offset);
    let len = len.cast_unsigned() as usize;
    // SAFETY: SQLite hands in an open file, and room for `len` bytes.
    unsafe {
        let mut view = view_of(file);
        if pgno > view.pages {
            ptr::write_bytes(into.cast::<u8>(), 0, len);
            return ffi::SQLITE_IOERR_SHORT_READ;
        }
        // A page that is corrupt or cannot be read becomes an empty vector, which the next line turns into an error.
        let page = view.read(pgno).unwrap_or_default();
        let Some(bytes) = page.get(start..start + len) else { return ffi::SQLITE_IOERR_READ };
        ptr::copy_nonoverlapping(bytes.as_ptr(), into.cast(), len);
    }
    SQLITE_OK
}

unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    bytes: *const c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    // Only whole pages can be written.
    let (pgno, start) = locate(offset);
    if start != 0 || len.cast_unsigned() != PAGE_SIZE {
        return ffi::SQLITE_IOERR_WRITE;
    }
    // SAFETY: SQLite hands in an open file, and `len` bytes.
    unsafe {
        view_of(file)
            .write(pgno, slice::from_raw_parts(bytes.cast::<u8>(), PAGE_SIZE as usize).to_vec());
    }
    SQLITE_OK
}

unsafe extern "C" fn truncate(file: *mut sqlite3_file, len: i64) -> c_int {
    // SAFETY: SQLite hands in an open file.
    let mut view = unsafe { view_of(file) };
    let (end, _) = locate(len);
    view.written.retain(|pgno, _| *pgno < end);
    view.pages = end - 1;
    SQLITE_OK
}

unsafe extern "C" fn size(file: *mut sqlite3_file, answer: *mut i64) -> c_int {
    // SAFETY: SQLite hands in an open file, and a place for the answer.
    unsafe { *answer = i64::from(view_of(file).pages) * i64::from(PAGE_SIZE) };
    SQLITE_OK
}

unsafe extern "C" fn is_reserved(_: *mut sqlite3_file, answer: *mut c_int) -> c_int {
    // SAFETY: SQLite hands in a place for the answer.
    unsafe { *answer = 0 };
    SQLITE_OK
}

/// Reports that no file exists, so SQLite never finds a journal or a WAL.
unsafe extern "C" fn access(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    answer: *mut c_int,
) -> c_int {
    // SAFETY: SQLite hands in a place for the answer.
    unsafe { *answer = 0 };
    SQLITE_OK
}

extern "C" fn delete(_: *mut sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    SQLITE_OK
}

/// Serves as `xSync`, `xLock` and `xUnlock`.
extern "C" fn succeed(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

extern "C" fn control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

/// Serves as `xSectorSize` and `xDeviceCharacteristics`, and so promises nothing about the device.
extern "C" fn zero(_: *mut sqlite3_file) -> c_int {
    0
}
