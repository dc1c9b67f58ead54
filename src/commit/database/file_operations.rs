//! The entry point for the FUSE mount: implements [`DatabaseFiles`] for one database.
//!
//! Each method is one operation of a program on the database file, its journal, its WAL or its wal-index (`-shm`), or a
//! question that the mount asks about them. Most pass the operation on to the module for its subject.
//!
//! The methods use these parts of the [`Database`]:
//!
//! - `store` has the files on disk, and `storage` shows them as programs see them.
//! - `state` is the mutex. It guards the open FUSE `handles`, and the *gate*, the state machine with the locks. Each
//!   change of those is recorded, so that a restarted daemon can go on serving them.
//! - `weak_self` gives an `Arc` of the database, which fails only while the database is being dropped.
//!
//! A *lock cache* is shared memory in which a program with this project's native library keeps its locks between
//! transactions.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::lifecycle::Database;
use super::monitor::StateMonitor;
use super::{directory_check, file_writes, lock_caches, locking, syncs};
use crate::file_api::{
    Access, Conflict, DatabaseFiles, Errno, FileKind, Handle, LockRequest, Owner, Reply,
    ShmBacking, WalRead, Writer,
};
use litefs_py_base::ports::{KernelCache, LockFile, LockKind};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::gate::{Event, LifeStage};
use litefs_py_logic::life_cycle::{DatabaseUse, Evidence};
use litefs_py_logic::locks::Lock;
use litefs_py_logic::sqlite::wal;
use litefs_py_store::{JournalMode, StoreError};

/// How long the first application that opens a wal-index waits for a transaction that is being applied.
const SHM_TIMEOUT: Duration = Duration::from_secs(10);

/// The content that an empty WAL shows. SQLite treats a WAL of zero bytes as missing (`unixAccess`, `os_unix.c`). It
/// would then read the first page before it opens the wal-index, while a checkpoint may be writing that page. This is
/// shorter than a header, because Litestream would find a header of zeros invalid.
const EMPTY_WAL: [u8; wal::HEADER_SIZE / 2] = [0; _];

impl DatabaseFiles for Database {
    // ---- Names and sizes

    fn name(&self) -> DatabaseName {
        self.name.clone()
    }

    /// A number that no other database gets while the daemon runs. The mount derives inode numbers from it.
    fn slot(&self) -> u64 {
        self.runtime_id
    }

    /// The transaction number and checksum that a new reader sees.
    fn position(&self) -> Position {
        self.store.position()
    }

    fn exists(&self, kind: FileKind) -> bool {
        match kind {
            FileKind::Database => !self.state.is_deleted(),
            FileKind::Journal => self.storage.journal_exists(),
            FileKind::Wal | FileKind::Shm => self.storage.mode() == JournalMode::Wal,
        }
    }

    fn size(&self, kind: FileKind) -> Result<u64, Errno> {
        // While the damaged files of a database are fetched again from another node, it keeps its former size, so that it
        // does not look empty. That check takes the database's mutex, and must not be made for the wal-index: the daemon
        // itself may ask for that size, through the mount, while it holds the mutex.
        let former_len =
            if kind == FileKind::Database { self.state.size_before_loss() } else { None };
        let len = match former_len {
            Some(len) => len,
            None => self.storage.len_of(kind)?,
        };
        Ok(if kind == FileKind::Wal { len.max(EMPTY_WAL.len() as u64) } else { len })
    }

    fn committed_ms(&self) -> Option<i64> {
        self.commit_time().map(|time| time.unix_ms)
    }

    // ---- Creating, opening, closing and removing

    /// Handles a program's creation of the journal, the WAL or the wal-index.
    fn create_file(&self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        self.state.lock().refuse_if_unavailable(&self.storage)?;
        self.immediate_writes().create_companion(kind, pid)
    }

    fn open(&self, kind: FileKind, handle: Handle, access: Access) -> Result<(), Errno> {
        // SQLite then opens the file read-only, and answers writes with SQLITE_READONLY.
        if access == Access::Write
            && kind == FileKind::Database
            && self.shared.is_read_only_for(&self.name)
        {
            return Err(Errno(libc::EROFS));
        }
        let mut state = self.state.lock();
        if state.gate.stage == LifeStage::Deleted {
            return Err(Errno(libc::ENOENT));
        }
        state.refuse_if_unavailable(&self.storage)?;
        let is_first = state.handles.is_empty();
        state.handles.add(handle, kind);
        if is_first {
            state.record_first_open_for_restart(&self.storage);
        } else {
            state.record_for_restart(&self.storage);
        }
        Ok(())
    }

    /// Handles the last close of a handle, and releases all locks that were taken through it. The kernel names an `owner`
    /// only for flock(2). Returns false if the handle was closed before.
    fn release(&self, kind: FileKind, handle: Handle, owner: Option<Owner>) -> bool {
        // These are the lock owners that have used the handle.
        let lockers = self.state.lock().handles.remove(handle);
        let was_open = lockers.is_some();
        let lockers = lockers.unwrap_or_default();
        let was_used_for_locks = !lockers.is_empty() || owner.is_some();
        if let (Some(file), Some(this)) = (lock_file_of(kind), self.weak_self.upgrade()) {
            this.end_lock_caches(|cache| cache.handle == handle.0);
            for owner in lockers.into_iter().chain(owner) {
                this.unlock_all(file, handle, owner);
            }
        }
        let mut state = self.state.lock();
        // A fenced handle is one that was barred from writing. Its number is free for a new handle now.
        state.handles.forget_fence(handle);
        state.record_for_restart(&self.storage);
        state.close_files_if_deleted(&self.storage);
        // A program that took no lock, such as `cp`, does not postpone the closing of an idle database.
        if was_used_for_locks {
            self.note_use(&mut state);
        } else {
            self.schedule_idle_check(&mut state);
        }
        was_open
    }

    /// Handles any close by `owner`, which ends that owner's POSIX locks on this file.
    fn flush(&self, kind: FileKind, handle: Handle, owner: Owner) {
        let Some(file) = lock_file_of(kind) else { return };
        let Some(this) = self.weak_self.upgrade() else { return };
        this.end_lock_caches(|cache| (cache.handle, cache.owner) == (handle.0, owner.0));
        let mut state = self.state.lock();
        let mut has_locked = state.gate.locks().holds_any_lock(file, owner);
        has_locked |= state.handles.remove_locker(handle, owner);
        drop(state);
        if has_locked {
            this.unlock_all(file, handle, owner);
        }
    }

    fn unlink_file(&self, kind: FileKind, pid: u32, reply: Reply<()>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        match kind {
            FileKind::Journal => file_writes::journal_unlink(&this, pid, reply),
            // SQLite removes these two files only while it has the database to itself. Anybody else is refused below.
            FileKind::Wal | FileKind::Shm
                if let Some(owner) = exclusive_user_in(&self.state, pid) =>
            {
                // The removal of the wal-index is only pretended. The file stays for the next connection.
                if kind == FileKind::Wal {
                    file_writes::remove_wal(&this, owner, reply);
                } else {
                    reply(Ok(()));
                }
            }
            // The mount deletes a database by another call, so this refusal is meant for the WAL and the wal-index.
            FileKind::Wal | FileKind::Shm | FileKind::Database => {
                self.storage.error_log().refusal(
                    "unlink",
                    pid,
                    "the WAL and shm of a database are the daemon's; they are not removed by hand. \
                     To delete the database, remove its main file",
                );
                reply(Err(Errno(libc::EPERM)));
            }
        }
    }

    // ---- Reading and writing

    fn read(
        &self,
        kind: FileKind,
        handle: Handle,
        offset: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        if kind == FileKind::Database {
            directory_check::check_read(self, handle)?;
        } else if kind == FileKind::Wal {
            return read_wal_without_waiting(self, offset, len);
        }
        self.storage.read_bytes(kind, offset, len)
    }

    /// Unlike [`Self::read`], this waits if the frame belongs to a commit that the Raft log has not decided yet.
    fn read_wal(&self, read: WalRead, reply: Reply<Vec<u8>>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        this.read_wal_when_decided(read, reply);
    }

    /// Reads from the database file once its corrupt pages are repaired.
    fn read_repaired(&self, offset: u64, len: u32, reply: Reply<Vec<u8>>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        self.shared
            .runtime
            .spawn_blocking(move || reply(this.storage.read_when_repaired(offset, len)));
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
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        match kind {
            FileKind::Wal => file_writes::wal_write(&this, handle, writer, offset, data, reply),
            FileKind::Database => match directory_check::check_write(self, handle) {
                Ok(()) => file_writes::database_write(&this, handle, offset, &data, reply),
                Err(errno) => reply(Err(errno)),
            },
            FileKind::Journal => file_writes::journal_write(&this, offset, data, reply),
            // Without FUSE passthrough, the kernel writes the applications' mapped pages of the wal-index back here.
            FileKind::Shm => {
                let len = data.len() as u32;
                reply(self.storage.write_bytes(FileKind::Shm, offset, &data).map(|()| len));
            }
        }
    }

    fn sync(&self, kind: FileKind, handle: Handle, reply: Reply<()>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        match kind {
            FileKind::Wal => syncs::wal_sync(&this, handle, reply),
            FileKind::Database => syncs::database_sync(&this, handle, reply),
            FileKind::Journal | FileKind::Shm => reply(Ok(())),
        }
    }

    fn truncate(&self, kind: FileKind, handle: Option<Handle>, len: u64, reply: Reply<()>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        // A truncation by name does not pass the check in `open`.
        let usable = self.state.lock().refuse_if_unavailable(&self.storage);
        if let Err(errno) = usable {
            return reply(Err(errno));
        }
        match kind {
            FileKind::Wal => reply(self.immediate_writes().wal_truncate(len)),
            FileKind::Database => {
                let checked =
                    handle.map_or(Ok(()), |handle| directory_check::check_write(self, handle));
                reply(
                    checked.and_then(|()| self.immediate_writes().database_truncate(handle, len)),
                );
            }
            FileKind::Journal => file_writes::journal_truncate(&this, len, reply),
            FileKind::Shm => reply(self.immediate_writes().shm_truncate(len)),
        }
    }

    // ---- Locks

    /// Handles `F_GETLK`.
    fn get_lock(&self, request: LockRequest) -> Option<Conflict> {
        let this = self.weak_self.upgrade()?;
        this.with_state(|state, deferred| {
            // A cached lock that is not really in use must not be reported as a conflict.
            this.recall_conflicting_cached_locks(state, request, deferred);
            state.gate.locks().conflict(request)
        })
    }

    /// Creates the shared memory of a program's lock cache. Returns `None` if the program gets none.
    fn create_lock_cache(&self, request: LockRequest) -> Option<File> {
        lock_caches::begin_lock_cache(&self.weak_self.upgrade()?, request)
    }

    fn set_lock(&self, request: LockRequest, reply: Reply<()>) {
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        if request.wait && request.kind != LockKind::Unlock {
            locking::lock_when_free(&this, request, reply);
        } else {
            locking::lock_request(&this, request, reply);
        }
    }

    /// The locks that programs hold on the database file.
    fn main_locks(&self) -> Vec<LockRequest> {
        let state = self.state.lock();
        let request = |held: Lock<Owner>| {
            let Lock { owner, pid, range, kind } = held;
            let handle = state.handles.database_handle_of(owner)?;
            let file = LockFile::Database;
            Some(LockRequest { handle, owner, pid, file, range, kind, wait: false })
        };
        state.gate.locks().application_locks_on_database().filter_map(request).collect()
    }

    // ---- Who uses the database

    fn has_open_handles(&self) -> bool {
        !self.state.lock().handles.is_empty()
    }

    /// Whether SQLite uses the database: a program has locked it, or has one of the files beside it open.
    fn is_used_by_sqlite(&self) -> bool {
        self.state.lock().handles.is_used_by_sqlite()
    }
    fn database_use(&self) -> DatabaseUse {
        let state = self.state.lock();
        if state.gate.locks().application_locks_on_database().next().is_some() {
            DatabaseUse::Locked
        } else if state.handles.is_used_by_sqlite() {
            DatabaseUse::Idle
        } else {
            DatabaseUse::Unused
        }
    }

    fn is_used_exclusively_by(&self, pid: u32) -> bool {
        exclusive_user_in(&self.state, pid).is_some()
    }

    fn handles_of(&self, kind: FileKind) -> Vec<Handle> {
        self.state.lock().handles.of_kind(kind)
    }

    /// Whether a handle is fenced: it stems from an earlier run of its application, and so must not write.
    fn has_fenced_handle(&self) -> bool {
        !self.state.lock().handles.fenced().is_empty()
    }

    /// Whether no other node can know of the database, because nothing was committed or proposed yet.
    fn is_only_here(&self) -> bool {
        self.state.is_only_here()
    }

    // ---- Processes that have yet to prove that they see the database's directory
    //
    // One that sees only the file, as through a bind mount, would use a WAL of its own (see `directory_check`).

    fn unproven_processes(&self) -> Vec<u32> {
        let state = self.state.lock();
        state.handles.unproven_readers(state.gate.locks()).into_iter().map(|(_, pid)| pid).collect()
    }

    /// Records that this process has looked for a file beside the database, and so is no longer unproven.
    fn note_directory_lookup(&self, pid: u32) {
        let mut state = self.state.lock();
        for (handle, reader_pid) in state.handles.unproven_readers(state.gate.locks()) {
            if reader_pid == pid {
                state.handles.note_evidence(handle, Evidence::LooksBeside);
            }
        }
        state.record_for_restart(&self.storage);
    }

    fn await_directory_lookup(&self, pid: u32, timeout: Duration, reply: Reply<()>) {
        directory_check::await_proof(self, pid, Instant::now() + timeout, reply);
    }

    // ---- Programs that read only the database file, such as `cp`

    /// Whether the WAL has transactions that the database file lacks.
    fn has_uncheckpointed_frames(&self) -> bool {
        self.storage.has_frames()
    }

    /// The size that the database file has once the WAL is copied into it, or `None` if the WAL has nothing to copy.
    fn size_after_checkpoint(&self) -> Option<u64> {
        // The WAL's tail has the commits that the Raft log has not decided yet. If there are any, the last one counts.
        let tail = self.store.history().tail();
        let pages = tail.map_or(self.store.pages(), |tail| tail.tip.pages);
        self.has_uncheckpointed_frames()
            .then(|| u64::from(pages) * u64::from(self.store.page_size()))
    }

    /// Whether such a program gets all transactions. It does if the WAL has nothing to copy, or if the mount answers
    /// reads of the database file with the newer pages from the WAL.
    fn is_main_file_complete(&self) -> bool {
        let are_all_frames_overlaid = || self.store.wal().is_all_shown().unwrap_or(false);
        !self.has_uncheckpointed_frames() || are_all_frames_overlaid()
    }

    /// Makes [`Self::is_main_file_complete`] true, unless a program holds a lock on the database.
    fn complete_main_file(&self, reply: Reply<()>) {
        if self.is_main_file_complete() || self.database_use() == DatabaseUse::Locked {
            return reply(Ok(()));
        }
        let Some(this) = self.weak_self.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        self.shared.runtime.spawn_blocking(move || {
            let completed = this.overlay_wal_on_reads();
            reply(completed.map_err(|error| this.storage.error_log().errno(&error)));
        });
    }

    // ---- The wal-index, and the kernel's caches

    /// The file on disk behind the wal-index, to which the kernel passes accesses directly (FUSE passthrough).
    fn shm_backing(&self) -> Result<ShmBacking, Errno> {
        let files = self.storage.files()?;
        let file = self.storage.error_log().io(files.shm().try_clone())?;
        // `guard` prevents the file from being replaced while it is in use.
        Ok(ShmBacking { file, guard: files })
    }

    /// Records the number by which the kernel knows the file of [`Self::shm_backing`], for the next daemon.
    fn set_backing_id(&self, id: Option<u32>) {
        let mut state = self.state.lock();
        state.handles.set_backing_id(id);
        state.record_for_restart(&self.storage);
    }

    /// The backing id and the number of open handles of the wal-index, which a restarted daemon takes over.
    fn inherited_backing(&self) -> Option<(u32, u64)> {
        self.state.lock().handles.backing_in_use()
    }

    /// Makes the daemon map the wal-index through the mount. On a kernel without FUSE passthrough, that is the only way to
    /// share its memory with the applications.
    fn map_shm_through_mount(&self, through_mount: File) -> Result<(), Errno> {
        let Some(this) = self.weak_self.upgrade() else { return Err(Errno(libc::EIO)) };
        // The daemon must not write to the old mapping after its content was copied to the new one. Applications would
        // miss that write, and base their next transaction on older pages than the daemon assumes.
        let remapped =
            while_quiescent(&this, SHM_TIMEOUT, || self.store.handles().use_shm(through_mount));
        remapped.map_err(|error| self.storage.error_log().errno(&error))
    }

    /// Gives the database the means to invalidate the kernel's page cache.
    fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        self.storage.set_kernel_cache(Arc::clone(&cache));
        // The store needs that too, and a way to take SQLite's locks for the daemon's own connections.
        self.store.services().connect(self.daemon_locks(), cache);
    }
}

/// Returns `None` for the files that SQLite does not lock.
fn lock_file_of(kind: FileKind) -> Option<LockFile> {
    match kind {
        FileKind::Database => Some(LockFile::Database),
        FileKind::Shm => Some(LockFile::Shm),
        FileKind::Journal | FileKind::Wal => None,
    }
}

/// The lock owner that has the database to itself, as with `locking_mode=EXCLUSIVE`, if it belongs to this process.
fn exclusive_user_in(monitor: &StateMonitor, pid: u32) -> Option<Owner> {
    let user = monitor.lock().gate.locks().exclusive_user();
    let (owner, owner_pid) = user?;
    (owner_pid == pid).then_some(owner)
}

/// Reads the WAL as it is now, even frames whose commit the Raft log has not decided yet. Reads of the WAL are slower than
/// cached reads of the database file, so many of them start a checkpoint.
pub(super) fn read_wal_without_waiting(
    database: &Database,
    offset: u64,
    len: u32,
) -> Result<Vec<u8>, Errno> {
    if database.checkpointer.count_wal_read()
        && let Some(this) = database.weak_self.upgrade()
    {
        database.shared.runtime.spawn_blocking(move || this.checkpoint_now());
    }
    Ok(fill_empty_wal(database.storage.read_bytes(FileKind::Wal, offset, len)?, offset, len))
}

/// Pads the result of a read of `len` bytes at `offset` with zeros, as far as [`EMPTY_WAL`] reaches.
fn fill_empty_wal(mut bytes: Vec<u8>, offset: u64, len: u32) -> Vec<u8> {
    let min_len = (EMPTY_WAL.len() as u64).min(offset + u64::from(len)).saturating_sub(offset);
    if (bytes.len() as u64) < min_len {
        bytes.resize(min_len as usize, 0);
    }
    bytes
}

/// Runs `work` while the daemon does not write to the wal-index: it applies no transaction and runs no checkpoint.
/// Applications are not kept out, so call this only before the first one has opened the wal-index.
///
/// # Errors
/// `Busy` if the transaction that is being applied does not end within `timeout`, or the error of `work`.
fn while_quiescent(
    database: &Arc<Database>,
    timeout: Duration,
    work: impl FnOnce() -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let _no_checkpoint = database.checkpointer.lock();
    let deadline = Instant::now() + timeout;
    while !database.state.lock().gate.begin_maintenance(database.storage.gate_mode()) {
        if Instant::now() >= deadline {
            let what = "a transaction that is being applied did not finish in time";
            return Err(StoreError::Busy { name: database.name.clone(), what });
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let outcome = work();
    database.step(Event::MaintenanceDone);
    outcome
}
