//! Tracks the *tail* of a database's WAL: the *pending commits*, which the Raft log has not accepted yet.
//!
//! Normally SQLite *publishes* a commit, by adding its frames to the wal-index, only after the Raft log has accepted
//! it. Two kinds of writers publish earlier: an application with write-behind, whose COMMIT returns at once, and a
//! *group* of writers that wait together for one log entry.
//!
//! [`History::add_pending`] adds a commit to the tail. The tail then ends in one of two ways:
//!
//! - The Raft log accepts it ([`History::record_tail_committed`]).
//! - It is undone by further frames that restore the committed pages ([`History::record_tail_undone`]).
//!
//! Both update `head`, the last committed transaction, and `visible`, the last committed one that is published. A *tip*
//! is the last frame of a commit. Each change is saved, so that the next daemon finds it after a restart.

use super::History;
use crate::checksums::Preview;
use crate::error::StoreError;
use crate::state::{HistoryPoint, TailStage, WalTail};
use litefs_py_base::EntryId;
use litefs_py_logic::sqlite::WalTip;

impl History {
    /// The pending commits, if there are any.
    pub fn tail(&self) -> Option<WalTail> {
        self.state.lock().tail
    }

    /// Adds the commit in the frames from `first_frame` to `tip` to the tail. With write-behind, `epoch` identifies the
    /// run of the application that has made the commit. For a group it is [`WalTail::GROUP_EPOCH`].
    ///
    /// The caller does this before the COMMIT returns, so that the next daemon finds the commit after a crash. If a
    /// group was undone before, the WAL must have been restarted since, because its readers need its record until then.
    pub fn add_pending(&self, epoch: u64, first_frame: u32, tip: WalTip) {
        let mut state = self.state.lock();
        // The frames of a group that was undone have gone with the restart of the WAL.
        state.withdrawn_group = None;
        // `base_frame` is the last frame before the tail. A tail that exists keeps its beginning and its stage.
        let (base_frame, stage) = match state.tail {
            Some(tail) => (tail.base_frame, tail.stage),
            None => (first_frame - 1, TailStage::Unsent),
        };
        state.tail = Some(WalTail {
            epoch,
            base_frame,
            newest_first_frame: first_frame,
            tip,
            // The flag is about the newest commit only, whose writer publishes it after this call.
            is_published: false,
            stage,
        });
        self.save_for_next_daemon(&state);
    }

    /// Stores whether the tail is unsent, sent to the Raft log, or refused.
    pub fn set_tail_stage(&self, stage: TailStage) {
        let mut state = self.state.lock();
        if let Some(tail) = &mut state.tail {
            tail.stage = stage;
        }
        self.save_for_next_daemon(&state);
    }

    /// Advances the head, after the Raft log entry `entry` has committed the pending commits up to `tip`. Later ones
    /// remain as the tail. `preview` has the position, the size and the page checksums after the committed ones.
    pub fn record_tail_committed(
        &self,
        preview: &Preview,
        entry: EntryId,
        tip: WalTip,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let tail = state.tail.ok_or_else(|| self.location.invalid("it has no pending commit"))?;
        self.check_base(&state, preview.base)?;
        state.update_checksums(&|| self.location.directory(), preview);
        let Preview { position, pages, .. } = *preview;
        state.head = HistoryPoint { entry, position, pages, tip: Some(tip) };
        let rest = WalTail { base_frame: tip.frame, stage: TailStage::Unsent, ..tail };
        state.tail = if tip.frame < tail.tip.frame { Some(rest) } else { None };
        // A writer begins only after the previous commit is published. So if a later commit remains, the head is published.
        let is_head_published = state.tail.is_some() || tail.is_published;
        if is_head_published {
            state.visible = state.head;
        }
        self.save_for_next_daemon(&state);
        Ok(())
    }

    /// Drops the tail, after frames that end at `tip` have restored the committed pages. `tip` is `None` if no reader
    /// had seen the tail, so that no such frames were needed.
    pub(crate) fn record_tail_undone(&self, tip: Option<WalTip>) {
        let mut state = self.state.lock();
        state.tail = None;
        state.head.tip = tip.or(state.head.tip);
        state.visible = state.head;
        self.save_for_next_daemon(&state);
    }
}
