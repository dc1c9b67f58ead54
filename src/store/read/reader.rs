//! Begins readers inside the daemon, each of which sees the database as of one transaction.
//!
//! A reader takes the same locks as an SQLite reader ([`HeldLock`]). Until they are released, the WAL is
//! not restarted, and a rollback-journal writer waits.

use super::changes::Reading;
use super::image::Image;
use super::point::{PageLocations, ReadPoint};
use super::snapshot::Snapshot;
use crate::apply::rollback_overlay::RollbackOverlay;
use crate::changed_pages::{PageSet, PageWatch};
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::shm::View;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::{HeldLock, Ports, new_lock_owner};
use litefs_py_base::JournalMode;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind};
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
    history: &'a History,
    choice: &'a JournalChoice,
    overlay: &'a RollbackOverlay,
}

impl<'a> Readers<'a> {
    pub(crate) fn new(
        handles: &'a FileHandles,
        ports: &'a Ports,
        history: &'a History,
        choice: &'a JournalChoice,
        overlay: &'a RollbackOverlay,
    ) -> Self {
        Self {
            location: handles.location(),
            wal: LiveWal::new(handles),
            handles,
            ports,
            history,
            choice,
            overlay,
        }
    }

    /// Begins to read what new readers see.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn image(&self) -> Result<Image, StoreError> {
        let mode = self.choice.journal_mode()?;
        Image::new(self.begin_read()?, mode)
    }

    /// Begins a snapshot of what new readers see. `node` and `timestamp_ms` go into the LTX header.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn snapshot(&self, node: u64, timestamp_ms: i64) -> Result<Snapshot, StoreError> {
        Snapshot::new(self.begin_read()?, node, timestamp_ms)
    }

    /// Like [`Self::snapshot`], and returns the checksum of each page with it.
    ///
    /// # Errors
    /// As for [`Self::snapshot`].
    pub fn snapshot_with_sums(&self) -> Result<(Snapshot, Vec<u64>), StoreError> {
        for _ in 0..ATTEMPTS {
            let snapshot = self.snapshot(0, 0)?;
            let state = self.history.state();
            // Otherwise a transaction was applied since the snapshot began.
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

    /// Begins to read the last committed state. Adds to `changed` the pages that have changed since the last call with
    /// this watch. If `sums` is given, it receives the checksum of each page.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. The pages that were added to `changed` remain valid.
    pub fn read_changed(
        &self,
        watch: &'a PageWatch,
        changed: &mut PageSet,
        sums: Option<&mut Vec<u64>>,
    ) -> Result<Reading<'a>, StoreError> {
        for _ in 0..ATTEMPTS {
            let reading = match self.choice.journal_mode()? {
                JournalMode::Wal => Reading::new(self.history, watch, self.begin_read()?, None),
                JournalMode::Rollback => {
                    let (point, sums) = self.begin_unlocked_read()?;
                    Reading::new(self.history, watch, point, Some(sums))
                }
            };
            let state = self.history.state();
            changed.add(&watch.take());
            // Otherwise the set has pages of a transaction that the reader does not see, and would lack them next time.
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

    /// Begins to read in WAL mode, with the locks that `walTryBeginRead` takes. Rule 207: it reads no pending commit, so no
    /// copy has a state that the log may never have.
    fn begin_wal_read(&self) -> Result<ReadPoint, StoreError> {
        let locks = self.ports.locks();
        let files = self.handles.files()?;
        let owner = new_lock_owner();
        let shared = self.lock_shared(owner)?;
        let lock_reader = |reader: usize| {
            let byte = READ0 + reader as u64;
            let range = ByteRange { start: byte, end: byte };
            let granted = locks.lock(owner, LockFile::Shm, range, LockKind::Shared);
            granted.then(|| HeldLock { locks: locks.clone(), owner, file: LockFile::Shm, range })
        };
        for _ in 0..ATTEMPTS {
            let before_tail = self.history.tail().map(|tail| tail.base_frame);
            let view = self.wal.view()?;
            let Ok(live) = wal_index::read_header(&view) else { continue };
            let end = before_tail.unwrap_or(live.max_frame);
            let info =
                wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
            let reader = if info.backfill == end {
                None
            } else {
                let Some(reader) = self.read_mark(&view, end, &*locks, owner)? else { continue };
                Some(reader)
            };
            // Mark 0 means the database file alone.
            let Some(lock) = lock_reader(reader.unwrap_or(0)) else { continue };
            view.barrier();
            let frames = match reader {
                None => None,
                Some(reader) => {
                    let info = wal_index::checkpoint_info(&view)
                        .map_err(|e| self.location.index_error(e))?;
                    if info.read_marks.get(reader) != Some(&end) {
                        continue;
                    }
                    Some((view.clone(), info.backfill.saturating_add(1), end))
                }
            };
            view.barrier();
            let state = self.history.fresh_state();
            self.history.check_published(&state)?;
            // If the wal-index has not changed, and every commit is visible, this reader sees
            // `visible`.
            let is_visible = match state.tail {
                Some(tail) => tail.base_frame == end && (end == 0 || tail.tip.salts == live.salts),
                None => end == live.max_frame && wal_index::read_header(&view) == Ok(live),
            };
            if !is_visible {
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

    /// Finds a read mark at the frame `end`, or sets one that nobody uses.
    fn read_mark(
        &self,
        view: &View,
        end: u32,
        locks: &dyn DaemonLocks,
        owner: u64,
    ) -> Result<Option<usize>, StoreError> {
        let info = wal_index::checkpoint_info(view).map_err(|e| self.location.index_error(e))?;
        let there = (1..READERS).find(|r| info.read_marks.get(*r) == Some(&end));
        if there.is_some() {
            return Ok(there);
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
