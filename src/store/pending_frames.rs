//! Reads, keeps and undoes the frames of pending commits.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use super::directory::{OVERDUE, copy_aside};
use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::wal_writer::WalWriter;
use super::history::History;
use super::live_wal::LiveWal;
use super::read::point::PageLocations;
use litefs_py_base::durable;
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::{IndexHeader, WalTip, wal_index};

/// The tail of one database's WAL. No checkpoint runs while there is one (Rule 203).
pub struct PendingFrames<'a> {
    handles: &'a FileHandles,
    history: &'a History,
    wal: LiveWal<'a>,
}

impl<'a> PendingFrames<'a> {
    pub(crate) fn new(handles: &'a FileHandles, history: &'a History) -> Self {
        Self { handles, history, wal: LiveWal::new(handles) }
    }

    /// The frames after `base_frame` up to `tip`, as one transaction.
    pub fn between(&self, base_frame: u32, tip: WalTip) -> Result<Frames, StoreError> {
        let latest: Result<BTreeMap<_, _>, StoreError> = (base_frame + 1..=tip.frame)
            .map(|frame| Ok((self.wal.frame_page(&tip, frame)?, frame)))
            .collect();
        Ok(Frames { latest: latest?, tip })
    }

    /// Makes the tail survive a power loss, because no quorum takes it. The next start then sets it aside.
    pub fn keep(&self) -> Result<(), StoreError> {
        let files = self.handles.files()?;
        let path = self.overdue_path();
        let keep = || {
            files.main.sync_all()?;
            files.wal.sync_all()?;
            File::create(&path)?;
            durable::sync_parent(&path)
        };
        keep().map_err(io_at("keeping the pending commits by", &path))
    }

    /// Call it when the tail has ended, after [`Self::keep`].
    pub fn forget_kept(&self) {
        // If the file stays, a start sets a copy aside that nobody needs.
        let _ = fs::remove_file(self.overdue_path());
    }

    fn overdue_path(&self) -> PathBuf {
        self.handles.location().directory().join(OVERDUE)
    }

    /// The wal-index, if readers can have seen a frame of the tail. Also returns the last frame before the tail.
    fn shown_tail(&self) -> Result<Option<(IndexHeader, u32)>, StoreError> {
        let Some(tail) = self.history.tail() else { return Ok(None) };
        let live = self.wal.live_header(&self.wal.header_view()?)?;
        let is_shown = live.salts == tail.tip.salts && live.max_frame > tail.base_frame;
        Ok(is_shown.then_some((live, tail.base_frame)))
    }

    /// nothing-discarded: copies the database with its tail to `aside`, and returns the directory of the copy. Returns `None`
    /// if no COMMIT of the tail has returned. The caller holds byte 120.
    pub fn set_aside(&self, now: SystemTime) -> Result<Option<PathBuf>, StoreError> {
        let directory = self.handles.location().directory();
        self.shown_tail()?.map(|_| copy_aside(&directory, now)).transpose()
    }

    /// Rule 205: appends a transaction that gives each page of the tail its committed content. Open readers keep their
    /// snapshot, as they do beside any transaction. The caller holds byte 120.
    pub fn undo(&self) -> Result<(), StoreError> {
        let shown = self.shown_tail()?;
        self.history.shorten_withdrawn_group(shown.map_or(0, |(live, _)| live.max_frame));
        let tip = shown.map(|(live, base_frame)| self.append_committed(&live, base_frame));
        self.history.adopt_undone(tip.transpose()?);
        Ok(())
    }

    /// The group that was withdrawn since the WAL's last restart.
    pub fn withdrawn_group(&self) -> Result<Option<WithdrawnGroup>, StoreError> {
        let Some(group) = self.history.withdrawn_group() else { return Ok(None) };
        let live = self.wal.settled_header(&self.wal.header_view()?)?;
        Ok((live.salts == group.salts).then_some(group))
    }

    /// The page of `frame`, as it was at `base_frame`. The read mark of whoever asks keeps checkpoints from passing that frame.
    pub fn page_before(&self, base_frame: u32, frame: u32) -> Result<Vec<u8>, StoreError> {
        let view = self.wal.view()?;
        let location = self.handles.location();
        let number = wal_index::frame_page(&view, frame).map_err(|e| location.index_error(e))?;
        let frames = (base_frame > 0).then_some((view, 1, base_frame));
        let mut page = Vec::new();
        PageLocations::new(location, self.handles.files()?, self.history.page_size(), frames)
            .read_page(number, &mut page)?;
        Ok(page)
    }

    fn append_committed(&self, live: &IndexHeader, base_frame: u32) -> Result<WalTip, StoreError> {
        let location = self.handles.location();
        let appending = |error: io::Error| location.io_error("undoing commits", "wal", error);
        let files = self.handles.files()?;
        let view = self.wal.view()?;
        let pages = self.history.pages();
        let mut numbers = self.wal.pages_in_frames(&view, base_frame + 1, live.max_frame)?;
        numbers.retain(|pgno| (2..=pages).contains(pgno) && *pgno != lock_page(live.page_size));
        let frames = (base_frame > 0).then_some((view, 1, base_frame));
        let committed = PageLocations::new(location, files.clone(), live.page_size, frames);
        let end = live.tip().ok_or_else(|| location.invalid("its tail has no frames"))?;
        let mut writer = WalWriter::after(&files.wal, end);
        let mut page = Vec::new();
        // The first page is the commit frame, so there is one even if the tail has only added pages.
        for (pgno, commit) in numbers.into_iter().map(|pgno| (pgno, 0)).chain([(1, pages)]) {
            committed.read_page(pgno, &mut page)?;
            writer.frame(pgno, &page, commit).map_err(appending)?;
        }
        let (tip, first, numbers) = writer.finish().map_err(appending)?;
        let view = self.wal.grow_index(tip.frame)?;
        let show = || {
            wal_index::append(&view, first, &numbers)?;
            wal_index::write_header(
                &view,
                &IndexHeader::of_tip(&tip, live.change.wrapping_add(1)),
            )?;
            // A checkpoint stops at the lowest mark that a reader holds (`walCheckpoint`, wal.c). It must not stop inside the
            // tail, or the database file would have pages that the log has not (Rule 8). A lower mark harms no reader.
            let marks = wal_index::checkpoint_info(&view)?.read_marks.into_iter().enumerate();
            let mut inside = marks.filter(|(_, mark)| (base_frame + 1..tip.frame).contains(mark));
            inside.try_for_each(|(reader, _)| wal_index::set_read_mark(&view, reader, base_frame))
        };
        show().map(|()| tip).map_err(|error| location.index_error(error))
    }
}
