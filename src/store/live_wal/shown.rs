//! *Shows* frames of the WAL: the FUSE mount then answers reads of the database file with their pages, so that a program
//! such as `cp` gets them before a checkpoint has copied (*backfilled*) them into that file.

use super::LiveWal;
use crate::error::StoreError;
use crate::files::shown_frames::PageRanges;
use litefs_py_logic::sqlite::wal_index;

impl LiveWal<'_> {
    /// Whether a program that reads only the database file gets all frames, because each is backfilled or shown.
    pub fn is_all_shown(&self) -> Result<bool, StoreError> {
        let (frames, backfilled) = self.frames_and_backfilled()?;
        Ok(frames <= backfilled || frames <= self.handles.files()?.shown_frames().last_frame)
    }

    /// Shows the frames that are not backfilled, so that a copy of the database file alone is complete. Returns the last
    /// frame and the byte ranges of the file whose content has changed, or `None` if all frames are backfilled.
    ///
    /// The caller keeps checkpoints away. So a WAL with frames that are not backfilled cannot be restarted meanwhile, and
    /// those frames stay valid.
    pub(crate) fn show_frames(&self) -> Result<Option<(u32, PageRanges)>, StoreError> {
        let view = self.header_view()?;
        let earlier = self.header_without_lock(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let live = self.header_without_lock(&view)?;
        // If the WAL was restarted between the two reads of the header, `backfill` may belong to the old one.
        let backfilled = if live.salts == earlier.salts { info.backfill } else { 0 };
        if live.max_frame <= backfilled {
            return Ok(None);
        }
        let view = self.view()?;
        let files = self.handles.files()?;
        // Look up the page of each frame that is neither backfilled nor shown yet.
        let first = backfilled.max(files.shown_frames().last_frame) + 1;
        let frames = (first..=live.max_frame)
            .map(|frame| Ok((frame, wal_index::frame_page(&view, frame)?)))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|e| self.location.index_error(e))?;
        let changed_ranges = files.shown.write().add(&frames, live.page_size, live.pages);
        Ok(Some((live.max_frame, changed_ranges)))
    }
}
