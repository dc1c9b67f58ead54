//! Reads, preserves and undoes the *tail* of a database's WAL: the commits that are in it before a quorum has them.
//!
//! Normally a commit reaches the WAL only after the Raft log has accepted it. With `--write-behind=all`, or in a
//! *group* of queuing writers that share one log entry, it is written first, and is *pending*. The tail follows
//! `base_frame`, the last committed frame, and ends at a *tip* ([`WalTip`]). One of three things happens to it:
//!
//! - It is proposed to the Raft log, for which [`PendingFrames::latest_frames`] collects its pages.
//! - No quorum answers for too long. [`PendingFrames::mark_overdue`] then protects it against a power loss.
//! - It is refused, and [`PendingFrames::undo`] restores the committed pages. With write-behind, its COMMITs have
//!   returned, so [`PendingFrames::set_aside`] first saves a copy for the operator. A group's writers and readers are
//!   still waiting, so its range of frames is remembered, as the *withdrawn group*. A reader of one of those frames
//!   gets the committed page in its place, from [`PendingFrames::page_before`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use super::directory::{OVERDUE_MARKER, copy_aside_pending_commits};
use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::wal_writer::{WalWriter, WrittenFrames};
use super::history::History;
use super::live_wal::LiveWal;
use super::read::point::{FrameRange, PageLocations};
use litefs_py_base::durable;
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::{IndexHeader, WalTip, wal_index};

/// Works on the tail of one database's WAL. No checkpoint runs while there is a tail, because the database file must
/// hold only committed pages.
pub struct PendingFrames<'a> {
    handles: &'a FileHandles,
    /// Records where the tail and a withdrawn group begin and end. It also has the committed size and page size.
    history: &'a History,
    wal: LiveWal<'a>,
}

/// A tail that readers can have seen.
struct VisibleTail {
    /// The header of the wal-index.
    live: IndexHeader,
    /// The last frame before the tail.
    base_frame: u32,
}

impl<'a> PendingFrames<'a> {
    pub(crate) fn new(handles: &'a FileHandles, history: &'a History) -> Self {
        Self { handles, history, wal: LiveWal::new(handles) }
    }

    /// Returns the last frame of each page after `base_frame` up to `tip`, which merges these commits into one
    /// transaction.
    pub fn latest_frames(&self, base_frame: u32, tip: WalTip) -> Result<Frames, StoreError> {
        let latest: Result<BTreeMap<_, _>, StoreError> = (base_frame + 1..=tip.frame)
            .map(|frame| Ok((self.wal.frame_page(&tip, frame)?, frame)))
            .collect();
        Ok(Frames { latest: latest?, tip })
    }

    /// Makes a tail that is overdue, because no quorum answers, survive a power loss. It syncs the files and creates a
    /// marker file. The marker tells the next start to save a copy of the database before it discards the WAL.
    pub fn mark_overdue(&self) -> Result<(), StoreError> {
        let files = self.handles.files()?;
        let path = self.overdue_path();
        let sync = || {
            files.main.sync_all()?;
            files.wal.sync_all()?;
            File::create(&path)?;
            durable::sync_parent(&path)
        };
        sync().map_err(io_at("keeping the pending commits by", &path))
    }

    /// Removes the marker of [`Self::mark_overdue`], once the tail has ended.
    pub fn clear_overdue(&self) {
        // If the file stays, a start sets a copy aside that nobody needs.
        let _ = fs::remove_file(self.overdue_path());
    }

    fn overdue_path(&self) -> PathBuf {
        self.handles.location().directory().join(OVERDUE_MARKER)
    }

    /// Returns the tail if the wal-index has a frame of it, so that readers can have seen it.
    fn visible_tail(&self) -> Result<Option<VisibleTail>, StoreError> {
        let Some(tail) = self.history.tail() else { return Ok(None) };
        let live = self.wal.live_header(&self.wal.header_view()?)?;
        let is_visible = live.salts == tail.tip.salts && live.max_frame > tail.base_frame;
        Ok(is_visible.then_some(VisibleTail { live, base_frame: tail.base_frame }))
    }

    /// Copies the database with its tail to the directory `aside`, so that undoing the tail destroys no data, and
    /// returns the directory of the copy. Returns `None` if the wal-index has no frame of the tail, because then none
    /// of its COMMITs has returned. The caller holds the WAL write lock.
    pub fn set_aside(&self, now: SystemTime) -> Result<Option<PathBuf>, StoreError> {
        let directory = self.handles.location().directory();
        match self.visible_tail()? {
            Some(_) => copy_aside_pending_commits(&directory, now).map(Some),
            None => Ok(None),
        }
    }

    /// Undoes a refused tail, by appending a transaction that gives each of its pages the committed content again. Open
    /// readers keep their frames, as they do beside any transaction. The caller holds the WAL write lock.
    ///
    /// If the tail is a group, the caller has recorded it as the withdrawn group. That record is cut down here to the
    /// frames that readers can have seen. Without such a record, `shorten_withdrawn_group` changes nothing.
    pub fn undo(&self) -> Result<(), StoreError> {
        if let Some(VisibleTail { live, base_frame }) = self.visible_tail()? {
            self.history.shorten_withdrawn_group(live.max_frame);
            let tip = self.append_committed(&live, base_frame)?;
            self.history.record_tail_undone(Some(tip));
        } else {
            // No reader has seen the frames, and the next writer overwrites them.
            self.history.shorten_withdrawn_group(0);
            self.history.record_tail_undone(None);
        }
        Ok(())
    }

    /// Returns the group that was withdrawn since the WAL's last restart, if any.
    pub fn withdrawn_group(&self) -> Result<Option<WithdrawnGroup>, StoreError> {
        let Some(group) = self.history.withdrawn_group() else { return Ok(None) };
        let live = self.wal.header_without_lock(&self.wal.header_view()?)?;
        Ok((live.salts == group.salts).then_some(group))
    }

    /// Returns the content that the page in `frame` had at `base_frame`. No program may learn of a group that was not
    /// accepted, so a reader whose snapshot includes a withdrawn group gets this in place of the group's page. The old content
    /// still exists, because that reader's read mark keeps checkpoints from passing `base_frame`.
    pub fn page_before(&self, base_frame: u32, frame: u32) -> Result<Vec<u8>, StoreError> {
        let view = self.wal.view()?;
        let location = self.handles.location();
        let number = wal_index::frame_page(&view, frame).map_err(|e| location.index_error(e))?;
        let frames = FrameRange::up_to(view, base_frame);
        let mut page = Vec::new();
        PageLocations::new(location, self.handles.files()?, self.history.page_size(), frames)
            .read_page(number, &mut page)?;
        Ok(page)
    }

    /// Appends the committed version of each page that the frames after `base_frame` have changed, and makes these new
    /// frames visible. Returns the new end of the WAL.
    fn append_committed(&self, live: &IndexHeader, base_frame: u32) -> Result<WalTip, StoreError> {
        let location = self.handles.location();
        let appending = |error: io::Error| location.io_error("undoing commits", "wal", error);
        let files = self.handles.files()?;
        let view = self.wal.view()?;
        let page_count = self.history.pages();
        // List the pages to restore. Page 1 is added below, and pages that the tail has added to the database need no
        // old content.
        let mut to_restore = self.wal.pages_in_frames(&view, base_frame + 1, live.max_frame)?;
        to_restore
            .retain(|pgno| (2..=page_count).contains(pgno) && *pgno != lock_page(live.page_size));
        let frames = FrameRange::up_to(view, base_frame);
        let committed = PageLocations::new(location, files.clone(), live.page_size, frames);
        let end = live.tip().ok_or_else(|| location.invalid("its tail has no frames"))?;
        let mut writer = WalWriter::after(&files.wal, end);
        let mut page = Vec::new();
        // Only the last frame is a commit frame, which has the database's size in place of 0. It is always page 1, so
        // that there is a frame even if the tail has only added pages.
        let commit_frame = (1, page_count);
        for (pgno, commit) in to_restore.into_iter().map(|pgno| (pgno, 0)).chain([commit_frame]) {
            committed.read_page(pgno, &mut page)?;
            writer.frame(pgno, &page, commit).map_err(appending)?;
        }
        let WrittenFrames { tip, first_frame, page_numbers } =
            writer.finish().map_err(appending)?;
        // Add the new frames to the wal-index, which makes them visible.
        let view = self.wal.grow_index(tip.frame)?;
        let publish = || {
            wal_index::append(&view, first_frame, &page_numbers)?;
            wal_index::write_header(
                &view,
                &IndexHeader::from_tip(&tip, live.change.wrapping_add(1)),
            )?;
            // A checkpoint stops at the lowest mark that a reader holds (`walCheckpoint`, wal.c). It must not stop
            // inside the tail, or the database file would have uncommitted pages. So move each mark that lies inside
            // back to `base_frame`. A lower mark harms no reader.
            let marks = wal_index::checkpoint_info(&view)?.read_marks.into_iter().enumerate();
            let mut inside = marks.filter(|(_, mark)| (base_frame + 1..tip.frame).contains(mark));
            inside.try_for_each(|(reader, _)| wal_index::set_read_mark(&view, reader, base_frame))
        };
        publish().map(|()| tip).map_err(|error| location.index_error(error))
    }
}
