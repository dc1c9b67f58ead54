//! Runs the checkpoints of a database, which copy (*backfill*) the frames of its WAL into the database file.
//!
//! [`Checkpoints`] runs one at a time, and only if the disk has room. The bundled SQLite does the copying, through the
//! VFS in [`vfs`]. The other submodules add methods: [`durability`] and [`pinned`] make transactions durable so that
//! the Raft log can be purged. [`show_frames`] writes nothing: it lets programs that copy the database file through the
//! mount see the WAL's pages in it, as if there had been a checkpoint.

mod durability;
mod pinned;
mod show_frames;
mod vfs;

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

pub use self::vfs::CheckpointMode;
use self::vfs::CheckpointOutcome;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::JournalMode;

/// Runs the checkpoints of one database and writes its metadata, one at a time.
pub struct Checkpoints {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    /// Reaches the daemon's lock table, the kernel's cache of the mount, and the Raft log.
    services: Arc<DaemonServices>,
    /// The last committed transaction (`head`), and the last one that readers see (`visible`).
    history: Arc<History>,
    journal_choice: Arc<JournalChoice>,
    /// Held during a checkpoint and while the metadata is written.
    running: Mutex<()>,
}

impl Checkpoints {
    pub(crate) fn new(
        handles: Arc<FileHandles>,
        services: Arc<DaemonServices>,
        history: Arc<History>,
        journal_choice: Arc<JournalChoice>,
    ) -> Self {
        Self {
            location: Arc::clone(handles.location()),
            handles,
            services,
            history,
            journal_choice,
            running: Mutex::new(()),
        }
    }

    /// Waits for a running checkpoint, and keeps the next one waiting until the guard is dropped.
    pub(crate) fn pause(&self) -> MutexGuard<'_, ()> {
        self.running.lock()
    }

    /// Lets the bundled SQLite copy frames of the WAL into the database file. It takes locks like
    /// every other connection, so pages that readers need are not overwritten. The file is not
    /// synced.
    ///
    /// The caller has synced the committed mark of the Raft log before, so that the file does not get ahead of what the
    /// next start replays.
    pub fn run(&self, mode: CheckpointMode) -> Result<CheckpointOutcome, StoreError> {
        let running = self.running.lock();
        self.run_locked(&running, mode)
    }

    /// Does the work of [`Self::run`]. The unused argument proves that the caller holds the lock `running`.
    fn run_locked(
        &self,
        _running: &MutexGuard<'_, ()>,
        mode: CheckpointMode,
    ) -> Result<CheckpointOutcome, StoreError> {
        let nothing = CheckpointOutcome { frames: 0, backfilled: 0, busy: false };
        if !self.handles.is_open() {
            return Ok(nothing);
        }
        let view = self.wal().view()?;
        let live = self.wal().header_without_lock(&view)?;
        if self.journal_choice.journal_mode()? != JournalMode::Wal || live.max_frame == 0 {
            return Ok(nothing);
        }
        let file_bytes = u64::from(live.pages) * u64::from(live.page_size);
        self.check_room(file_bytes.saturating_sub(self.handles.database_len()?))?;
        vfs::checkpoint(&self.services, self.handles.files()?, mode)
            .map_err(|source| self.checkpoint_failed(source))
    }

    /// Fails if the disk has no room for `growth_bytes` more. A checkpoint would then use up the space that the Raft log
    /// needs, and fail all the same. A file system that reports no size counts as having room.
    fn check_room(&self, growth_bytes: u64) -> Result<(), StoreError> {
        if growth_bytes == 0 {
            return Ok(());
        }
        if let Ok(disk) = rustix::fs::fstatvfs(&self.handles.files()?.main)
            && disk.f_blocks > 0
            && disk.f_bfree.saturating_mul(disk.f_frsize) < growth_bytes
        {
            return Err(self.no_room_for_checkpoint());
        }
        Ok(())
    }

    fn no_room_for_checkpoint(&self) -> StoreError {
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        io_at("a checkpoint", &self.location.directory().join("database"))(full)
    }

    /// Converts SQLite's error. A full disk is reported like every other failed write, with the path of the file.
    pub(crate) fn checkpoint_failed(&self, source: rusqlite::Error) -> StoreError {
        if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull) {
            return self.no_room_for_checkpoint();
        }
        StoreError::Sqlite { name: self.location.name().clone(), what: "a checkpoint", source }
    }

    fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }
}
