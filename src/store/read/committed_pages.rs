//! Finds the pages that a transaction has written without changing them, as a restore or a VACUUM does with most.

use super::point::PageLocations;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::history::History;
use crate::live_wal::LiveWal;
use litefs_py_logic::ltx::page_checksum;

/// The pages of a database in WAL mode as of its last commit. It is valid while a writer waits at its commit point.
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
        let frames = (last_frame > 0).then_some((view, 1, last_frame));
        let locations =
            PageLocations::new(handles.location(), handles.files()?, history.page_size(), frames);
        Ok(Self { history, locations, buffer: Vec::new() })
    }

    /// Reads a page as the writer has found it, which includes the pending commits.
    pub fn read(&mut self, number: u32) -> Result<&[u8], StoreError> {
        self.locations.read_page(number, &mut self.buffer)?;
        Ok(&self.buffer)
    }

    /// Whether the page with this number has this content. Equal checksums alone would not prove that, because users can
    /// choose their data so that two of them collide.
    pub fn has(&mut self, number: u32, page: &[u8]) -> bool {
        self.history.checksum_of(number) == Some(page_checksum(number, page))
            && self.read(number).is_ok_and(|committed| committed == page)
    }
}
