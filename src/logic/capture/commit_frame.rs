//! The frame that completed the last transaction.

use super::error::CaptureError;
use super::view::View;
use crate::sqlite::wal::{
    FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, WalTip, frame_offset, frame_size,
};

/// The commit frame of a transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitFrame {
    pub header: FrameHeader,
    /// The transaction's first frame, if it spilled. SQLite may rewrite the frame headers from there on.
    pub spilled_from: Option<u32>,
}

impl CommitFrame {
    pub fn of(header: FrameHeader) -> Self {
        Self { header, spilled_from: None }
    }

    /// Whether the write gives a frame of the spilled transaction its salts and checksum, and leaves
    /// page number and commit size as they are.
    pub fn is_rewritten(&self, view: &View, tip: &WalTip) -> Result<bool, CaptureError> {
        let Some(first) = self.spilled_from else { return Ok(false) };
        if view.start() < frame_offset(tip.page_size, first) || view.end() > end_of(tip) {
            return Ok(false);
        }
        let size = frame_size(tip.page_size);
        let header = HEADER_SIZE as u64 + (view.start() - HEADER_SIZE as u64) / size * size;
        if view.end() > header + FRAME_HEADER_SIZE as u64 {
            return Ok(false);
        }
        Ok(view.first_change(header, header + 8)?.is_none())
    }
}

/// Where the next frame begins, in bytes.
pub(super) fn end_of(tip: &WalTip) -> u64 {
    frame_offset(tip.page_size, tip.frame.saturating_add(1))
}
