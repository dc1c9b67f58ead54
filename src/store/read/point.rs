//! Finds the pages of one state of a database, without SQLite.
//!
//! As in SQLite, a page comes from its newest frame within a range of the WAL, and otherwise from the database file.
//! [`PageLocations`] does that lookup. A [`ReadPoint`] adds the locks that keep these pages in place, and so is a read
//! transaction of the daemon. [`CommittedPages`] needs no locks, because it works for the holder of the write lock.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::changed_pages::OldPages;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::bytes::read_or_zeros;
use crate::files::open_files::OpenFiles;
use crate::files::shm::ShmView;
use crate::history::History;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::HeldLock;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::ltx::page_checksum;
use litefs_py_logic::sqlite::{wal, wal_index};

/// The frames of the WAL that a reader uses, with the wal-index in which to look them up.
pub struct FrameRange {
    pub index: ShmView,
    pub first: u32,
    pub last: u32,
}

impl FrameRange {
    /// Returns the frames from the start of the WAL up to `last`, or `None` if that is 0.
    pub fn up_to(index: ShmView, last: u32) -> Option<Self> {
        (last > 0).then_some(Self { index, first: 1, last })
    }
}

/// Where the pages of one state of a database are.
pub struct PageLocations {
    /// The name and the directory of the database, for errors.
    pub database: Arc<Location>,
    /// The files stay open, even if the database is deleted.
    pub files: Arc<OpenFiles>,
    pub page_size: u32,
    /// The frames to use, or `None` if all pages are in the database file.
    pub frames: Option<FrameRange>,
    /// For a reader that holds no lock: the old content of the pages that transactions have overwritten in the file since
    /// it began.
    pub overwritten: Option<Arc<OldPages>>,
}

impl PageLocations {
    pub fn new(
        database: &Arc<Location>,
        files: Arc<OpenFiles>,
        page_size: u32,
        frames: Option<FrameRange>,
    ) -> Self {
        Self { database: Arc::clone(database), files, page_size, frames, overwritten: None }
    }

    /// Reads a page from the WAL or from the database file.
    pub fn read_page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), StoreError> {
        page.resize(self.page_size as usize, 0);
        if let Some(frames) = &self.frames {
            let found = wal_index::lookup(&frames.index, frames.last, pgno, frames.first)
                .map_err(|e| self.database.index_error(e))?;
            if let Some(frame) = found {
                let offset = wal::frame_offset(self.page_size, frame);
                return self
                    .files
                    .wal
                    .read_exact_at(page, offset + wal::FRAME_HEADER_SIZE as u64)
                    .map_err(|e| self.database.io_error("reading a frame", "wal", e));
            }
        }
        let offset = u64::from(pgno.saturating_sub(1)) * u64::from(self.page_size);
        read_or_zeros(&self.files.main, page, offset)
            .map_err(|e| self.database.io_error("reading a page", "database", e))?;
        if let Some(old) = &self.overwritten {
            old.restore(pgno, page);
        }
        Ok(())
    }

    /// Whether this page is read from the WAL.
    pub fn is_in_wal(&self, pgno: u32) -> Result<bool, StoreError> {
        let Some(frames) = &self.frames else { return Ok(false) };
        let found = wal_index::lookup(&frames.index, frames.last, pgno, frames.first);
        found.map(|frame| frame.is_some()).map_err(|error| self.database.index_error(error))
    }
}

/// A read transaction of the daemon: the state that it sees, where its pages are, and the locks that it holds.
pub struct ReadPoint {
    pub locations: PageLocations,
    /// The transaction number and the checksum of this state.
    pub position: Position,
    /// The Raft log entry that led to this position.
    pub entry: EntryId,
    /// Tells the database from earlier ones with the same name. It is `None` before the first commit.
    pub incarnation: Option<Incarnation>,
    /// Size of the database, in pages.
    pub pages: u32,
    /// This field is last, so that the locks are released after the other fields are dropped.
    pub locks: Vec<HeldLock>,
}

/// The pages of a database in WAL mode as they were before the running local transaction.
///
/// A restore or a VACUUM writes most pages without changing them. The daemon finds those by comparing them with these.
/// This is valid only while the writer waits in COMMIT, and so holds the write lock.
pub struct CommittedPages<'a> {
    history: &'a History,
    locations: PageLocations,
    buffer: Vec<u8>,
}

impl<'a> CommittedPages<'a> {
    pub(crate) fn new(handles: &FileHandles, history: &'a History) -> Result<Self, StoreError> {
        let wal = LiveWal::new(handles);
        let view = wal.view()?;
        let last_frame = wal.live_header(&view)?.max_frame;
        let frames = FrameRange::up_to(view, last_frame);
        let locations =
            PageLocations::new(handles.location(), handles.files()?, history.page_size(), frames);
        Ok(Self { history, locations, buffer: Vec::new() })
    }

    /// Reads a page as the writer has found it. That includes earlier local commits that no quorum has accepted yet.
    pub fn read(&mut self, number: u32) -> Result<&[u8], StoreError> {
        self.locations.read_page(number, &mut self.buffer)?;
        Ok(&self.buffer)
    }

    /// Whether the page with this number already had this content. The checksum rules most pages out without a read.
    /// Equal checksums alone prove nothing, because users can choose their data so that two of them collide.
    pub fn has(&mut self, number: u32, page: &[u8]) -> bool {
        self.history.checksum_of(number) == Some(page_checksum(number, page))
            && self.read(number).is_ok_and(|committed| committed == page)
    }
}
