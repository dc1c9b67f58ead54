//! Begins read transactions inside the daemon, for exports, for the backup, and for snapshots that go to other nodes.
//!
//! Each sees the database at one *position*, which is a transaction number with the checksum after it. It reads pages
//! without SQLite, but takes the same locks as an SQLite reader, in the daemon's table of the locks on the FUSE mount.
//! Until they are released, the WAL is not restarted, and a rollback-journal writer waits. Where writers must not wait,
//! a reader takes no lock and verifies each page by its checksum instead.
//!
//! Only transactions that the Raft log has committed are read. The last of them is the *head*. It is *visible* (or
//! *published*) once the wal-index has its frames. Until a local writer has added them, a read fails with `Unpublished`.
//! The WAL may also end with a *tail* of pending commits, which the Raft log has not accepted yet. A reader stops before
//! those.

use super::image::Image;
use super::point::{FrameRange, PageLocations, ReadPoint};
use super::snapshot::Snapshot;
use crate::apply::rollback_overlay::RollbackOverlay;
use crate::changed_pages::{PageSet, PageWatch};
use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::shm::ShmView;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::{HeldLock, Ports, new_lock_owner};
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind};
use litefs_py_base::{Incarnation, JournalMode, Position};
use litefs_py_logic::ltx::page_checksum;
use litefs_py_logic::sqlite::locks::{PENDING, READ0, READERS, SHARED_FIRST, SHARED_SIZE};
use litefs_py_logic::sqlite::{IndexMemory, wal_index};

/// How often a reader starts again because a writer or a checkpoint came in between.
const ATTEMPTS: u32 = 100;

/// Begins to read a whole database while it is in use.
pub struct Readers<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    handles: &'a FileHandles,
    ports: &'a Ports,
    /// The head and the visible transaction, with the checksum of every page as of the head.
    history: &'a History,
    /// Knows the journal mode in which this node uses the database.
    choice: &'a JournalChoice,
    /// Writes the commits of a local rollback-journal writer into the file.
    overlay: &'a RollbackOverlay,
}

impl<'a> Readers<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            handles: database.handles(),
            ports: database.ports(),
            history: database.history(),
            choice: database.journal_choice(),
            overlay: database.overlay(),
        }
    }

    /// Begins to stream the present state as an ordinary SQLite file.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn image(&self) -> Result<Image, StoreError> {
        let mode = self.choice.journal_mode()?;
        Image::new(self.begin_read()?, mode)
    }

    /// Begins to stream the present state as an LTX file, the format of replicated pages. `node` and `timestamp_ms` go
    /// into its header.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn snapshot(&self, node: u64, timestamp_ms: i64) -> Result<Snapshot, StoreError> {
        Snapshot::new(self.begin_read()?, node, timestamp_ms)
    }

    /// Like [`Self::snapshot`], and returns the checksum of each page with it. The node and the time in the header are 0.
    ///
    /// # Errors
    /// As for [`Self::snapshot`].
    pub fn snapshot_with_sums(&self) -> Result<(Snapshot, Vec<u64>), StoreError> {
        for _ in 0..ATTEMPTS {
            let snapshot = self.snapshot(0, 0)?;
            let state = self.history.state();
            // The checksums are those of the last commit, so try again if one was applied since the snapshot began.
            if state.head.position == snapshot.position {
                return Ok((snapshot, state.table.sums().to_vec()));
            }
        }
        Err(self.location.busy("transactions are applied too fast for a snapshot with checksums"))
    }

    /// Like [`Self::snapshot_with_sums`]. With a rollback journal it takes no lock, which a program with
    /// `locking_mode=EXCLUSIVE` would never grant. The caller has to compare each page with its checksum.
    ///
    /// # Errors
    /// As for [`Self::snapshot`].
    pub fn snapshot_beside_writers(&self) -> Result<(Snapshot, Vec<u64>), StoreError> {
        if self.choice.journal_mode()? == JournalMode::Wal {
            return self.snapshot_with_sums();
        }
        let (point, sums) = self.begin_unlocked_read()?;
        Ok((Snapshot::new(point, 0, 0)?, sums))
    }

    /// Begins to read the last committed state, for an incremental copy. `watch` collects the numbers of the pages that
    /// transactions write. This moves the numbers that it has so far into `changed`, which are the pages to copy. If
    /// `sums` is given, it receives the checksum of each page.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. The pages that were added to `changed` remain valid.
    pub fn read_changed(
        &self,
        watch: &'a PageWatch,
        changed: &mut PageSet,
        sums: Option<&mut Vec<u64>>,
    ) -> Result<IncrementalRead<'a>, StoreError> {
        for _ in 0..ATTEMPTS {
            let reading = match self.choice.journal_mode()? {
                JournalMode::Wal => {
                    IncrementalRead::new(self.history, watch, self.begin_read()?, None)
                }
                JournalMode::Rollback => {
                    let (point, sums) = self.begin_unlocked_read()?;
                    IncrementalRead::new(self.history, watch, point, Some(sums))
                }
            };
            let state = self.history.state();
            changed.add(&watch.take());
            // If a transaction came in between, `changed` has its pages although the reader does not see them, and the
            // next call would miss them. So try again.
            if state.head.position == reading.position() {
                if let Some(sums) = sums {
                    sums.extend_from_slice(state.table.sums());
                }
                return Ok(reading);
            }
        }
        Err(self.location.busy("transactions are applied too fast to copy what has changed"))
    }

    /// Begins to read what a new SQLite reader would see now.
    pub(crate) fn begin_read(&self) -> Result<ReadPoint, StoreError> {
        match self.choice.journal_mode()? {
            JournalMode::Wal => self.begin_wal_read(),
            JournalMode::Rollback => self.begin_file_read(),
        }
    }

    /// Begins to read in WAL mode, with the steps and the locks of `walTryBeginRead`. It reads no pending commit, so
    /// that no copy has a state that the Raft log may never have.
    fn begin_wal_read(&self) -> Result<ReadPoint, StoreError> {
        let locks = self.ports.locks();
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
            // 1. Find `end`, the last frame to read: the one before the tail, or else the last one of the WAL.
            let before_tail = self.history.tail().map(|tail| tail.base_frame);
            let view = self.wal.view()?;
            let Ok(live) = wal_index::read_header(&view) else { continue };
            let end = before_tail.unwrap_or(live.max_frame);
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

            // 4. Take the position from the history. `state.visible` describes the frames up to `end` only if no commit
            //    and no restart of the WAL has happened since step 1.
            let state = self.history.fresh_state();
            self.history.check_published(&state)?;
            let is_end_unchanged = match state.tail {
                // If the tail begins the WAL, no frame is read, and the salts do not matter.
                Some(tail) => tail.base_frame == end && (end == 0 || tail.tip.salts == live.salts),
                None => end == live.max_frame && wal_index::read_header(&view) == Ok(live),
            };
            if !is_end_unchanged {
                continue;
            }
            let locations =
                PageLocations::new(self.handles.location(), files, state.table.page_size(), frames);
            return Ok(ReadPoint {
                locations,
                position: state.visible.position,
                entry: state.visible.entry,
                incarnation: state.incarnation,
                pages: state.visible.pages,
                locks: vec![shared, lock],
            });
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
    fn begin_file_read(&self) -> Result<ReadPoint, StoreError> {
        let files = self.handles.files()?;
        let lock = self.lock_shared(new_lock_owner())?;
        let state = self.history.state();
        self.history.check_published(&state)?;
        let locations =
            PageLocations::new(self.handles.location(), files, state.table.page_size(), None);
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
        let files = self.handles.files()?;
        // No local COMMIT may be half written into the file while this reader registers for the overwritten pages.
        let _no_commit = self.overlay.pause();
        let (state, old) = self.history.state_with_old_pages();
        let head = state.head;
        let locations =
            PageLocations::new(self.handles.location(), files, state.table.page_size(), None);
        let point = ReadPoint {
            locations: PageLocations { overwritten: Some(old), ..locations },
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
        let locks = self.ports.locks();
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

/// Reads single pages of the database at one position, for an incremental copy ([`Readers::read_changed`]).
///
/// In WAL mode this is an ordinary read transaction. With a rollback journal, a read transaction would block writers,
/// and could never begin while a program has exclusive use of the database. So the file is read without a lock. That is
/// safe because the file holds only committed pages, transactions save the pages that they overwrite (`OldPages`), and
/// each page is compared with the checksum that it had at the beginning.
pub struct IncrementalRead<'a> {
    history: &'a History,
    watch: &'a PageWatch,
    point: ReadPoint,
    /// The checksum of each page, if the file is read without a lock.
    unlocked_sums: Option<Vec<u64>>,
}

impl<'a> IncrementalRead<'a> {
    fn new(
        history: &'a History,
        watch: &'a PageWatch,
        point: ReadPoint,
        unlocked_sums: Option<Vec<u64>>,
    ) -> Self {
        Self { history, watch, point, unlocked_sums }
    }

    pub fn position(&self) -> Position {
        self.point.position
    }

    pub fn incarnation(&self) -> Option<Incarnation> {
        self.point.incarnation
    }

    pub fn pages(&self) -> u32 {
        self.point.pages
    }

    pub fn page_size(&self) -> u32 {
        self.point.locations.page_size
    }

    /// Reads a page. Returns false if its checksum is wrong. Then the page is corrupt, or a transaction has changed it
    /// during a read without a lock. `Scrubber::is_corrupt` tells the two apart.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<bool, StoreError> {
        self.point.locations.read_page(pgno, page)?;
        if let Some(sums) = &self.unlocked_sums {
            return Ok(sums.get(pgno as usize - 1) == Some(&page_checksum(pgno, page).0));
        }
        let checksum = page_checksum(pgno, page);
        let state = self.history.state();
        // The table has the checksums of the last commit. A page that a later transaction has cut off or changed cannot
        // be verified with it, and counts as right.
        Ok(state.table.get(pgno) == checksum || pgno > state.table.pages() || self.watch.has(pgno))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_reader_keeps_its_position_while_transactions_are_appended() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        let expected = fixture.image();
        let mut image = fixture.database.readers().image().unwrap();
        fixture.append();
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes).unwrap();
        assert!(bytes == expected);
    }

    #[test]
    fn a_reader_and_a_journal_writer_exclude_each_other() {
        let fixture = Fixture::new(JournalMode::Rollback);
        let readers = fixture.database.readers();
        let lock_to_write = || fixture.lock(LockFile::Database, SHARED_FIRST, LockKind::Exclusive);
        let snapshot = readers.snapshot(0, 0).unwrap();
        assert!(!lock_to_write());
        drop(snapshot);
        assert!(lock_to_write());
        assert!(matches!(readers.snapshot(0, 0), Err(StoreError::Busy { .. })));
        assert!(readers.snapshot_beside_writers().is_ok());
    }
}
