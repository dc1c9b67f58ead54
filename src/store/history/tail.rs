//! Tracks the *tail* of a database's WAL: the *pending commits*, which the Raft log has not accepted yet.
//!
//! Normally SQLite *publishes* a commit, by adding its frames to the wal-index, only after the Raft log has accepted
//! it. Two kinds of writers publish earlier: an application with write-behind, whose COMMIT returns at once, and a
//! *group* of writers that wait together for one log entry.
//!
//! [`History::add_pending`] adds a commit to the tail. The tail then ends in one of two ways:
//!
//! - The Raft log accepts it, and [`History::record_tail_committed`] makes it the *head*, the last committed transaction.
//! - It is undone by further frames that restore the committed pages ([`History::record_tail_undone`]). A group that is
//!   refused or times out is first *withdrawn* ([`History::withdraw_group`]), which remembers where its frames are.
//!
//! Each change is saved for the next daemon (`write_progress`). A *tip* is the last frame of a commit.

use super::History;
use super::progress::MainFile;
use crate::checksums::Preview;
use crate::error::StoreError;
use crate::state::{HistoryPoint, TailStage, WalTail};
use litefs_py_base::EntryId;
use litefs_py_logic::group::{WithdrawnGroup, WithdrawnProposal};
use litefs_py_logic::sqlite::WalTip;

impl History {
    /// The pending commits, if there are any.
    pub fn tail(&self) -> Option<WalTail> {
        self.state.lock().tail
    }

    /// Adds the commit in the frames from `first_frame` to `tip` to the tail. With write-behind, `epoch` identifies the
    /// run of the application that has made the commit. For a group it is [`WalTail::GROUP_EPOCH`].
    ///
    /// The caller does this before the COMMIT returns, so that the next daemon finds the commit after a crash. The WAL
    /// must have been restarted since a group was last withdrawn.
    pub fn add_pending(&self, epoch: u64, first_frame: u32, tip: WalTip) {
        let mut state = self.state.lock();
        state.withdrawn_group = None;
        // `base_frame` is the last frame before the tail. A tail that exists keeps its beginning and its stage.
        let (base_frame, stage) = match state.tail {
            Some(tail) => (tail.base_frame, tail.stage),
            None => (first_frame - 1, TailStage::Unsent),
        };
        let newest_first_frame = first_frame;
        state.tail = Some(WalTail {
            epoch,
            base_frame,
            newest_first_frame,
            tip,
            is_published: false,
            stage,
        });
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Stores whether the tail is unsent, proposed to the Raft log, or refused.
    pub fn set_tail_stage(&self, stage: TailStage) {
        let mut state = self.state.lock();
        if let Some(tail) = &mut state.tail {
            tail.stage = stage;
        }
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Advances the head, after the Raft log entry `entry` has committed the pending commits up to `tip`. Later ones
    /// remain as the tail.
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
        // A writer begins only after the previous commit is published, so a remaining tail proves that the head is.
        let is_head_published = state.tail.is_some() || tail.is_published;
        if is_head_published {
            state.visible = state.head;
        }
        self.write_progress(&state, MainFile::Unchanged);
        Ok(())
    }

    /// Drops the tail, after frames that end at `tip` have restored the committed pages. `tip` is `None` if no reader
    /// had seen the tail, so that no such frames were needed.
    pub(crate) fn record_tail_undone(&self, tip: Option<WalTip>) {
        let mut state = self.state.lock();
        state.tail = None;
        state.head.tip = tip.or(state.head.tip);
        state.visible = state.head;
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// The last group that was withdrawn, even if the WAL has been restarted since.
    pub fn withdrawn_group(&self) -> Option<WithdrawnGroup> {
        self.state.lock().withdrawn_group
    }

    /// Returns the frame before the first one of a pending or withdrawn group, and the last frame of that group.
    pub fn group_frames(&self) -> Option<(u32, u32)> {
        let state = self.state.lock();
        match state.tail.filter(WalTail::is_group) {
            Some(tail) => Some((tail.base_frame, tail.tip.frame)),
            None => state.withdrawn_group.map(|group| (group.base_frame, group.last_frame)),
        }
    }

    /// Begins to withdraw the group that is the tail: marks the tail as refused, and remembers the group's frames. The
    /// caller then appends the frames that undo it.
    pub fn withdraw_group(&self) {
        let mut state = self.state.lock();
        let Some(tail) = state.tail else { return };
        // If some of its commits were proposed already, the Raft log may still accept those.
        let proposal = match tail.stage {
            TailStage::Sent { id, tip } => {
                WithdrawnProposal::Undecided { id, last_frame: tip.frame }
            }
            TailStage::Unsent | TailStage::Refused => WithdrawnProposal::Refused,
        };
        let (salts, base_frame, last_frame) = (tail.tip.salts, tail.base_frame, tail.tip.frame);
        state.withdrawn_group = Some(WithdrawnGroup { salts, base_frame, last_frame, proposal });
        state.tail = Some(WalTail { stage: TailStage::Refused, ..tail });
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Stores what has become of those commits of the withdrawn group that had already been proposed to the Raft log.
    pub fn set_withdrawn_proposal(&self, proposal: WithdrawnProposal) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.proposal = proposal;
        }
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Drops the frames after `last_frame` from the withdrawn group. They never reached the wal-index, so no reader has
    /// seen them, and the next writer overwrites them.
    pub(crate) fn shorten_withdrawn_group(&self, last_frame: u32) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.last_frame = group.last_frame.min(last_frame);
        }
        self.write_progress(&state, MainFile::Unchanged);
    }
}
