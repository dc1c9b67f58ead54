//! Begins a read transaction inside the daemon: takes the locks, and finds the transaction that the reader sees.
//!
//! The daemon reads pages without SQLite, but takes the same locks as an SQLite reader, in its table of the locks on
//! the FUSE mount. The result is a [`ReadPoint`], which holds the locks and says where each page is.
//!
//! A [`ReadContext`] borrows the parts of one database that a read needs: its open files (`handles`), its `wal`, the
//! lock table (`services.locks()`), and `location`, which makes errors that name the database. `history.state()` locks
//! and returns the checksum of each page, and the `head`, `visible` and `tail` that are explained below.
//!
//! A reader sees the *head*, the last transaction that the Raft log has committed. That has two consequences:
//!
//! - A local writer may not have *published* the head yet, by adding it to the wal-index. `visible`, the last published
//!   transaction, is then older than the head, and a read with locks fails with `Unpublished`.
//! - The WAL may end with a *tail* of commits that the Raft log has not accepted yet. The reader stops at the frame
//!   before those, `tail.base_frame`, so that no copy has a state that the Raft log may never have.
//!
//! For example, the WAL has 12 frames, of which 11 and 12 are the tail, and a checkpoint has copied 4 into the database
//! file (`backfill`). The reader locks a read mark at frame 10, and takes each page from the frames 5 to 10, or else
//! from the file.
//!
//! [`ReadContext::begin_read`] takes the locks in either journal mode. [`ReadContext::begin_unlocked_read`] takes none,
//! so that a long read does not block a writer with a rollback journal.

use super::point::{FrameRange, PageLocations, ReadPoint};
use super::reader::{ATTEMPTS, ReadContext};
use crate::error::StoreError;
use crate::files::shm::ShmView;
use crate::ports::{HeldLock, new_lock_owner};
use crate::state::{HistoryState, WalTail};
use litefs_py_base::JournalMode;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind};
use litefs_py_logic::sqlite::locks::{PENDING, READ0, READERS, SHARED_FIRST, SHARED_SIZE};
use litefs_py_logic::sqlite::{IndexHeader, IndexMemory, wal_index};

impl ReadContext<'_> {
    /// Begins to read the head, with the locks of an SQLite reader.
    pub(crate) fn begin_read(&self) -> Result<ReadPoint, StoreError> {
        match self.journal_choice.journal_mode()? {
            JournalMode::Wal => self.begin_wal_read(),
            JournalMode::Rollback => self.begin_rollback_read(),
        }
    }

    /// Begins to read in WAL mode, with the steps and the locks of `walTryBeginRead`.
    fn begin_wal_read(&self) -> Result<ReadPoint, StoreError> {
        let locks = self.services.locks();
        let files = self.handles.files()?;
        let owner = new_lock_owner();
        let shared = self.lock_shared(owner)?;
        let lock_mark = |mark: usize| {
            let byte = READ0 + mark as u64;
            let range = ByteRange { start: byte, end: byte };
            let granted = locks.lock(owner, LockFile::Shm, range, LockKind::Shared);
            granted.then(|| HeldLock { locks: locks.clone(), owner, file: LockFile::Shm, range })
        };
        // Each `continue` means that a writer or a checkpoint came in between.
        for _ in 0..ATTEMPTS {
            // 1. Find the last frame to read.
            let tail = self.history.tail();
            let view = self.wal.view()?;
            let Ok(header_at_start) = wal_index::read_header(&view) else { continue };
            let end = tail.map_or(header_at_start.max_frame, |tail| tail.base_frame);
            let info =
                wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;

            // 2. Lock a read mark at `end`. If the database file has all frames up to there, none is needed, and the
            //    reader locks mark 0, which stands for the database file alone.
            let mark = if info.backfill == end {
                None
            } else {
                let Some(mark) = self.find_or_set_read_mark(&view, end, &*locks, owner)? else {
                    continue;
                };
                Some(mark)
            };
            let Some(lock) = lock_mark(mark.unwrap_or(0)) else { continue };
            view.barrier();

            // 3. Check that nobody has moved the mark before its lock was granted.
            let frames = match mark {
                None => None,
                Some(mark) => {
                    let info = wal_index::checkpoint_info(&view)
                        .map_err(|e| self.location.index_error(e))?;
                    if info.read_marks.get(mark) != Some(&end) {
                        continue;
                    }
                    Some(FrameRange {
                        index: view.clone(),
                        first: info.backfill.saturating_add(1),
                        last: end,
                    })
                }
            };
            view.barrier();

            // 4. Take the head's position, if `end` is still its last frame. `state` is a lock guard.
            let state = self.history.state_after_polling_wal_index();
            self.history.check_published(&state)?;
            if !is_last_committed_frame(end, &header_at_start, state.tail, &view) {
                continue;
            }
            let locations = PageLocations::new(
                self.handles.location(),
                files,
                state.page_checksums.page_size(),
                frames,
            );
            return Ok(locked_point(&state, locations, vec![shared, lock]));
        }
        Err(self.location.busy("writers and checkpoints keep a reader from starting"))
    }

    /// Finds a read mark at the frame `end`, or sets one that nobody uses. Returns its index, or `None` if all are in
    /// use.
    fn find_or_set_read_mark(
        &self,
        view: &ShmView,
        end: u32,
        locks: &dyn DaemonLocks,
        owner: u64,
    ) -> Result<Option<usize>, StoreError> {
        let info = wal_index::checkpoint_info(view).map_err(|e| self.location.index_error(e))?;
        let existing = (1..READERS).find(|r| info.read_marks.get(*r) == Some(&end));
        if existing.is_some() {
            return Ok(existing);
        }
        for reader in 1..READERS {
            let byte = READ0 + reader as u64;
            let range = ByteRange { start: byte, end: byte };
            if locks.lock(owner, LockFile::Shm, range, LockKind::Exclusive) {
                let set = wal_index::set_read_mark(view, reader, end);
                locks.lock(owner, LockFile::Shm, range, LockKind::Unlock);
                set.map_err(|e| self.location.index_error(e))?;
                return Ok(Some(reader));
            }
        }
        Ok(None)
    }

    /// Begins to read in rollback-journal mode.
    fn begin_rollback_read(&self) -> Result<ReadPoint, StoreError> {
        let files = self.handles.files()?;
        let lock = self.lock_shared(new_lock_owner())?;
        let state = self.history.state();
        self.history.check_published(&state)?;
        let locations = PageLocations::new(
            self.handles.location(),
            files,
            state.page_checksums.page_size(),
            None,
        );
        Ok(locked_point(&state, locations, vec![lock]))
    }

    /// Begins to read in rollback-journal mode without a lock, so that writers go on. Each later commit saves the pages that
    /// it overwrites for this reader (`old_pages`). No lock guarantees the result, though, so the caller has to compare each
    /// page with the checksums that this returns.
    pub(crate) fn begin_unlocked_read(&self) -> Result<(ReadPoint, Vec<u64>), StoreError> {
        let files = self.handles.files()?;
        // `overlay` writes the commits of local programs into the file. It is paused, so that no commit is half written
        // at the moment from which the overwritten pages are saved.
        let _no_commit = self.overlay.pause();
        let (state, old_pages) = self.history.state_with_old_pages();
        let head = state.head;
        let locations = PageLocations::new(
            self.handles.location(),
            files,
            state.page_checksums.page_size(),
            None,
        );
        let point = ReadPoint {
            locations: PageLocations { overwritten: Some(old_pages), ..locations },
            position: head.position,
            entry: head.entry,
            incarnation: state.incarnation,
            pages: head.pages,
            locks: Vec::new(),
        };
        Ok((point, state.page_checksums.sums().to_vec()))
    }

    /// Takes the SHARED lock on the database file. Every reader holds it, also in WAL mode. It
    /// keeps out everybody who would change the file in place.
    fn lock_shared(&self, owner: u64) -> Result<HeldLock, StoreError> {
        let locks = self.services.locks();
        let file = LockFile::Database;
        let pending = ByteRange { start: PENDING, end: PENDING };
        let range = ByteRange { start: SHARED_FIRST, end: SHARED_FIRST + SHARED_SIZE - 1 };
        // Like SQLite, take PENDING for a moment, so that new readers do not starve a waiting writer.
        if !locks.lock(owner, file, pending, LockKind::Shared) {
            return Err(self.location.busy("a writer is about to write"));
        }
        let shared = locks.lock(owner, file, range, LockKind::Shared);
        locks.lock(owner, file, pending, LockKind::Unlock);
        if shared {
            Ok(HeldLock { locks, owner, file, range })
        } else {
            Err(self.location.busy("a writer holds it"))
        }
    }
}

/// Whether `end`, which was found with `header_at_start`, is the last committed frame now that the WAL has this `tail`.
fn is_last_committed_frame(
    end: u32,
    header_at_start: &IndexHeader,
    tail: Option<WalTail>,
    view: &ShmView,
) -> bool {
    match tail {
        // The tail has to follow `end`, in a WAL that was not restarted since. A restart changes the salts, so those of
        // the tail's last frame (`tip`) must be the header's. If the tail begins the WAL, no frame is read, and the
        // salts do not matter.
        Some(tail) => {
            tail.base_frame == end && (end == 0 || tail.tip.salts == header_at_start.salts)
        }
        // All frames are committed, including those of a tail that has gone since. So `end` has to be the WAL's last
        // frame, and no commit or restart may have changed the header.
        None => {
            end == header_at_start.max_frame && wal_index::read_header(view) == Ok(*header_at_start)
        }
    }
}

/// Describes a read with `locks`. `state.visible` is the last published transaction, and the caller has checked that
/// this is the head.
fn locked_point(state: &HistoryState, locations: PageLocations, locks: Vec<HeldLock>) -> ReadPoint {
    ReadPoint {
        locations,
        position: state.visible.position,
        entry: state.visible.entry,
        incarnation: state.incarnation,
        pages: state.visible.pages,
        locks,
    }
}
