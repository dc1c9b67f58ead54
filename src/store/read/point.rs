//! One position of a database, and where its pages are.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::error::StoreError;
use crate::files::bytes::read_or_zeros;
use crate::files::open_files::OpenFiles;
use crate::files::shm::View;
use crate::location::Location;
use crate::old_pages::OldPages;
use crate::ports::HeldLock;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::sqlite::{wal, wal_index};

/// Where the pages of a database are at one position.
pub struct PageLocations {
    /// Names the database in errors.
    pub database: Arc<Location>,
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
    pub fn new(
        database: &Arc<Location>,
        files: Arc<OpenFiles>,
        page_size: u32,
        frames: Option<(View, u32, u32)>,
    ) -> Self {
        Self { database: Arc::clone(database), files, page_size, frames, overwritten: None }
    }

    /// Reads a page from the WAL or from the database file.
    pub fn read_page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), StoreError> {
        page.resize(self.page_size as usize, 0);
        if let Some((view, min, max)) = &self.frames {
            let found = wal_index::lookup(view, *max, pgno, *min)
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
        let Some((view, min, max)) = &self.frames else { return Ok(false) };
        let found = wal_index::lookup(view, *max, pgno, *min);
        found.map(|frame| frame.is_some()).map_err(|error| self.database.index_error(error))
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
