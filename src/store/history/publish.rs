//! Makes sure that a local writer's commit becomes visible to readers, even if the writer dies.
//!
//! After the Raft log has accepted a commit, which is then the *head*, SQLite *publishes* it: it adds the frames up to
//! the commit's last one, its *tip*, to the shared wal-index. The daemon notices that by looking at the wal-index, and
//! does it itself if the writer has not. The same holds for the *tail*, the commits that the Raft log has yet to accept.
//!
//! # Rules
//!
//! - **The writer publishes first.** A commit is made visible by its writer, or by the daemon when the WAL write lock
//!   (byte 120 of the wal-index) is released. Without that, a writer that is killed after its COMMIT leaves the
//!   transaction invisible, and the next writer overwrites it. If the daemon makes it visible earlier, SQLite adds the
//!   same frames to the wal-index twice and erases live ones.

use super::History;
use crate::error::StoreError;
use crate::state::{HistoryState, TailStage};
use litefs_py_logic::sqlite::{IndexHeader, WalTip, wal_index};

impl History {
    /// Makes the last commit of a local writer visible if the writer has not done it itself. The daemon calls this when
    /// the WAL write lock is released, by an unlock or by the writer's death, before it grants the lock again.
    /// Otherwise the next writer would overwrite the committed frames.
    ///
    /// It also repairs a wal-index header that the writer left half-written, with which no reader could start. A full
    /// disk cannot stop this, because `Database::reserve` has reserved the space.
    pub fn publish_if_needed(&self) -> Result<(), StoreError> {
        // First repair what a writer that died can have left in the wal-index.
        self.wal().repair_header()?;
        let view = self.wal().header_view()?;
        let live = self.wal().live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        if info.backfill > live.max_frame {
            // More frames count as checkpointed than the WAL has. So the writer died while it restarted the WAL: after
            // it wrote the header, and before it reset the rest.
            self.wal().restart(&view, &live, live.salts)?;
        }

        // Then add the frames of the last commit to the wal-index, unless its writer has.
        let Some(tip) = self.unpublished_tip()? else { return Ok(()) };
        let same_salts = live.salts == tip.salts;
        let is_in_index = same_salts && live.max_frame >= tip.frame;
        if !is_in_index {
            cov_mark::hit!(dead_writers_commit_is_published);
            // If the salts differ, the writer restarted the WAL and died before it updated the wal-index.
            let first = if same_salts { live.max_frame.saturating_add(1) } else { 1 };
            if !same_salts && live.max_frame != 0 {
                let reason = "its WAL was restarted, but its wal-index was not";
                return Err(self.location.invalid(reason));
            }
            let view = self.wal().grow_index(tip.frame)?;
            for frame in first..=tip.frame {
                let page = self.wal().frame_page(&tip, frame)?;
                wal_index::append(&view, frame, &[page])
                    .map_err(|e| self.location.index_error(e))?;
            }
            let next = IndexHeader::from_tip(&tip, live.change.wrapping_add(1));
            wal_index::write_header(&view, &next).map_err(|e| self.location.index_error(e))?;
        }

        // Record that the commit is visible.
        let mut state = self.state.lock();
        state.visible = state.head;
        if let Some(tail) = &mut state.tail {
            tail.is_published = true;
        }
        self.save_for_next_daemon(&state);
        Ok(())
    }

    /// Advances `visible` if the writer of the head has published it. SQLite does that in the shared wal-index, without
    /// telling the daemon.
    pub(super) fn poll_wal_index(&self, state: &mut HistoryState) {
        if state.is_published() {
            return;
        }
        let Some(tip) = state.head.tip else { return };
        let live = self.wal().header_view().and_then(|view| self.wal().live_header(&view));
        if live.is_ok_and(|live| live.salts == tip.salts && live.max_frame >= tip.frame) {
            state.visible = state.head;
            self.save_for_next_daemon(state);
        }
    }

    /// The last frame of a committed or pending transaction that is not visible yet.
    fn unpublished_tip(&self) -> Result<Option<WalTip>, StoreError> {
        let state = self.state.lock();
        if let Some(tail) = state.tail {
            let needs_publishing = !tail.is_published && tail.stage != TailStage::Refused;
            return Ok(needs_publishing.then_some(tail.tip));
        }
        if state.is_published() {
            return Ok(None);
        }
        match state.head.tip {
            Some(tip) => Ok(Some(tip)),
            None => Err(self.location.invalid("an unpublished commit has no frames")),
        }
    }
}
