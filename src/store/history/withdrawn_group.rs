//! Remembers the last *group commit* that was withdrawn.
//!
//! The commits of a group are in the WAL, as its *tail*, while their writers wait together for one entry of the Raft log.
//! If the log refuses that entry, or does not decide in time, the group is *withdrawn*:
//!
//! 1. [`History::withdraw_group`] records its frames, and the caller appends further frames that undo it.
//! 2. Readers whose snapshot includes the group get the committed pages in place of the recorded frames. So the record
//!    outlives the tail, and is needed until the WAL is restarted.
//! 3. A late verdict goes into the record, for the waiting writers ([`History::set_withdrawn_proposal`]). If the log has
//!    accepted the entry after all, this node applies it like a transaction of another node.

use super::History;
use crate::state::{TailStage, WalTail};
use litefs_py_logic::group::{WithdrawnGroup, WithdrawnProposal};

impl History {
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
            TailStage::Unsent | TailStage::Refused => WithdrawnProposal::NotCommitted,
        };
        let (salts, base_frame, last_frame) = (tail.tip.salts, tail.base_frame, tail.tip.frame);
        state.withdrawn_group = Some(WithdrawnGroup { salts, base_frame, last_frame, proposal });
        state.tail = Some(WalTail { stage: TailStage::Refused, ..tail });
        self.save_for_next_daemon(&state);
    }

    /// Stores what has become of those commits of the withdrawn group that had already been proposed to the Raft log.
    pub fn set_withdrawn_proposal(&self, proposal: WithdrawnProposal) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.proposal = proposal;
        }
        self.save_for_next_daemon(&state);
    }

    /// Drops the frames after `last_frame` from the withdrawn group. They never reached the wal-index, so no reader has
    /// seen them, and the next writer overwrites them.
    pub(crate) fn shorten_withdrawn_group(&self, last_frame: u32) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.last_frame = group.last_frame.min(last_frame);
        }
        self.save_for_next_daemon(&state);
    }
}
