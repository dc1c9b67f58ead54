//! Decides when a program may learn of the commits of a *group*
//! ([decision](../../docs/internals/decisions/group-commits.md)).
//!
//! The commits of a group are in the WAL and in the wal-index before the log has them, so that the next writer need not wait.
//! Their programs wait after they have released the write lock, and whoever reads one of their frames waits too.
//!
//! A group that the log refuses, or does not decide in time, is *withdrawn*: further frames undo it, and a reader whose
//! snapshot has it gets the committed pages in place of its frames. So reads go on without a quorum.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::sqlite::Salts;
use litefs_py_base::TransactionId;

/// The frames of a group that has been withdrawn. They stay in the WAL until that is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WithdrawnGroup {
    pub salts: Salts,
    /// The last committed frame before them.
    pub base_frame: u32,
    pub last_frame: u32,
    pub proposal: WithdrawnProposal,
}

/// What the log says of the commits that had been proposed when their group was withdrawn. They end with `last_frame`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum WithdrawnProposal {
    /// None was proposed, or the log has refused them.
    Refused,
    Undecided {
        id: TransactionId,
        last_frame: u32,
    },
    /// The operator's timeout has passed, so their programs get an error although the log may still accept them.
    Indeterminate,
    /// They are the entry `index`, which this node applies like another node's.
    Accepted {
        index: u64,
        last_frame: u32,
    },
}

/// Why a program asks about a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FrameRequest {
    /// It reads the frame.
    Read,
    /// Its COMMIT ends with the frame.
    Commit,
    /// It holds the write lock, and is about to see rows of the commits up to the frame.
    Query,
    /// It has released the write lock without a commit, and has cached pages of the commits up to the frame.
    Rollback,
}

/// The answer to a [`FrameRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FrameVerdict {
    /// The request waits.
    Undecided,
    Committed,
    /// A read gets the committed page instead. Any other request fails.
    Withdrawn,
}

/// How far the group of one database has come.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct GroupProgress {
    /// The frames that wait for their verdict.
    pub pending: Option<RangeInclusive<u32>>,
    /// A group that was withdrawn since the WAL's last restart.
    pub withdrawn: Option<WithdrawnGroup>,
    /// Whether the wal-index has the frames that undo it.
    pub is_undone: bool,
    /// The last entry of the log that a new reader sees.
    pub visible_index: u64,
}

impl GroupProgress {
    pub fn verdict(&self, request: FrameRequest, frame: u32) -> FrameVerdict {
        let has_frame = |it: &WithdrawnGroup| (it.base_frame + 1..=it.last_frame).contains(&frame);
        let Some(withdrawn) = self.withdrawn.filter(has_frame) else {
            let is_pending = self.pending.as_ref().is_some_and(|frames| frames.contains(&frame));
            return if is_pending { FrameVerdict::Undecided } else { FrameVerdict::Committed };
        };
        match (request, withdrawn.proposal) {
            // SQLite drops its cached pages only when it finds that the wal-index has changed (`pagerBeginReadTransaction`).
            (FrameRequest::Rollback, _) if !self.is_undone => FrameVerdict::Undecided,
            (FrameRequest::Commit, WithdrawnProposal::Undecided { last_frame, .. })
                if frame <= last_frame =>
            {
                FrameVerdict::Undecided
            }
            (FrameRequest::Commit, WithdrawnProposal::Accepted { index, last_frame })
                if frame <= last_frame =>
            {
                // The program has to see its own rows when COMMIT returns.
                let is_visible = index <= self.visible_index;
                if is_visible { FrameVerdict::Committed } else { FrameVerdict::Undecided }
            }
            _ => FrameVerdict::Withdrawn,
        }
    }
}

/// Whether a commit that replaces the first page may join a group. The next writer reads that page before it has the write lock.
/// So the database may only grow, and the page may differ only in the counters of its header ("Database File Format", 1.3).
pub fn changes_only_counters(before: &[u8], after: &[u8]) -> bool {
    const PAGE_COUNT: std::ops::Range<usize> = 28..32;
    [0..24, 40..92, 100..before.len()].into_iter().all(|it| before.get(it.clone()) == after.get(it))
        && before.get(PAGE_COUNT) <= after.get(PAGE_COUNT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_may_grow_the_database_but_not_shrink_it_or_change_its_schema() {
        let mut before = [0; 512];
        before[30] = 1;
        let with = |at: usize, byte| {
            let mut after = before;
            after[at] = byte;
            changes_only_counters(&before, &after)
        };
        assert!([27, 29, 31, 35, 39, 95].into_iter().all(|at| with(at, 7)));
        assert!(!with(30, 0), "it shrinks");
        assert!(!with(43, 7), "the schema cookie");
        assert!(!with(63, 7), "user_version");
        assert!(!with(511, 7), "a row of the schema");
    }
}
