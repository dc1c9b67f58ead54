//! Reads and changes the wal-index that applications share with the daemon, and restarts the WAL.
//!
//! The daemon appends other nodes' transactions to a WAL that local applications are using. So it has to follow
//! SQLite's protocol for the wal-index (wal.c) like one more connection, and [`LiveWal`] has the steps of that
//! protocol. The *live* header is the one that is in shared memory at this moment. A *tip* ([`WalTip`]) is the last
//! frame of a transaction, with the WAL's salts. The *WAL write lock* is byte 120 of the wal-index, in the daemon's
//! lock table. As in SQLite, a frame is *backfilled* once a checkpoint has copied it into the database file.

mod shown;

use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::shm::ShmView;
use super::location::Location;
use super::ports::{DaemonServices, WAL_RESTART_LOCK_OWNER};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::sqlite::index_header::READ_MARK_NOT_USED;
use litefs_py_logic::sqlite::locks::{READ0, READERS};
use litefs_py_logic::sqlite::wal_index::{self, regions_for};
use litefs_py_logic::sqlite::{
    FrameHeader, IndexError, IndexHeader, IndexMemory, Salts, WalTip, wal,
};

/// How long to wait for a writer that is between the two copies of the wal-index header.
const HEADER_TIMEOUT: Duration = Duration::from_millis(20);

/// Access to the WAL and the wal-index of one database. Applications change both without telling the daemon, so this
/// type caches nothing.
pub struct LiveWal<'a> {
    location: &'a Location,
    handles: &'a FileHandles,
}

impl<'a> LiveWal<'a> {
    pub(crate) fn new(handles: &'a FileHandles) -> Self {
        Self { location: handles.location(), handles }
    }

    /// A view of the whole wal-index.
    pub(crate) fn view(&self) -> Result<ShmView, StoreError> {
        let files = self.handles.files()?;
        let shm = &files.shm;
        shm.view().map_err(io_at("mapping the wal-index", shm.path()))
    }

    /// A view that has the header and the read marks, but perhaps no later region. It needs no system call, because the
    /// first region exists and `grow` only returns it.
    pub(crate) fn header_view(&self) -> Result<ShmView, StoreError> {
        let files = self.handles.files()?;
        let shm = &files.shm;
        shm.grow(1).map_err(io_at("mapping the wal-index", shm.path()))
    }

    /// Makes the wal-index long enough for this frame.
    pub(crate) fn grow_index(&self, frame: u32) -> Result<ShmView, StoreError> {
        let files = self.handles.files()?;
        let shm = &files.shm;
        shm.grow(regions_for(frame)).map_err(io_at("reserving space for the wal-index", shm.path()))
    }

    /// The header of the wal-index as applications see it now.
    pub(crate) fn live_header(&self, view: &ShmView) -> Result<IndexHeader, StoreError> {
        wal_index::read_header(view).map_err(|e| self.location.index_error(e))
    }

    /// Reads the live header without holding the WAL write lock. A writer may have written only one of the header's two
    /// copies, so this retries for a moment. If the writer died there, the daemon repairs the header when the lock is
    /// released.
    pub(crate) fn header_without_lock(&self, view: &ShmView) -> Result<IndexHeader, StoreError> {
        let deadline = Instant::now() + HEADER_TIMEOUT;
        loop {
            match wal_index::read_header(view) {
                Err(IndexError::HeaderCopiesDiffer | IndexError::HeaderChecksum) => {}
                read => return read.map_err(|e| self.location.index_error(e)),
            }
            if Instant::now() >= deadline {
                let reason = "a writer is between the two headers of the wal-index";
                return Err(self.location.busy(reason));
            }
            std::thread::yield_now();
        }
    }

    /// Returns the end of the WAL, or `None` if it has no committed frame.
    pub(crate) fn tip(&self) -> Result<Option<WalTip>, StoreError> {
        let view = self.header_view()?;
        Ok(wal_index::read_header(&view).map_err(|e| self.location.index_error(e))?.tip())
    }

    /// The number of committed frames in the WAL, and how many of them are in the database file.
    pub fn frames_and_backfilled(&self) -> Result<(u32, u32), StoreError> {
        if !self.handles.is_open() {
            return Ok((0, 0));
        }
        let view = self.header_view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let frames = wal_index::read_header(&view).map_or(0, |header| header.max_frame);
        Ok((frames, info.backfill.min(frames)))
    }

    fn is_backfilled(&self, view: &ShmView, live: &IndexHeader) -> Result<bool, StoreError> {
        let info = wal_index::checkpoint_info(view).map_err(|e| self.location.index_error(e))?;
        Ok(info.backfill == live.max_frame)
    }

    /// Whether the WAL has a frame of this page that is not in the database file yet.
    pub(crate) fn has_frame(&self, pgno: u32) -> Result<bool, StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        let info =
            wal_index::checkpoint_info(&view).map_err(|error| self.location.index_error(error))?;
        let first = info.backfill.saturating_add(1);
        let found = wal_index::lookup(&view, live.max_frame, pgno, first);
        found.map(|frame| frame.is_some()).map_err(|error| self.location.index_error(error))
    }

    /// Reads the page number of a committed frame from the WAL file. `tip` gives the salts that the frame must have.
    pub(crate) fn frame_page(&self, tip: &WalTip, frame: u32) -> Result<u32, StoreError> {
        let mut bytes = [0; wal::FRAME_HEADER_SIZE];
        self.handles
            .files()?
            .wal
            .read_exact_at(&mut bytes, wal::frame_offset(tip.page_size, frame))
            .map_err(|e| self.location.io_error("reading a committed frame", "wal", e))?;
        let header = FrameHeader::parse(&bytes);
        // A transaction that outgrows SQLite's cache can write frames with zeros as their salts, and fills them in at
        // its commit. Its writer may have died before that, so such a frame is accepted too.
        let unsalted = header.salts == Salts::default();
        if (header.salts != tip.salts && !unsalted) || header.page == 0 {
            return Err(self
                .location
                .invalid(format!("frame {frame} of its WAL was not committed")));
        }
        Ok(header.page)
    }

    /// Returns the numbers of the pages in the frames from `first` to `last`, ascending and without duplicates.
    pub(crate) fn pages_in_frames(
        &self,
        view: &ShmView,
        first: u32,
        last: u32,
    ) -> Result<Vec<u32>, StoreError> {
        let mut pages = (first..=last)
            .map(|frame| {
                wal_index::frame_page(view, frame).map_err(|e| self.location.index_error(e))
            })
            .collect::<Result<Vec<_>, _>>()?;
        pages.sort_unstable();
        pages.dedup();
        Ok(pages)
    }

    /// Repairs a header of the wal-index that has one damaged copy, with which no reader could start. The caller holds
    /// the WAL write lock.
    pub fn repair_header(&self) -> Result<(), StoreError> {
        wal_index::repair_header(&self.header_view()?)
            .map(drop)
            .map_err(|e| self.location.index_error(e))
    }

    /// Sets an unused read mark to the end of the WAL in advance, if no mark is there yet. This saves readers time.
    ///
    /// A read mark tells which frames of the WAL a reader needs. If no mark names the end of the WAL, a reader must
    /// first set one, under the lock of that mark (`walTryBeginRead`). That costs two more FUSE requests for the first
    /// read transaction after every commit. The daemon has the lock table itself, so it can set the mark without a request.
    ///
    /// `next_end` is the last frame of a commit that its writer is about to make visible. Readers ignore the mark until
    /// then. `is_free` says whether nobody holds the lock of a mark. The caller makes sure that nobody is granted such
    /// a lock meanwhile, and holds the WAL write lock or is just releasing it.
    ///
    /// # Errors
    /// The wal-index cannot be read. Readers then set a mark themselves.
    pub fn preset_read_mark(
        &self,
        next_end: Option<u32>,
        is_free: impl Fn(usize) -> bool,
    ) -> Result<(), StoreError> {
        let view = self.header_view()?;
        let end = match next_end {
            Some(end) => end,
            None => self.live_header(&view)?.max_frame,
        };
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        // Mark 0 means the database file alone. That is enough if the file has all frames.
        let has_mark = info.read_marks.iter().skip(1).any(|mark| *mark == end);
        if has_mark || info.backfill == end {
            return Ok(());
        }
        match (1..READERS).find(|mark| is_free(*mark)) {
            Some(mark) => {
                wal_index::set_read_mark(&view, mark, end).map_err(|e| self.location.index_error(e))
            }
            None => Ok(()),
        }
    }

    /// Writes the size of the database into the wal-index header, after the file was changed in place. Does nothing
    /// unless the WAL is empty.
    pub(crate) fn set_database_size(
        &self,
        view: &ShmView,
        page_size: u32,
        pages: u32,
    ) -> Result<(), StoreError> {
        let live = self.live_header(view)?;
        if live.max_frame != 0 {
            return Ok(());
        }
        let next = IndexHeader { change: live.change.wrapping_add(1), page_size, pages, ..live };
        wal_index::write_header(view, &next).map_err(|e| self.location.index_error(e))
    }

    /// Empties the WAL before the file is changed in place. Otherwise readers would see the WAL's
    /// frames instead of the new pages.
    pub(crate) fn restart_if_has_frames(
        &self,
        services: &DaemonServices,
    ) -> Result<(), StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        if live.max_frame == 0 || self.try_restart(&view, &live, services)? {
            Ok(())
        } else {
            let reason = "its WAL holds frames that are not in the file, or that readers need";
            Err(self.location.busy(reason))
        }
    }

    /// Restarts the WAL if all of it is in the database file and no reader uses it, as SQLite's
    /// writers do (`walRestartLog`). Returns whether it did. The caller holds the WAL write lock.
    pub(crate) fn try_restart(
        &self,
        view: &ShmView,
        live: &IndexHeader,
        services: &DaemonServices,
    ) -> Result<bool, StoreError> {
        // This first test saves the locks. It is repeated below, when they keep checkpoints and readers out.
        if !self.is_backfilled(view, live)? {
            return Ok(false);
        }
        let locks = services.locks();
        let lock = |range, kind| locks.lock(WAL_RESTART_LOCK_OWNER, LockFile::Shm, range, kind);
        let file_readers = ByteRange { start: READ0, end: READ0 };
        let wal_readers = ByteRange { start: READ0 + 1, end: READ0 + READERS as u64 - 1 };
        // A shared lock on READ0 marks a reader that uses the database file alone. It keeps checkpoints from starting.
        // The exclusive lock on the other read marks is granted only if no reader uses the WAL (`free`).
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

    /// Writes the wal-index of an empty WAL, as `walRestartHdr` does. The caller holds the WAL write lock and
    /// the locks of all WAL readers.
    pub(crate) fn restart(
        &self,
        view: &ShmView,
        live: &IndexHeader,
        salts: Salts,
    ) -> Result<(), StoreError> {
        self.handles.files()?.forget_shown_frames();
        let reset_index = || {
            wal_index::write_header(view, &IndexHeader { max_frame: 0, salts, ..*live })?;
            wal_index::set_backfill(view, 0)?;
            wal_index::set_backfill_attempted(view, 0)?;
            wal_index::set_read_mark(view, 1, 0)?;
            (2..READERS)
                .try_for_each(|mark| wal_index::set_read_mark(view, mark, READ_MARK_NOT_USED))
        };
        let result = reset_index();
        view.barrier();
        result.map_err(|e| self.location.index_error(e))
    }

    /// Truncates the WAL file if all of its frames are in the database file, before a database is taken out of service
    /// and archived. Only the wal-index says that the frames were copied. The archive is opened without it, so SQLite
    /// would take the old frames for current ones.
    pub(crate) fn trim(&self) -> Result<(), StoreError> {
        let Ok(files) = self.handles.files_if_open() else { return Ok(()) };
        let view = self.view()?;
        let live = self.live_header(&view)?;
        if live.max_frame == 0 || self.is_backfilled(&view, &live)? {
            files.truncate_wal(0).map_err(|e| self.location.io_error("truncating", "wal", e))?;
        }
        Ok(())
    }

    /// Reserves disk space for `frames` more frames, and for their entries in the wal-index.
    pub(crate) fn reserve(&self, page_size: u32, frames: u32) -> Result<(), StoreError> {
        let files = self.handles.files()?;
        let present_end = self.tip()?.map_or(0, |tip| tip.frame);
        let last = present_end.saturating_add(frames);
        files
            .shm
            .grow(regions_for(last))
            .map_err(io_at("reserving space for the wal-index", files.shm.path()))?;
        let from = wal::frame_offset(page_size, present_end.saturating_add(1));
        let len = u64::from(frames) * wal::frame_size(page_size);
        files
            .reserve_wal(from, len)
            .map_err(|e| self.location.io_error("reserving space", "wal", e))
    }
}

/// Returns the salts for a restarted WAL. The first is incremented, and the second is random (`walRestartHdr`).
pub fn next_salts(salts: Salts) -> Salts {
    let (count, _) = salts.0.split_at(4);
    let count = count.iter().fold(0_u32, |count, byte| (count << 8) | u32::from(*byte));
    let mut next = [0; 8];
    next[..4].copy_from_slice(&count.wrapping_add(1).to_be_bytes());
    next[4..].copy_from_slice(&rand::random::<[u8; 4]>());
    Salts(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CheckpointMode;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn frames_are_found_until_they_are_in_the_file() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        assert_eq!(fixture.database.wal().tip().unwrap(), None);
        fixture.append();
        fixture.append();
        let wal = fixture.database.wal();
        assert_eq!(wal.pages_in_frames(&wal.view().unwrap(), 1, 4).unwrap(), [1, 2]);
        assert!(wal.has_frame(2).unwrap());
        fixture.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        assert_eq!(wal.frames_and_backfilled().unwrap(), (4, 4));
        assert!(!wal.has_frame(2).unwrap());
    }

    #[test]
    fn the_wal_is_emptied_only_when_nobody_needs_its_frames() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        let empty = || fixture.database.wal().restart_if_has_frames(fixture.database.services());
        assert!(matches!(empty(), Err(StoreError::Busy { .. })));
        fixture.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        assert!(fixture.lock(LockFile::Shm, READ0 + 1, LockKind::Shared));
        assert!(matches!(empty(), Err(StoreError::Busy { .. })));
        fixture.lock(LockFile::Shm, READ0 + 1, LockKind::Unlock);
        empty().unwrap();
        assert_eq!(fixture.database.wal().tip().unwrap(), None);
    }

    #[test]
    fn the_first_salt_counts_the_restarts() {
        assert_eq!(next_salts(Salts([0, 0, 1, 255, 9, 9, 9, 9])).0[..4], [0, 0, 2, 0]);
    }
}
