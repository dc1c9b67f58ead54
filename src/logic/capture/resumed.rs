//! Rebuilds a [`WalCapture`] from the WAL after a restart of the daemon, for an application that has kept the write
//! lock meanwhile.

use super::after_commit::CommitFrame;
use super::error::CaptureError;
use super::spilled::has_no_salts;
use super::unverified::LastFrameHeader;
use super::view::{ReadAt, View};
use super::wal::{Link, WalCapture, read_frame_header};
use crate::sqlite::wal::{FrameHeader, HEADER_SIZE, WalHeader};
use crate::sqlite::{Salts, WalTip};

impl WalCapture {
    /// Resumes for a writer that holds the lock and may have written uncommitted frames. `tip` comes from the
    /// wal-index. `old` has the salts of the last committed frame. If the wal-index has no frame, these salts belong to
    /// a WAL that has ended.
    ///
    /// # Errors
    /// The WAL cannot be read.
    pub fn resume(
        wal: &dyn ReadAt,
        tip: Option<WalTip>,
        old: Option<Salts>,
    ) -> Result<Self, CaptureError> {
        let mut capture = Self::begin(tip);
        capture.unverified.last_frame_header = LastFrameHeader::Unknown;
        let view = View::new(wal, 0, &[]).ok_or(CaptureError::TooFar { offset: 0 })?;
        if capture.committed_end.is_none() {
            // The writer may have restarted the WAL, with salts that only the WAL header has (`walFrames`, wal.c).
            let mut header = [0; HEADER_SIZE];
            let whole = view.fill(0, &mut header)?;
            let header = WalHeader::parse(if whole { &header } else { &[] });
            capture.committed_end =
                header.ok().filter(|header| Some(header.salts) != old).map(|h| h.tip());
        }
        let Some(base) = capture.committed_end else { return Ok(capture) };
        let mut end = base;
        // Stop before a commit frame that was never acknowledged. The kernel repeats the write that completes it.
        while let Some((header, next)) = capture.next_verified_frame(&view, &end)?
            && header.commit == 0
        {
            capture.chain.push(Link { page: header.page, checksum: header.checksum });
            end = next;
        }
        while let Some(header) = frame_header(&view, &base, capture.unverified.frames_begun + 1)?
            && header.page != 0
            && (header.salts == base.salts || has_no_salts(&header))
        {
            capture.unverified.frames_begun += 1;
        }
        Ok(capture)
    }

    /// Resumes for a writer that still holds the lock after its transaction was committed. The transaction reaches from
    /// the frame `first` to `tip`.
    ///
    /// # Errors
    /// The WAL cannot be read.
    pub fn resume_committed(
        wal: &dyn ReadAt,
        tip: WalTip,
        first: u32,
    ) -> Result<Self, CaptureError> {
        let mut capture = Self::begin(Some(tip));
        capture.unverified.last_frame_header = LastFrameHeader::Unknown;
        let view = View::new(wal, 0, &[]).ok_or(CaptureError::TooFar { offset: 0 })?;
        if let Some(header) = frame_header(&view, &WalTip { frame: 0, ..tip }, tip.frame)? {
            let spilled_from = has_no_salts(&header).then_some(first);
            capture.commit_frame = Some(CommitFrame { header, spilled_from });
        }
        Ok(capture)
    }
}

/// Reads the header of the `number`th frame after `base`, or returns `None` if the WAL ends before it.
fn frame_header(
    view: &View,
    base: &WalTip,
    number: u32,
) -> Result<Option<FrameHeader>, CaptureError> {
    let Some(frame) = base.frame.checked_add(number) else { return Ok(None) };
    read_frame_header(view, base.page_size, frame)
}
