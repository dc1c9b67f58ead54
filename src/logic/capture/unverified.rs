//! Tells when a frame of the WAL is complete if its checksum cannot, by following which frames the writer has touched.
//!
//! That is needed for a transaction that has [spilled](super::spilled), and for a writer with `locking_mode=EXCLUSIVE`.

use super::view::View;
use crate::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, frame_offset, frame_size};

/// Which frame's header was written last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LastFrameHeader {
    #[default]
    NoneYet,
    Frame(u32),
    /// The daemon has restarted during the transaction ([`super::resumed`]).
    Unknown,
}

/// What a capture knows about the frames of the open transaction, apart from their checksums.
#[derive(Debug, Default)]
pub(super) struct UnverifiedFrames {
    /// How many frames after the last committed one the writer has begun to write, without a gap. That tells this
    /// transaction's frames from older ones.
    pub frames_begun: u32,
    pub last_frame_header: LastFrameHeader,
    /// Whether the writer uses `locking_mode=EXCLUSIVE`.
    pub is_exclusive_writer: bool,
}

impl UnverifiedFrames {
    /// Returns the state for the same writer's next transaction, whose first frame header may be written already.
    pub fn for_next_transaction(&self) -> Self {
        Self { last_frame_header: self.last_frame_header, ..Self::default() }
    }

    pub fn note_wal_restart(&mut self) {
        self.frames_begun = 0;
        self.last_frame_header = LastFrameHeader::NoneYet;
    }

    pub fn note_write(&mut self, view: &View, page_size: u32) {
        if let Some(frame) = last_header_in(view, page_size) {
            self.last_frame_header = LastFrameHeader::Frame(frame);
        }
    }

    /// Whether the write completes this frame, which counts from 1: the write reaches the end of the frame's page, and
    /// the frame's header is part of this write or was the last one written. Without the second condition, a page that
    /// is written before its header would be paired with the header of an older frame.
    pub fn completes(&self, view: &View, page_size: u32, frame: u32) -> bool {
        let frame_start = frame_offset(page_size, frame);
        let is_last_header = match self.last_frame_header {
            LastFrameHeader::NoneYet => false,
            LastFrameHeader::Frame(last) => last == frame,
            LastFrameHeader::Unknown => true,
        };
        let has_header = view.start() < frame_start + FRAME_HEADER_SIZE as u64 || is_last_header;
        has_header && view.end() >= frame_start + frame_size(page_size)
    }
}

/// Returns the last frame that the write touches, if it touches that frame's header.
fn last_header_in(view: &View, page_size: u32) -> Option<u32> {
    let last_byte = view.end() - 1;
    let frames_before = last_byte.checked_sub(HEADER_SIZE as u64)? / frame_size(page_size);
    let frame = u32::try_from(frames_before + 1).ok()?;
    (view.start() < frame_offset(page_size, frame) + FRAME_HEADER_SIZE as u64).then_some(frame)
}
