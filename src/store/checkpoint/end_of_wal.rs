//! Ends the WAL of a database of which one application has exclusive use.

use std::os::unix::fs::FileExt;

use crate::database::Database;
use crate::error::StoreError;
use crate::files::shm::View;
use crate::read::reader::PageLocations;
use litefs_py_logic::sqlite::{IndexHeader, lock_page, wal_index};

impl Database {
    /// Handles the removal of the WAL by the application. Copies the frames that it has not copied into the database
    /// file, and returns whether there were any.
    ///
    /// # Errors
    /// The file system reports an error. The WAL then stays in use.
    pub fn end_wal(&self) -> Result<bool, StoreError> {
        self.publish_if_needed()?;
        let view = self.view()?;
        let live = self.live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        let copies = info.backfill < live.max_frame;
        if copies {
            self.sync_mark()?;
            self.copy_frames(&view, &live, info.backfill + 1)?;
        }
        if live.max_frame != 0 {
            self.forget_frames()?;
        }
        self.files()?.truncate_wal(0).map_err(|e| self.io("truncating", "wal", e))?;
        Ok(copies)
    }

    fn copy_frames(&self, view: &View, live: &IndexHeader, first: u32) -> Result<(), StoreError> {
        let IndexHeader { page_size, pages, max_frame, .. } = *live;
        let frames = Some((view.clone(), first, max_frame));
        let source = PageLocations::new(self.files()?, page_size, frames);
        let main = &source.files.main;
        let mut page = Vec::new();
        for pgno in self.pages_in_frames(view, first, max_frame)? {
            if pgno <= pages && pgno != lock_page(page_size) {
                self.read_page(&source, pgno, &mut page)?;
                main.write_all_at(&page, u64::from(pgno - 1) * u64::from(page_size))
                    .map_err(|e| self.io("writing", "database", e))?;
            }
        }
        main.set_len(u64::from(pages) * u64::from(page_size))
            .map_err(|e| self.io("truncating", "database", e))
    }
}
