//! The entry point for the mount, which dispatches each file operation.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::handles::Opened;
use super::lifecycle::Database;
use super::lock_caches;
use crate::file_api::{
    Conflict, DatabaseFiles, Errno, FileKind, Handle, LockRequest, Owner, Reply, ShmBacking, Writer,
};
use litefs_py_base::ports::{KernelCache, LockFile, LockKind};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::gate::Life;
use litefs_py_logic::sqlite::wal;
use litefs_py_store::{JournalMode, StoreError};

/// How long the first application that opens a wal-index waits for a transaction that is being applied.
pub(super) const SHM_TIMEOUT: Duration = Duration::from_secs(10);

/// The content that an empty WAL shows. SQLite treats a WAL of zero bytes as missing (`unixAccess`, `os_unix.c`). It
/// would then read the first page before it opens the wal-index, as if it used a foreign one ([`super::handles`]). This
/// is shorter than a header, because Litestream would find a header of zeros invalid.
const EMPTY_WAL: [u8; wal::HEADER_SIZE / 2] = [0; _];

/// How long the end of a mount waits for a transaction that is being applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(1);

fn fill_empty_wal(mut read: Vec<u8>, offset: u64, len: u32) -> Vec<u8> {
    let end = (EMPTY_WAL.len() as u64).min(offset + u64::from(len)).saturating_sub(offset);
    if (read.len() as u64) < end {
        read.resize(end as usize, 0);
    }
    read
}

fn lock_file_of(kind: FileKind) -> Option<LockFile> {
    match kind {
        FileKind::Database => Some(LockFile::Database),
        FileKind::Shm => Some(LockFile::Shm),
        FileKind::Journal | FileKind::Wal => None,
    }
}

impl Database {
    /// Closes all handles and releases all locks after the mount has ended. The kernel sends no release for them.
    /// Blocks.
    pub fn everybody_left(self: &Arc<Self>) {
        self.end_lock_caches(|_| true);
        let (was_open, owners) = {
            let mut state = self.state.lock();
            (!std::mem::take(&mut state.handles.open).is_empty(), state.gate.locks().applications())
        };
        if was_open && let Err(error) = self.replace_index() {
            tracing::warn!(
                database = %self.name, %error,
                "programs that had the database open may read old rows; restart them"
            );
        }
        for (file, owner) in owners {
            self.unlock_all(file, Handle(0), owner);
        }
    }

    fn replace_index(&self) -> Result<(), StoreError> {
        let deadline = Instant::now() + APPLY_TIMEOUT;
        let stop_writes = || Some(self.state.lock()).filter(|state| !state.gate.is_applying());
        loop {
            match self.store.replace_index(stop_writes) {
                Err(StoreError::Busy { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY_DELAY);
                }
                replaced => return replaced,
            }
        }
    }

    /// It gives up on a database that programs use meanwhile, because no copy of that is sure to be complete. Blocks.
    fn checkpoint_fully(&self, retry_for: Duration) -> Result<(), Errno> {
        let position = self.position();
        let deadline = Instant::now() + retry_for;
        loop {
            match self.run_checkpoint(&self.checkpointer.lock()) {
                Ok(()) | Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {}
                Err(_) if self.is_deleted() => return Ok(()),
                Err(error) => return Err(self.storage.errno(&error)),
            }
            if !self.has_frames() || self.is_used() || self.position() != position {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Errno(libc::EBUSY));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// The application that has exclusive use of the database, if it belongs to this process.
    fn exclusive_user_in(&self, pid: u32) -> Option<Owner> {
        let user = self.state.lock().gate.locks().exclusive_user();
        user.filter(|(_, of)| *of == pid).map(|(owner, _)| owner)
    }

    fn refuse_reader_with_foreign_index(&self, handle: Handle) -> Result<(), Errno> {
        if !self.is_wal() {
            return Ok(());
        }
        let state = self.state.lock();
        let is_foreign = state.handles.uses_foreign_index(state.gate.locks(), handle);
        drop(state);
        if is_foreign {
            self.storage.refuse_foreign_index(0);
            return Err(Errno(libc::EIO));
        }
        Ok(())
    }
}

impl DatabaseFiles for Database {
    fn name(&self) -> DatabaseName {
        self.name.clone()
    }

    fn slot(&self) -> u64 {
        self.slot
    }

    fn position(&self) -> Position {
        self.store.position()
    }

    fn exists(&self, kind: FileKind) -> bool {
        match kind {
            FileKind::Database => !self.is_deleted(),
            FileKind::Journal => self.storage.journal_exists(),
            FileKind::Wal | FileKind::Shm => self.storage.mode() == JournalMode::Wal,
        }
    }

    fn size(&self, kind: FileKind) -> Result<u64, Errno> {
        // A lost database must not look empty. The size of the wal-index is asked for without the database's mutex:
        // the daemon itself may ask, through the mount, while it holds that.
        let lost = if kind == FileKind::Database { self.lost_bytes() } else { None };
        let len = lost.map_or_else(|| self.storage.len_of(kind), Ok)?;
        Ok(if kind == FileKind::Wal { len.max(EMPTY_WAL.len() as u64) } else { len })
    }

    fn create_file(&self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        self.state.lock().refuse_if_closed(&self.storage)?;
        self.create_companion(kind, pid)
    }

    fn open(&self, kind: FileKind, handle: Handle, write: bool) -> Result<(), Errno> {
        // SQLite then opens the file read-only, and answers writes with SQLITE_READONLY.
        if write && kind == FileKind::Database && self.shared.is_read_only_for(&self.name) {
            return Err(Errno(libc::EROFS));
        }
        let mut state = self.state.lock();
        if state.gate.life == Life::Deleted {
            return Err(Errno(libc::ENOENT));
        }
        state.refuse_if_closed(&self.storage)?;
        let is_first = state.handles.open.is_empty();
        state.handles.open.insert(handle, Opened::new(kind));
        state.record_for_restart(&self.storage, is_first);
        Ok(())
    }

    fn opened_elsewhere(&self, handle: Handle) {
        let mut state = self.state.lock();
        if let Some(opened) = state.handles.open.get_mut(&handle) {
            opened.elsewhere = true;
            state.record_for_restart(&self.storage, false);
        }
    }

    fn release(&self, kind: FileKind, handle: Handle, owner: Option<Owner>) -> bool {
        // The kernel names an owner here for flock(2) only.
        let opened = self.state.lock().handles.open.remove(&handle);
        let was_open = opened.is_some();
        let lockers = opened.map(|opened| opened.lockers).unwrap_or_default();
        let was_used = !lockers.is_empty() || owner.is_some();
        if let (Some(file), Some(me)) = (lock_file_of(kind), self.me.upgrade()) {
            me.end_lock_caches(|cache| cache.handle == handle.0);
            for owner in lockers.into_iter().chain(owner) {
                me.unlock_all(file, handle, owner);
            }
        }
        let mut state = self.state.lock();
        state.handles.fenced.remove(&handle);
        state.record_for_restart(&self.storage, false);
        self.close_files_if_gone(&state);
        if was_used {
            self.note_use(&mut state);
        } else {
            self.schedule_idle_check(&mut state);
        }
        was_open
    }

    fn flush(&self, kind: FileKind, handle: Handle, owner: Owner) {
        let (Some(file), Some(me)) = (lock_file_of(kind), self.me.upgrade()) else { return };
        me.end_lock_caches(|cache| (cache.handle, cache.owner) == (handle.0, owner.0));
        let mut state = self.state.lock();
        let mut has_locked = state.gate.locks().has_any(file, owner);
        has_locked |= state.handles.remove_locker(handle, owner);
        if has_locked && file == LockFile::Shm {
            state.handles.note_closed_index(owner);
        }
        drop(state);
        if has_locked {
            me.unlock_all(file, handle, owner);
        }
    }

    fn read(
        &self,
        kind: FileKind,
        handle: Handle,
        offset: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        if kind == FileKind::Database {
            self.refuse_reader_with_foreign_index(handle)?;
        } else if kind == FileKind::Wal {
            self.count_wal_read();
        }
        let bytes = self.storage.read_bytes(kind, offset, len)?;
        Ok(if kind == FileKind::Wal { fill_empty_wal(bytes, offset, len) } else { bytes })
    }

    fn read_repaired(&self, offset: u64, len: u32, reply: Reply<Vec<u8>>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        self.shared
            .runtime
            .spawn_blocking(move || reply(me.storage.read_when_repaired(offset, len)));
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
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        match kind {
            FileKind::Wal => me.wal_write(writer, offset, data, reply),
            FileKind::Database => me.database_write(handle, offset, &data, reply),
            FileKind::Journal => me.journal_write(offset, data, reply),
            // Without passthrough the kernel brings the applications' pages of the shm here.
            FileKind::Shm => {
                let len = data.len() as u32;
                reply(self.storage.write_bytes(FileKind::Shm, offset, &data).map(|()| len));
            }
        }
    }

    fn truncate(&self, kind: FileKind, handle: Option<Handle>, len: u64, reply: Reply<()>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        // A truncation by name does not pass the check in `open`.
        let closed = self.state.lock().refuse_if_closed(&self.storage);
        if let Err(errno) = closed {
            return reply(Err(errno));
        }
        match kind {
            FileKind::Wal => me.wal_truncate(len, reply),
            FileKind::Database => me.database_truncate(handle, len, reply),
            FileKind::Journal => me.journal_truncate(len, reply),
            FileKind::Shm => reply(self.shm_truncate(len)),
        }
    }

    fn unlink_file(&self, kind: FileKind, pid: u32, reply: Reply<()>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        match kind {
            FileKind::Journal => me.journal_unlink(pid, reply),
            FileKind::Wal | FileKind::Shm if let Some(owner) = self.exclusive_user_in(pid) => {
                // The wal-index stays, for whoever comes next.
                if kind == FileKind::Wal { me.end_wal(owner, reply) } else { reply(Ok(())) }
            }
            FileKind::Wal | FileKind::Shm | FileKind::Database => {
                self.storage.refuse(
                    "unlink",
                    pid,
                    "the WAL and shm of a database are the daemon's; they are not removed by hand. \
                     To delete the database, remove its main file",
                );
                reply(Err(Errno(libc::EPERM)));
            }
        }
    }

    fn get_lock(&self, request: LockRequest) -> Option<Conflict> {
        let me = self.me.upgrade()?;
        me.with_state(|state, deferred| {
            me.recall(state, lock_caches::affected_by(request), deferred);
            state.gate.locks().conflict(request)
        })
    }

    fn lock_cache(&self, request: LockRequest) -> Option<File> {
        self.me.upgrade()?.begin_lock_cache(request)
    }

    fn set_lock(&self, request: LockRequest, reply: Reply<()>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        if request.wait && request.kind != LockKind::Unlock {
            me.lock_when_free(request, reply);
        } else {
            me.lock_request(request, reply);
        }
    }

    fn shm_backing(&self) -> Result<ShmBacking, Errno> {
        let files = self.storage.files()?;
        let file = self.storage.io(files.shm().try_clone())?;
        Ok(ShmBacking { file, keeps: files })
    }

    fn set_backing_id(&self, id: Option<u32>) {
        let mut state = self.state.lock();
        state.handles.backing_id = id;
        state.record_for_restart(&self.storage, false);
    }

    fn has_frames(&self) -> bool {
        let is_copied =
            || self.store.backfill().is_ok_and(|(frames, backfilled)| frames <= backfilled);
        self.is_wal() && !self.store.has_closed_files() && !is_copied()
    }

    fn is_open(&self) -> bool {
        !self.state.lock().handles.open.is_empty()
    }

    fn is_used(&self) -> bool {
        let state = self.state.lock();
        state
            .handles
            .open
            .values()
            .any(|opened| opened.kind != FileKind::Database || !opened.lockers.is_empty())
    }

    fn main_handles(&self) -> Vec<Handle> {
        let state = self.state.lock();
        let of_main =
            state.handles.open.iter().filter(|(_, opened)| opened.kind == FileKind::Database);
        of_main.map(|(handle, _)| *handle).collect()
    }

    fn has_fenced_handle(&self) -> bool {
        !self.state.lock().handles.fenced.is_empty()
    }

    fn complete_size(&self) -> Option<u64> {
        self.has_frames().then(|| u64::from(self.store.pages()) * u64::from(self.store.page_size()))
    }

    fn complete_main_file(&self, retry_for: Duration, reply: Reply<()>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        self.shared.runtime.spawn_blocking(move || reply(me.checkpoint_fully(retry_for)));
    }

    fn is_used_exclusively_by(&self, pid: u32) -> bool {
        self.exclusive_user_in(pid).is_some()
    }

    fn committed_ms(&self) -> Option<i64> {
        self.commit_time().map(|time| time.unix_ms)
    }

    fn inherited_backing(&self) -> Option<(u32, u64)> {
        let state = self.state.lock();
        let open =
            state.handles.open.values().filter(|opened| opened.kind == FileKind::Shm).count();
        state.handles.backing_id.filter(|_| open > 0).map(|id| (id, open as u64))
    }

    fn use_shm(&self, through_mount: File) -> Result<(), Errno> {
        let Some(me) = self.me.upgrade() else { return Err(Errno(libc::EIO)) };
        // one-history: no application here would see what is written to the old mapping after the new one was read.
        // Its next transaction would then be based on older pages than its position says.
        let used = me.while_quiescent(SHM_TIMEOUT, || self.store.use_shm(through_mount));
        used.map_err(|error| self.storage.errno(&error))
    }

    fn use_cache(&self, cache: Arc<dyn KernelCache>) {
        self.storage.set_kernel_cache(Arc::clone(&cache));
        self.store.connect(self.daemon_locks(), cache);
    }
}
