//! Finds the commit point, the write that completes a transaction, if the transaction has outgrown SQLite's page cache
//! and *spilled* pages into the WAL.
//!
//! Once a page is spilled a second time, SQLite writes frame headers whose salts and checksum are zero. At the commit
//! it writes the commit frame, also with zeros, and then rewrites the 24-byte headers from the first respilled frame
//! on. Before 3.54 it skips some or all of them if a savepoint was rolled back in between (`iReCksum` is not updated),
//! so the commit frame may never get its salts. SQLite still considers the transaction committed, because the wal-index
//! says so.
//!
//! So the commit point is the write that completes the commit frame, with or without zeros. The whole transaction is in
//! the WAL by then, and the headers that are rewritten later do not change its content.
//!
//! SQLite 3.55 writes a frame's page before its header, so nothing shows when a frame without a checksum is complete.
//! But it rewrites all headers, and its commit is found by the chain of checksums like any other.

use super::after_commit::CommitFrame;
use super::error::CaptureError;
use super::view::View;
use super::wal::{FoundCommit, WalCapture, read_frame_header};
use crate::sqlite::Salts;
use crate::sqlite::wal::{FrameHeader, HEADER_SIZE, WalTip, frame_offset, frame_size};

/// Whether SQLite has left this frame's salts and checksum to be filled in later.
pub(super) fn has_no_salts(header: &FrameHeader) -> bool {
    header.salts == Salts::default() && header.checksum == (0, 0)
}

impl WalCapture {
    /// Returns the transaction if the write completes a commit frame whose salts and checksum are zero.
    pub(super) fn spilled_commit(
        &mut self,
        view: &View,
        base: WalTip,
    ) -> Result<Option<FoundCommit>, CaptureError> {
        let page_size = base.page_size;
        while let Some(next) = base.frame.checked_add(self.unverified.frames_begun + 1)
            && (view.start()..view.end()).contains(&frame_offset(page_size, next))
        {
            self.unverified.frames_begun += 1;
        }
        let frames_before = |at: u64| at.saturating_sub(HEADER_SIZE as u64) / frame_size(page_size);
        for number in frames_before(view.start()) + 1..=frames_before(view.end()) {
            let Ok(number) = u32::try_from(number) else { return Ok(None) };
            if number <= base.frame
                || (number - base.frame > self.unverified.frames_begun
                    && !self.unverified.is_exclusive_writer)
            {
                continue;
            }
            if !self.unverified.completes(view, page_size, number) {
                continue;
            }
            let Some(header) = read_frame_header(view, page_size, number)? else { continue };
            let counts = has_no_salts(&header)
                || (self.unverified.is_exclusive_writer && header.salts == base.salts);
            if header.commit == 0 || header.page == 0 || !counts {
                continue;
            }
            let mut pages = Vec::with_capacity((number - base.frame) as usize);
            for frame in base.frame + 1..=number {
                let written = read_frame_header(view, page_size, frame)?.filter(|written| {
                    written.page != 0 && (written.salts == base.salts || has_no_salts(written))
                });
                pages.push(written.ok_or(CaptureError::Gap { frame })?.page);
            }
            // SQLite stores the checksum for the next frame in the wal-index, where the daemon reads it. If the writer
            // dies before that, any value will do.
            let checksum = self.end_of_chain(base).checksum;
            self.chain = Vec::new();
            let tip = WalTip { frame: number, checksum, pages: header.commit, ..base };
            let frame = CommitFrame { header, spilled_from: Some(base.frame + 1) };
            return Ok(Some(self.record_commit(base, tip, frame, pages.into_iter())));
        }
        Ok(None)
    }
}
