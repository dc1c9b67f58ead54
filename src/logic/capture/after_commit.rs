//! Checks the writes to a WAL that follow a transaction's commit point, while its writer still has the write lock.
//!
//! Only two kinds are allowed: *padding*, which is copies of the commit frame up to the end of a sector, and the
//! checksums that SQLite fills in late if the transaction has [spilled](super::spilled). Anything else is a second
//! transaction, which is refused because the Raft log would not know the state on which it is based.

use super::error::CaptureError;
use super::view::View;
use super::wal::{WalCapture, WalEvent, end_of, first_changed_byte_before, touches_next};
use crate::sqlite::wal::{
    FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, WalTip, frame_offset, frame_size,
};

/// The frame that has completed the captured transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitFrame {
    pub header: FrameHeader,
    /// The transaction's first frame, if it spilled. SQLite may rewrite the frame headers from there on.
    pub spilled_from: Option<u32>,
}

impl CommitFrame {
    pub fn new(header: FrameHeader) -> Self {
        Self { header, spilled_from: None }
    }

    /// Whether the write only fills in the salts and the checksum of a frame of the spilled transaction, and leaves its
    /// page number and commit size as they are.
    pub fn is_checksum_rewrite(&self, view: &View, tip: &WalTip) -> Result<bool, CaptureError> {
        /// A frame's header begins with the page number and the commit size, of four bytes each.
        const PAGE_AND_COMMIT_SIZE: u64 = 8;
        let Some(first) = self.spilled_from else { return Ok(false) };
        if view.start() < frame_offset(tip.page_size, first) || view.end() > end_of(tip) {
            return Ok(false);
        }
        // The write must stay within the header of the frame in which it begins.
        let size = frame_size(tip.page_size);
        let frame_start = HEADER_SIZE as u64 + (view.start() - HEADER_SIZE as u64) / size * size;
        if view.end() > frame_start + FRAME_HEADER_SIZE as u64 {
            return Ok(false);
        }
        Ok(view.first_change(frame_start, frame_start + PAGE_AND_COMMIT_SIZE)?.is_none())
    }
}

impl WalCapture {
    /// Handles a write to the frames. `tip` is the end of the committed transaction and of its padding so far.
    pub(super) fn on_write_after_commit(
        &mut self,
        view: &View,
        tip: WalTip,
        committed: CommitFrame,
    ) -> Result<WalEvent, CaptureError> {
        if committed.is_checksum_rewrite(view, &tip)? {
            return Ok(WalEvent::Repeat);
        }
        if let Some(offset) = first_changed_byte_before(view, end_of(&tip))? {
            return Err(CaptureError::SecondTransaction { offset });
        }
        self.on_padding_write(view, tip, committed)
    }

    /// Handles the part of a write that lies beyond `tip`.
    pub(super) fn on_padding_write(
        &mut self,
        view: &View,
        mut tip: WalTip,
        committed: CommitFrame,
    ) -> Result<WalEvent, CaptureError> {
        while touches_next(view, &tip) {
            let offset = end_of(&tip);
            // Checksums cannot be verified for an exclusive writer, or after a spill.
            let ignores_checksum =
                self.unverified.is_exclusive_writer || committed.spilled_from.is_some();
            let frame = tip.frame.saturating_add(1);
            let next_frame =
                if ignores_checksum && self.unverified.completes(view, tip.page_size, frame) {
                    self.next_unverified_frame(view, &tip)?
                } else {
                    self.next_verified_frame(view, &tip)?
                };
            // The frame is not complete or not valid yet, so nothing becomes visible.
            let Some((header, next)) = next_frame else { return Ok(WalEvent::Pass) };

            // Padding has the page number and the commit size of the commit frame, and the page of the frame before it.
            // Reading the frame has left its own page in `page_buffer`.
            let mut previous_page = vec![0; self.page_buffer.len()];
            let previous_page_start =
                frame_offset(tip.page_size, tip.frame) + FRAME_HEADER_SIZE as u64;
            view.fill(previous_page_start, &mut previous_page)?;
            let has_same_header =
                (header.page, header.commit) == (committed.header.page, committed.header.commit);
            if !has_same_header || previous_page != self.page_buffer {
                cov_mark::hit!(second_transaction_is_refused);
                return Err(CaptureError::SecondTransaction { offset });
            }
            tip = next;
            self.committed_end = Some(tip);
        }
        // A write that skips a frame is no padding. It must not pass for an exclusive writer, whose commit frames count
        // without a valid checksum.
        if self.unverified.is_exclusive_writer && view.start() > end_of(&tip) {
            return Err(CaptureError::SecondTransaction { offset: view.start() });
        }
        Ok(WalEvent::Repeat)
    }
}
