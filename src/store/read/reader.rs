//! A reader inside the daemon, which sees the database as of one transaction.
//!
//! It takes the same locks as an SQLite reader ([`HeldLock`]). Until they are released, the WAL is
//! not restarted, and a rollback-journal writer waits.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::database::{Database, new_lock_owner};
use crate::error::StoreError;
use crate::files::bytes::read_or_zeros;
use crate::files::open_files::OpenFiles;
use crate::files::shm::View;
use crate::old_pages::OldPages;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind};
use litefs_py_base::{EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::sqlite::locks::{PENDING, READ0, READERS, SHARED_FIRST, SHARED_SIZE};
use litefs_py_logic::sqlite::wal_index;
use litefs_py_logic::sqlite::{IndexHeader, IndexMemory, wal};

/// How often a reader starts again because a writer or a checkpoint came in between.
pub const ATTEMPTS: u32 = 100;

/// Where the pages of a database are at one position.
pub struct PageLocations {
    /// The files stay open, even if the database is deleted.
    pub files: Arc<OpenFiles>,
    pub page_size: u32,
    /// The wal-index, with the first and the last frame to use. `None`: all pages are in the
    /// database file.
    pub frames: Option<(View, u32, u32)>,
    /// For a reader without a lock: the pages that were overwritten in the file since it began.
    pub overwritten: Option<Arc<OldPages>>,
}

impl PageLocations {
    pub fn new(files: Arc<OpenFiles>, page_size: u32, frames: Option<(View, u32, u32)>) -> Self {
        Self { files, page_size, frames, overwritten: None }
    }
}

/// A lock in the daemon's lock table. Dropping it releases the lock.
pub struct HeldLock {
    pub locks: Arc<dyn DaemonLocks>,
    /// The lock's owner.
    pub owner: u64,
    pub file: LockFile,
    pub range: ByteRange,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.locks.lock(self.owner, self.file, self.range, LockKind::Unlock);
    }
}

/// The position that a reader sees, and how it reads it.
pub struct ReadPoint {
    pub locations: PageLocations,
    pub position: Position,
    /// The log entry that led to this position.
    pub entry: EntryId,
    pub incarnation: Option<Incarnation>,
    /// Size of the database, in pages.
    pub pages: u32,
    /// This field is last, so that the locks are released after the other fields are dropped.
    pub locks: Vec<HeldLock>,
}

impl Database {
    /// Begins to read what a new SQLite reader would see now.
    pub(crate) fn begin_read(&self) -> Result<ReadPoint, StoreError> {
        match self.journal_mode()? {
            JournalMode::Wal => self.begin_wal_read(),
            JournalMode::Rollback => self.begin_file_read(),
        }
    }

    /// Begins to read in WAL mode, with the locks that `walTryBeginRead` takes.
    fn begin_wal_read(&self) -> Result<ReadPoint, StoreError> {
        let locks = self.locks();
        let files = self.files()?;
        let owner = new_lock_owner();
        let shared = self.lock_shared(owner)?;
        let lock_reader = |reader: usize| {
            let byte = READ0 + reader as u64;
            let range = ByteRange { start: byte, end: byte };
            let granted = locks.lock(owner, LockFile::Shm, range, LockKind::Shared);
            granted.then(|| HeldLock { locks: locks.clone(), owner, file: LockFile::Shm, range })
        };
        for _ in 0..ATTEMPTS {
            let view = self.view()?;
            let Ok(live) = wal_index::read_header(&view) else { continue };
            let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
            let held = if info.backfill == live.max_frame {
                lock_reader(0).map(|lock| (lock, None))
            } else {
                self.read_mark(&view, &live, &*locks, owner)?
                    .and_then(|reader| lock_reader(reader).map(|lock| (lock, Some(reader))))
            };
            let Some((lock, reader)) = held else { continue };
            view.barrier();
            let frames = match reader {
                None => None,
                Some(reader) => {
                    let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
                    if info.read_marks.get(reader) != Some(&live.max_frame) {
                        continue;
                    }
                    Some((view.clone(), info.backfill.saturating_add(1), live.max_frame))
                }
            };
            view.barrier();
            let mut state = self.state();
            self.see_published(&mut state);
            self.check_published(&state)?;
            // If the wal-index has not changed, and every commit is visible, this reader sees
            // `visible`.
            if wal_index::read_header(&view) != Ok(live) {
                continue;
            }
            let locations = PageLocations::new(files, state.table.page_size(), frames);
            return Ok(ReadPoint {
                locations,
                position: state.visible.position,
                entry: state.visible.entry,
                incarnation: state.incarnation,
                pages: state.visible.pages,
                locks: vec![shared, lock],
            });
        }
        Err(self.busy("writers and checkpoints keep a reader from starting"))
    }

    /// Finds a read mark at the live end of the WAL, or sets one that nobody uses.
    fn read_mark(
        &self,
        view: &View,
        live: &IndexHeader,
        locks: &dyn DaemonLocks,
        owner: u64,
    ) -> Result<Option<usize>, StoreError> {
        let info = wal_index::checkpoint_info(view).map_err(|e| self.index(e))?;
        let there = (1..READERS).find(|r| info.read_marks.get(*r) == Some(&live.max_frame));
        if there.is_some() {
            return Ok(there);
        }
        for reader in 1..READERS {
            let byte = READ0 + reader as u64;
            let range = ByteRange { start: byte, end: byte };
            if locks.lock(owner, LockFile::Shm, range, LockKind::Exclusive) {
                let set = wal_index::set_read_mark(view, reader, live.max_frame);
                locks.lock(owner, LockFile::Shm, range, LockKind::Unlock);
                set.map_err(|e| self.index(e))?;
                return Ok(Some(reader));
            }
        }
        Ok(None)
    }

    /// Begins to read in rollback-journal mode.
    fn begin_file_read(&self) -> Result<ReadPoint, StoreError> {
        let files = self.files()?;
        let lock = self.lock_shared(new_lock_owner())?;
        let state = self.state();
        self.check_published(&state)?;
        let locations = PageLocations::new(files, state.table.page_size(), None);
        Ok(ReadPoint {
            locations,
            position: state.visible.position,
            entry: state.visible.entry,
            incarnation: state.incarnation,
            pages: state.visible.pages,
            locks: vec![lock],
        })
    }

    /// Begins to read in rollback-journal mode without a lock, so that writers go on. A page may be wrong then: compare
    /// each with the checksums that this returns.
    pub(crate) fn begin_unlocked_read(&self) -> Result<(ReadPoint, Vec<u64>), StoreError> {
        let files = self.files()?;
        // This lock ensures that no local COMMIT is half written.
        let _overlay = self.overlay.lock();
        let mut state = self.state();
        let head = state.head;
        let page_size = state.table.page_size();
        let old = Arc::new(OldPages::new(page_size, head.pages));
        state.watches.add_reader(&old);
        let point = ReadPoint {
            locations: PageLocations { files, page_size, frames: None, overwritten: Some(old) },
            position: head.position,
            entry: head.entry,
            incarnation: state.incarnation,
            pages: head.pages,
            locks: Vec::new(),
        };
        Ok((point, state.table.sums().to_vec()))
    }

    /// Takes the SHARED lock on the database file. Every reader holds it, also in WAL mode. It
    /// keeps out everybody who would change the file in place.
    fn lock_shared(&self, owner: u64) -> Result<HeldLock, StoreError> {
        let locks = self.locks();
        let file = LockFile::Database;
        let pending = ByteRange { start: PENDING, end: PENDING };
        let range = ByteRange { start: SHARED_FIRST, end: SHARED_FIRST + SHARED_SIZE - 1 };
        if !locks.lock(owner, file, pending, LockKind::Shared) {
            return Err(self.busy("a writer is about to write"));
        }
        let shared = locks.lock(owner, file, range, LockKind::Shared);
        locks.lock(owner, file, pending, LockKind::Unlock);
        if shared {
            Ok(HeldLock { locks, owner, file, range })
        } else {
            Err(self.busy("a writer holds it"))
        }
    }

    /// The pages of these frames, ascending, each once.
    pub(crate) fn pages_in_frames(
        &self,
        view: &View,
        first: u32,
        last: u32,
    ) -> Result<Vec<u32>, StoreError> {
        let mut pages = (first..=last)
            .map(|frame| wal_index::frame_page(view, frame).map_err(|e| self.index(e)))
            .collect::<Result<Vec<_>, _>>()?;
        pages.sort_unstable();
        pages.dedup();
        Ok(pages)
    }

    /// Reads a page from the WAL or from the database file.
    pub(crate) fn read_page(
        &self,
        source: &PageLocations,
        pgno: u32,
        page: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        page.resize(source.page_size as usize, 0);
        if let Some((view, min, max)) = &source.frames {
            let found = wal_index::lookup(view, *max, pgno, *min).map_err(|e| self.index(e))?;
            if let Some(frame) = found {
                let offset = wal::frame_offset(source.page_size, frame);
                return source
                    .files
                    .wal
                    .read_exact_at(page, offset + wal::FRAME_HEADER_SIZE as u64)
                    .map_err(|e| self.io("reading a frame", "wal", e));
            }
        }
        let offset = u64::from(pgno.saturating_sub(1)) * u64::from(source.page_size);
        read_or_zeros(&source.files.main, page, offset)
            .map_err(|e| self.io("reading a page", "database", e))?;
        if let Some(old) = &source.overwritten {
            old.restore(pgno, page);
        }
        Ok(())
    }
}
