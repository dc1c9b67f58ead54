//! Decides when a program may learn of commits that were made as a *group commit*
//! ([decision](../../docs/internals/decisions/group-commits.md)).
//!
//! Normally a COMMIT keeps SQLite's write lock until the Raft log has given its *verdict*: accepted or refused. The
//! commits of a group are in the WAL and in the wal-index before that, so the next writer need not wait. Their programs
//! wait after they have released the write lock, and whoever reads one of their WAL frames waits too. For each such
//! request, the daemon asks [`GroupProgress::verdict`] whether it can be answered yet.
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
    /// The salts of the WAL that has the frames.
    pub salts: Salts,
    /// The last committed frame before the group.
    pub base_frame: u32,
    pub last_frame: u32,
    pub proposal: WithdrawnProposal,
}

/// What the log says about the commits that had already been proposed when their group was withdrawn. Those end with
/// the frame `last_frame`, and the later commits of the group have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum WithdrawnProposal {
    /// None was proposed, or the log has refused them.
    Refused,
    /// The proposal `id` has no verdict yet.
    Undecided { id: TransactionId, last_frame: u32 },
    /// The operator's timeout has passed, so their programs get an error although the log may still accept them.
    Indeterminate,
    /// The log has accepted them as the entry `index`, which this node applies like another node's.
    Accepted { index: u64, last_frame: u32 },
}

/// Why a program asks about a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FrameRequest {
    /// The program reads the frame.
    Read,
    /// The program's COMMIT ends with the frame, and waits for its result.
    Commit,
    /// The program holds the write lock, and is about to see rows of the commits up to the frame.
    Query,
    /// The program has released the write lock without a commit, and has cached pages of the commits up to the frame.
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

/// The state of the group commits in one database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct GroupProgress {
    /// The frames that wait for their verdict.
    pub pending: Option<RangeInclusive<u32>>,
    /// A group that was withdrawn since the WAL's last restart.
    pub withdrawn: Option<WithdrawnGroup>,
    /// Whether the wal-index has the frames that undo the withdrawn group.
    pub is_undone: bool,
    /// The last entry of the log that a new reader sees.
    pub visible_index: u64,
}

impl GroupProgress {
    /// Decides whether a request about this frame succeeds, fails or has to wait.
    pub fn verdict(&self, request: FrameRequest, frame: u32) -> FrameVerdict {
        let has_frame =
            |group: &WithdrawnGroup| (group.base_frame + 1..=group.last_frame).contains(&frame);
        let Some(withdrawn) = self.withdrawn.filter(has_frame) else {
            let is_pending = self.pending.as_ref().is_some_and(|frames| frames.contains(&frame));
            return if is_pending { FrameVerdict::Undecided } else { FrameVerdict::Committed };
        };
        match (request, withdrawn.proposal) {
            // SQLite drops its cached pages only when it finds that the wal-index has changed
            // (`pagerBeginReadTransaction`).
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

/// Whether a commit that changes the database's first page from `before` to `after` may join a group. The next writer
/// reads that page before it has the write lock. So the database may only grow, and the page may differ only in the
/// counters of its header ("Database File Format", 1.3).
pub fn changes_only_counters(before: &[u8], after: &[u8]) -> bool {
    const PAGE_COUNT: std::ops::Range<usize> = 28..32;
    // Bytes 24 to 39 are the change counter, the page count and the free list, and 92 to 99 the version numbers.
    let fixed = [0..24, 40..92, 100..before.len()];
    // The page count is big-endian, so its bytes compare like the number.
    fixed.into_iter().all(|range| before.get(range.clone()) == after.get(range))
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
