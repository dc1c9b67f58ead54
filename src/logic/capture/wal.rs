//! Finds the transactions in the writes that SQLite makes to a WAL.
//!
//! The daemon sees those writes through its FUSE mount, and has to replicate each transaction before it becomes
//! visible. It creates a [`WalCapture`] for each *hold*, the time for which an application has the write lock, and
//! passes every write to [`WalCapture::on_write`] before carrying it out. The capture recognises the *commit point*, the
//! write that the daemon withholds until the cluster has committed the transaction.
//!
//! Each frame's checksum continues that of the frame before, so the valid frames form a *chain*. A [`WalTip`] is a
//! place in it: a frame's number, with the salts and the checksum that the next frame has to continue. The open
//! transaction reaches from `base`, the last committed frame before it, to `chain_end`. If 7 frames are committed and
//! the writer has added 2, then `base` is frame 7, `chain` has two links, and `chain_end` is frame 9.
//!
//! `classify` tells the writes of a transaction apart:
//!
//! 1. The WAL's header, if SQLite restarts the WAL (`on_wal_header_write`).
//! 2. The frames, each of which extends the chain (`on_frame_write`). A write into the chain, as after a rollback to a
//!    savepoint, cuts it off at the first byte that changes.
//! 3. The commit frame, whose header has the database's new size. The write that completes it is the commit point,
//!    because SQLite's recovery would then consider the transaction committed (file format 4.1 and 4.4). SQLite writes
//!    a frame's header first, but its page first since 3.55 (`walWriteOneFrame`, wal.c).
//! 4. Perhaps *padding*: copies of the commit frame up to the end of a sector. `on_padding_write` and
//!    `on_write_after_commit` check what follows the commit point, and are in [`super::after_commit`].
//!
//! Sometimes the checksums are of no use: after a transaction has *spilled* pages from SQLite's cache into the WAL, and
//! with `locking_mode=EXCLUSIVE`. `spilled_commit` in [`super::spilled`] finds the commit point then, from the notes
//! that this file passes to the field `unverified`.
//!
//! As a safety net, [`WalCapture::has_missed_commit`] and [`WalCapture::has_unrecognised_commit`] find a commit whose
//! commit point was not noticed. The first goes by the wal-index, and the second by the frame headers in the WAL.
//!
//! Each frame of the chain is checked once, and remembered in 12 bytes without its page. A [`View`] reads the WAL as it
//! would be after the write in question, whose bytes are `view.start()..view.end()`.

use std::io;

use super::after_commit::CommitFrame;
use super::error::CaptureError;
use super::unverified::UnverifiedFrames;
use super::view::{ReadAt, View};
use crate::sqlite::wal::{
    Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, WalHeader, WalTip, frame_offset,
    frame_size,
};
use crate::sqlite::{is_page_size, lock_page};

/// What a write to the WAL means.
#[derive(Debug, PartialEq, Eq)]
pub enum WalEvent {
    /// The write makes nothing visible, so it can be carried out.
    Pass,
    /// The write must be withheld, because recovery would find this transaction committed after it.
    CommitPoint(WalTransaction),
    /// The write repeats what was committed in this hold, so it can be carried out. It has the same bytes again, or
    /// copies of the commit frame with which SQLite pads the WAL to a sector (without power-safe overwrite).
    Repeat,
}

/// A complete transaction, as frames of the WAL. The withheld write to the last of them is not in the file yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalTransaction {
    /// The page size in bytes.
    pub page_size: u32,
    /// The size of the database after the transaction, in pages.
    pub database_pages: u32,
    pub first_frame: u32,
    pub last_frame: u32,
    /// The pairs of each changed page and the last frame that holds it, in ascending order of pages. Pages beyond the
    /// new size and the lock page are left out.
    pub latest_frames: Vec<(u32, u32)>,
    /// The end of the WAL after the transaction.
    pub tip: WalTip,
}

/// A frame of the open transaction that continues the chain, and is not a commit frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub page: u32,
    pub checksum: Checksum,
}

/// A transaction whose commit point has just been found, with the frame that completes it.
pub(super) struct FoundCommit {
    transaction: WalTransaction,
    commit_frame: CommitFrame,
}

/// Follows the writes to the WAL during one hold of the write lock.
#[derive(Debug)]
pub struct WalCapture {
    /// The end of the committed frames. Before the commit point, this is the `base` of the open transaction, which is
    /// frame 0 if the WAL was restarted in this hold. After the commit point, it is the end of that transaction and its
    /// padding. It is `None` while the WAL has no valid header.
    pub(super) committed_end: Option<WalTip>,
    /// The valid frames that follow `committed_end`.
    pub(super) chain: Vec<Link>,
    /// The commit frame of this hold's transaction. It is `None` until the commit point.
    pub(super) commit_frame: Option<CommitFrame>,
    /// What [`super::spilled`] needs to find a commit point without checksums.
    pub(super) unverified: UnverifiedFrames,
    /// The end of the furthest write since the WAL's header was last changed.
    written_to: u64,
    /// The page size that the WAL had when the capture began.
    page_size: Option<u32>,
    /// The page of the frame that [`Self::next_unverified_frame`] has read last.
    pub(super) page_buffer: Vec<u8>,
}

impl WalCapture {
    /// Begins a capture when the write lock is taken. `tip` is the end of the WAL according to the live wal-index,
    /// which alone shows whether the WAL was restarted. If it is `None` or frame 0, the writer begins with a new
    /// header.
    pub fn begin(tip: Option<WalTip>) -> Self {
        Self {
            page_size: tip.map(|tip| tip.page_size).filter(|size| *size != 0),
            committed_end: tip.filter(|tip| tip.frame != 0),
            chain: Vec::new(),
            commit_frame: None,
            unverified: UnverifiedFrames::default(),
            written_to: 0,
            page_buffer: Vec::new(),
        }
    }

    /// Begins a further capture within the same hold, for a writer with `locking_mode=EXCLUSIVE`, which does not unlock
    /// between transactions. [`Self::set_exclusive_writer`] is not carried over: the caller repeats it before each write.
    #[must_use]
    pub fn for_next_transaction(&self) -> Self {
        Self {
            unverified: self.unverified.for_next_transaction(),
            ..Self::begin(self.committed_end)
        }
    }

    /// Declares that the writer has exclusive use of the database. No lock announces its transactions, and only its own
    /// memory has the checksum that they continue. So every commit frame that it completes counts, whatever its
    /// checksum is.
    pub fn set_exclusive_writer(&mut self) {
        self.unverified.is_exclusive_writer = true;
    }

    /// Returns the end of the committed frames and their padding, or `None` if the WAL has no valid header yet.
    pub fn committed_end(&self) -> Option<WalTip> {
        self.committed_end
    }

    /// Whether the wal-index, which says that the WAL ends at `live`, has frames that this capture did not see
    /// committed. Then a transaction was missed, and its writer believes that it is committed.
    pub fn has_missed_commit(&self, live: Option<WalTip>) -> bool {
        let Some(live) = live else { return false };
        // Other salts mean that the WAL was restarted, so none of its frames are known.
        let known = self.committed_end.filter(|end| end.salts == live.salts);
        live.frame > known.map_or(0, |end| end.frame)
    }

    /// Whether the writer has written a commit frame, although no write was recognised as a commit point. Call this
    /// only while no frame is half written. The frames of a ROLLBACK have no commit size, and frames from before this
    /// hold are not looked at.
    pub fn has_unrecognised_commit(&self, wal: &dyn ReadAt) -> Result<bool, CaptureError> {
        if self.commit_frame.is_some() {
            return Ok(false);
        }
        // A view with an empty write reads the WAL as it is.
        let (Some(base), Some(view)) = (self.committed_end, View::new(wal, 0, &[])) else {
            return Ok(false);
        };
        let is_written = |frame: &u32| frame_offset(base.page_size, *frame) < self.written_to;
        for frame in (base.frame.saturating_add(1)..u32::MAX).take_while(is_written) {
            if read_frame_header(&view, base.page_size, frame)?
                .is_some_and(|header| header.commit != 0)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Decides what a write means, before it is carried out. `wal` holds what was written before it.
    pub fn on_write(
        &mut self,
        wal: &dyn ReadAt,
        offset: u64,
        data: &[u8],
    ) -> Result<WalEvent, CaptureError> {
        if data.is_empty() {
            return Ok(WalEvent::Pass);
        }
        let view = View::new(wal, offset, data).ok_or(CaptureError::TooFar { offset })?;
        let event = self.classify(&view)?;
        self.written_to = self.written_to.max(view.end());
        if let Some(WalTip { page_size, .. }) = self.committed_end {
            self.unverified.note_write(&view, page_size);
        }
        Ok(event)
    }

    /// Looks at the part of the write that lies in the WAL's header, and then at the part that lies in its frames.
    fn classify(&mut self, view: &View) -> Result<WalEvent, CaptureError> {
        let offset = view.start();
        if offset < HEADER_SIZE as u64 {
            self.on_wal_header_write(view)?;
        }
        if view.end() <= HEADER_SIZE as u64 {
            let repeats = self.commit_frame.is_some();
            return Ok(if repeats { WalEvent::Repeat } else { WalEvent::Pass });
        }

        // The write reaches into the frames. Check that their positions can be computed.
        let committed_end = self.committed_end.ok_or(CaptureError::NoHeader)?;
        if !is_page_size(committed_end.page_size) {
            return Err(CaptureError::UnknownPageSize(committed_end.page_size));
        }
        if view.start() >= frame_offset(committed_end.page_size, u32::MAX) {
            return Err(CaptureError::TooFar { offset });
        }

        match self.commit_frame {
            None => self.on_write_before_commit(view, committed_end),
            Some(commit_frame) => self.on_write_after_commit(view, committed_end, commit_frame),
        }
    }

    /// Looks for a commit frame: first by the chain of checksums, and then for one without a checksum. `base` is the
    /// frame after which the open transaction begins.
    fn on_write_before_commit(
        &mut self,
        view: &View,
        base: WalTip,
    ) -> Result<WalEvent, CaptureError> {
        let mut found = self.on_frame_write(view, base)?;
        if found.is_none() {
            found = self.spilled_commit(view, base)?;
        }
        let Some(FoundCommit { transaction, commit_frame }) = found else {
            return Ok(WalEvent::Pass);
        };
        // The write has committed, and may go on with padding. If a second transaction follows, all of it is refused.
        self.on_padding_write(view, transaction.tip, commit_frame)?;
        Ok(WalEvent::CommitPoint(transaction))
    }

    /// Handles a write to the WAL's header. That restarts the WAL, unless it repeats the existing header.
    fn on_wal_header_write(&mut self, view: &View) -> Result<(), CaptureError> {
        let changed_at = view.first_change(0, HEADER_SIZE as u64)?;
        let mut bytes = [0; HEADER_SIZE];
        let is_complete = view.fill(0, &mut bytes)?;
        // An incomplete header is parsed as an empty one, which is an error.
        let header = WalHeader::parse(if is_complete { &bytes } else { &[] });
        let known_salts = self.committed_end.map(|end| end.salts);
        if changed_at.is_none() && header.is_ok_and(|header| Some(header.salts) == known_salts) {
            return Ok(());
        }
        if self.commit_frame.is_some() {
            return Err(CaptureError::SecondTransaction { offset: changed_at.unwrap_or_default() });
        }
        // The WAL is restarted, so all that is known about its frames is void.
        self.committed_end = None;
        self.unverified.note_wal_restart();
        self.written_to = 0;
        self.chain.clear();
        match header {
            Ok(header) => {
                if let Some(from) = self.page_size.filter(|size| *size != header.page_size) {
                    return Err(CaptureError::PageSize { from, to: header.page_size });
                }
                self.committed_end = Some(header.tip());
                Ok(())
            }
            // The header is being written in pieces, so wait for the next one.
            Err(_) if view.end() < HEADER_SIZE as u64 => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the end of the valid frames that follow `base`.
    pub(super) fn end_of_chain(&self, base: WalTip) -> WalTip {
        match self.chain.last() {
            Some(link) => WalTip {
                frame: base.frame.saturating_add(self.chain.len() as u32),
                checksum: link.checksum,
                ..base
            },
            None => base,
        }
    }

    /// Handles a write to the frames before the commit point: cuts the chain off where the write changes it, and
    /// extends it as far as possible. Returns the transaction if the chain then ends with a commit frame.
    fn on_frame_write(
        &mut self,
        view: &View,
        base: WalTip,
    ) -> Result<Option<FoundCommit>, CaptureError> {
        // A committed frame must not change.
        if let Some(offset) = first_changed_byte_before(view, end_of(&base))? {
            return Err(CaptureError::Committed { offset });
        }
        // A frame of the open transaction may change, which invalidates it and all later ones.
        let mut chain_end = self.end_of_chain(base);
        if let Some(changed_at) = first_changed_byte_before(view, end_of(&chain_end))? {
            let intact_frames = (changed_at - end_of(&base)) / frame_size(base.page_size);
            self.chain.truncate(intact_frames as usize);
            chain_end = self.end_of_chain(base);
        }
        if !touches_next(view, &chain_end) {
            return Ok(None);
        }
        while let Some((header, next)) = self.next_verified_frame(view, &chain_end)? {
            chain_end = next;
            // `commit` is the size of the database in a commit frame, and 0 in any other.
            if header.commit != 0 {
                let chain = std::mem::take(&mut self.chain);
                let page_numbers = chain.iter().map(|link| link.page).chain([header.page]);
                let commit_frame = CommitFrame::new(header);
                return Ok(Some(self.record_commit(base, chain_end, commit_frame, page_numbers)));
            }
            self.chain.push(Link { page: header.page, checksum: header.checksum });
        }
        Ok(None)
    }

    /// Like [`Self::next_unverified_frame`], but only if the frame's checksum continues the chain.
    pub(super) fn next_verified_frame(
        &mut self,
        view: &View,
        tip: &WalTip,
    ) -> Result<Option<(FrameHeader, WalTip)>, CaptureError> {
        let Some((header, _)) = self.next_unverified_frame(view, tip)? else { return Ok(None) };
        let mut next = tip.follow(&header, &self.page_buffer);
        // If the previous transaction spilled, SQLite has rewritten its checksums after the commit point
        // (`walRewriteChecksums`, wal.c), and `tip` may have an outdated one. So for the first frame of a transaction,
        // also try the checksum that the file has in the frame before it.
        if next.is_none()
            && self.chain.is_empty()
            && tip.frame != 0
            && let Some(previous) = read_frame_header(view, tip.page_size, tip.frame)?
            && previous.checksum != tip.checksum
        {
            next =
                WalTip { checksum: previous.checksum, ..*tip }.follow(&header, &self.page_buffer);
        }
        Ok(next.map(|next| (header, next)))
    }

    /// Reads the frame after `tip`, if it is whole and has the WAL's salts, without verifying its checksum. Returns its
    /// header and the new tip, and leaves its page in `page_buffer`.
    pub(super) fn next_unverified_frame(
        &mut self,
        view: &View,
        tip: &WalTip,
    ) -> Result<Option<(FrameHeader, WalTip)>, CaptureError> {
        let Some(number) = tip.frame.checked_add(1) else { return Ok(None) };
        let frame_start = frame_offset(tip.page_size, number);
        let mut bytes = [0; FRAME_HEADER_SIZE];
        if !view.fill(frame_start, &mut bytes)? {
            return Ok(None);
        }
        let header = FrameHeader::parse(&bytes);
        // Spilled frames have no salts yet, and old frames have different ones. Their pages need not be read.
        if header.salts != tip.salts || header.page == 0 {
            return Ok(None);
        }
        self.page_buffer.resize(tip.page_size as usize, 0);
        if !view.fill(frame_start + FRAME_HEADER_SIZE as u64, &mut self.page_buffer)? {
            return Ok(None);
        }
        Ok(Some((header, WalTip { frame: number, checksum: header.checksum, ..*tip })))
    }

    /// Records that the frames after `base` up to `chain_end` are a transaction, and describes it. `page_numbers` has the
    /// page of each of those frames.
    pub(super) fn record_commit(
        &mut self,
        base: WalTip,
        chain_end: WalTip,
        commit_frame: CommitFrame,
        page_numbers: impl Iterator<Item = u32>,
    ) -> FoundCommit {
        let size_in_pages = commit_frame.header.commit;
        let mut last_frame_by_page: Vec<(u32, u32)> = page_numbers
            .zip(base.frame.saturating_add(1)..=chain_end.frame)
            .filter(|(page, _)| *page <= size_in_pages && *page != lock_page(chain_end.page_size))
            .collect();
        // Sorting puts the last frame of each page first, which is the one that `dedup` keeps.
        last_frame_by_page.sort_unstable_by_key(|(page, frame)| (*page, std::cmp::Reverse(*frame)));
        last_frame_by_page.dedup_by_key(|(page, _)| *page);
        self.committed_end = Some(chain_end);
        self.commit_frame = Some(commit_frame);
        let transaction = WalTransaction {
            page_size: chain_end.page_size,
            database_pages: size_in_pages,
            first_frame: base.frame.saturating_add(1),
            last_frame: chain_end.frame,
            latest_frames: last_frame_by_page,
            tip: chain_end,
        };
        FoundCommit { transaction, commit_frame }
    }
}

/// Whether the write touches the frame after `tip`.
pub(super) fn touches_next(view: &View, tip: &WalTip) -> bool {
    let next = end_of(tip);
    view.start() < next + frame_size(tip.page_size) && next < view.end()
}

/// Reads a frame's header as it will be after the write, or returns `None` if the WAL ends before it.
pub(super) fn read_frame_header(
    view: &View,
    page_size: u32,
    frame: u32,
) -> Result<Option<FrameHeader>, CaptureError> {
    let mut bytes = [0; FRAME_HEADER_SIZE];
    let whole = view.fill(frame_offset(page_size, frame), &mut bytes)?;
    Ok(whole.then(|| FrameHeader::parse(&bytes)))
}

/// Returns the offset of the first byte after the WAL's header and before `limit` that the write changes.
pub(super) fn first_changed_byte_before(view: &View, limit: u64) -> io::Result<Option<u64>> {
    view.first_change(HEADER_SIZE as u64, limit)
}

/// Returns the offset at which the frame after `tip` begins.
pub(super) fn end_of(tip: &WalTip) -> u64 {
    frame_offset(tip.page_size, tip.frame.saturating_add(1))
}
