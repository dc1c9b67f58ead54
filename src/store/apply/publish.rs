//! Makes the transaction of a local writer visible when the writer could not do it itself.

use std::os::unix::fs::FileExt;

use crate::database::Database;
use crate::error::StoreError;
use crate::state::State;
use litefs_py_logic::sqlite::wal_index;
use litefs_py_logic::sqlite::{FrameHeader, IndexHeader, Salts, WalTip, wal};

impl Database {
    /// Makes the last commit of a local writer visible if the writer has not done it itself. The
    /// daemon calls this when byte 120 is released, by an unlock or by the writer's death, before
    /// it grants the lock again (Rule 2). Repairs a header that the writer left half-written (Rule
    /// 3). [`Database::reserve`] has reserved the disk space (Rule 7).
    pub fn publish_if_needed(&self) -> Result<(), StoreError> {
        self.repair_header()?;
        let view = self.header_view()?;
        let live = self.live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        if info.backfill > live.max_frame {
            // The writer died while it restarted the WAL: after it wrote the header, before it
            // reset the rest.
            self.restart(&view, &live, live.salts)?;
        }
        let Some(tip) = self.unpublished()? else { return Ok(()) };
        let same_life = live.salts == tip.salts;
        if !(same_life && live.max_frame >= tip.frame) {
            // If the salts differ, the writer restarted the WAL and died before it updated the
            // wal-index.
            let first = if same_life { live.max_frame.saturating_add(1) } else { 1 };
            if !same_life && live.max_frame != 0 {
                return Err(self.invalid("its WAL was restarted, but its wal-index was not"));
            }
            let view = self.grow_index(tip.frame)?;
            for frame in first..=tip.frame {
                let page = self.frame_page(&tip, frame)?;
                wal_index::append(&view, frame, &[page]).map_err(|e| self.index(e))?;
            }
            let next = IndexHeader::of_tip(&tip, live.change.wrapping_add(1));
            wal_index::write_header(&view, &next).map_err(|e| self.index(e))?;
        }
        let mut state = self.state();
        state.visible = state.head;
        self.save_progress(&state);
        Ok(())
    }

    /// Repairs a header of the wal-index that has one damaged copy (Rule 3). The caller holds byte 120.
    pub fn repair_header(&self) -> Result<(), StoreError> {
        wal_index::repair_header(&self.header_view()?).map(drop).map_err(|e| self.index(e))
    }

    /// Notices that an application has made its transaction visible. It does that in the wal-index, without telling the
    /// daemon.
    pub(crate) fn see_published(&self, state: &mut State) {
        let Some(tip) = state.head.tip.filter(|_| !state.is_published()) else { return };
        let live = self.header_view().and_then(|view| self.live_header(&view));
        if live.is_ok_and(|live| live.salts == tip.salts && live.max_frame >= tip.frame) {
            state.visible = state.head;
            self.save_progress(state);
        }
    }

    /// The last frame of a committed transaction that is not visible yet.
    fn unpublished(&self) -> Result<Option<WalTip>, StoreError> {
        let state = self.state();
        if state.is_published() {
            return Ok(None);
        }
        state.head.tip.map(Some).ok_or_else(|| self.invalid("an unpublished commit has no frames"))
    }

    /// The number of the page in a committed frame.
    fn frame_page(&self, tip: &WalTip, frame: u32) -> Result<u32, StoreError> {
        let mut bytes = [0; wal::FRAME_HEADER_SIZE];
        self.files()?
            .wal
            .read_exact_at(&mut bytes, wal::frame_offset(tip.page_size, frame))
            .map_err(|e| self.io("reading a committed frame", "wal", e))?;
        let header = FrameHeader::parse(&bytes);
        // A large transaction is spilled with empty salts, and its writer may die before it fills
        // them in.
        let unsalted = header.salts == Salts::default();
        if (header.salts != tip.salts && !unsalted) || header.page == 0 {
            return Err(self.invalid(format!("frame {frame} of its WAL was not committed")));
        }
        Ok(header.page)
    }
}
