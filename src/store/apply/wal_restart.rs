//! Restarts a WAL from its beginning once all of its frames are in the database file.

use crate::database::{APPLIER_LOCK_OWNER, Database};
use crate::error::{StoreError, io_at};
use crate::files::shm::View;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::sqlite::index_header::READ_MARK_NOT_USED;
use litefs_py_logic::sqlite::locks::{READ0, READERS};
use litefs_py_logic::sqlite::wal_index::{self, regions_for};
use litefs_py_logic::sqlite::{IndexHeader, IndexMemory, Salts};

impl Database {
    /// The header of the wal-index as applications see it now.
    pub(crate) fn live_header(&self, view: &View) -> Result<IndexHeader, StoreError> {
        wal_index::read_header(view).map_err(|e| self.index(e))
    }

    fn is_backfilled(&self, view: &View, live: &IndexHeader) -> Result<bool, StoreError> {
        let info = wal_index::checkpoint_info(view).map_err(|e| self.index(e))?;
        Ok(info.backfill == live.max_frame)
    }

    /// Restarts the WAL if all of it is in the database file and no reader uses it, as SQLite's
    /// writers do (`walRestartLog`). Returns whether it did. The caller holds byte 120.
    pub(crate) fn try_restart(&self, view: &View, live: &IndexHeader) -> Result<bool, StoreError> {
        if !self.is_backfilled(view, live)? {
            return Ok(false);
        }
        let locks = self.locks();
        let lock = |range, kind| locks.lock(APPLIER_LOCK_OWNER, LockFile::Shm, range, kind);
        let file_readers = ByteRange { start: READ0, end: READ0 };
        let wal_readers = ByteRange { start: READ0 + 1, end: READ0 + READERS as u64 - 1 };
        // This lock marks a reader that uses the database file alone. It keeps checkpoints from
        // starting.
        if !lock(file_readers, LockKind::Shared) {
            return Ok(false);
        }
        let free = lock(wal_readers, LockKind::Exclusive);
        let restarted = if free && self.is_backfilled(view, live)? {
            self.restart(view, live, next_salts(live.salts)).map(|()| true)
        } else {
            Ok(false)
        };
        if free {
            lock(wal_readers, LockKind::Unlock);
        }
        lock(file_readers, LockKind::Unlock);
        restarted
    }

    /// Empties the WAL file if all of its frames are in the database file. Only the wal-index knows
    /// that, and a database that is set aside has none. Nobody uses the database any more.
    pub(crate) fn trim_wal(&self) -> Result<(), StoreError> {
        let Ok(files) = self.files_if_open() else { return Ok(()) };
        let view = self.view()?;
        let live = self.live_header(&view)?;
        if live.max_frame == 0 || self.is_backfilled(&view, &live)? {
            files.truncate_wal(0).map_err(|e| self.io("truncating", "wal", e))?;
        }
        Ok(())
    }

    /// Writes the wal-index of an empty WAL, as `walRestartHdr` does. The caller holds byte 120 and
    /// the locks of all WAL readers.
    pub(super) fn restart(
        &self,
        view: &View,
        live: &IndexHeader,
        salts: Salts,
    ) -> Result<(), StoreError> {
        let work = || {
            wal_index::write_header(view, &IndexHeader { max_frame: 0, salts, ..*live })?;
            wal_index::set_backfill(view, 0)?;
            wal_index::set_backfill_attempted(view, 0)?;
            wal_index::set_read_mark(view, 1, 0)?;
            (2..READERS).try_for_each(|r| wal_index::set_read_mark(view, r, READ_MARK_NOT_USED))
        };
        let done = work();
        view.barrier();
        done.map_err(|e| self.index(e))
    }

    /// Makes the wal-index long enough for this frame.
    pub(super) fn grow_index(&self, frame: u32) -> Result<View, StoreError> {
        let files = self.files()?;
        let shm = &files.shm;
        shm.grow(regions_for(frame)).map_err(io_at("reserving space for the wal-index", shm.path()))
    }
}

/// The first salt is incremented, the second is random (`walRestartHdr`).
pub(super) fn next_salts(salts: Salts) -> Salts {
    let (count, _) = salts.0.split_at(4);
    let count = count.iter().fold(0_u32, |count, byte| (count << 8) | u32::from(*byte));
    let mut next = [0; 8];
    next[..4].copy_from_slice(&count.wrapping_add(1).to_be_bytes());
    next[4..].copy_from_slice(&rand::random::<[u8; 4]>());
    Salts(next)
}
