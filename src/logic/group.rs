//! Decides when a program may learn of commits that were made as a *group commit*
//! ([decision](../../docs/internals/decisions/group-commits.md)).
//!
//! Normally a COMMIT keeps SQLite's write lock until the Raft log has given its *verdict*: accepted or refused. So
//! each writer costs a round trip to the other nodes. A group commit lets several writers share one:
//!
//! 1. A commit goes into the WAL and the wal-index at once, and its program releases the write lock. The next writer
//!    does the same. These commits are the *group*, and their frames are *pending*.
//! 2. No program may learn of them yet. So the daemon, which serves the files through FUSE, holds back each read of a
//!    pending frame, and the system call with which each COMMIT ends. The next writer may read those frames, and waits
//!    only before its program would see a row from them, or after a rollback. For each such [`FrameRequest`], the daemon
//!    asks [`GroupProgress::answer`] whether to answer.
//! 3. The daemon proposes the commits to the log. When the log accepts them, the requests succeed.
//!
//! If the log refuses the proposal, or does not decide in time, the group is *withdrawn*: the daemon appends frames
//! that undo it. A reader whose snapshot includes the group gets the last committed pages in place of the group's
//! frames, so reads go on without a quorum. A proposal that was only late may still be accepted afterwards, which
//! [`WithdrawnProposal`] tracks.
//!
//! A commit that changes the first page has to pass [`may_join_group`].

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
    /// The last frame of the group.
    pub last_frame: u32,
    pub proposal: WithdrawnProposal,
}

/// The fate of the proposal that was on its way to the log when its group was withdrawn. The proposal may have only the
/// first commits of the group, up to the variant's own `last_frame`. The later ones were never proposed, and have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum WithdrawnProposal {
    /// Nothing was proposed, or the log has refused the proposal.
    #[serde(rename = "Refused")]
    NotCommitted,
    /// The proposal `id` has no verdict yet.
    Undecided { id: TransactionId, last_frame: u32 },
    /// The configured timeout has passed without a verdict. The programs get an error, although the log may still
    /// accept their commits.
    Indeterminate,
    /// The log has accepted the proposal as the entry `index`. The group was undone in the WAL, so this node applies
    /// that entry like a transaction of another node.
    Accepted { index: u64, last_frame: u32 },
}

/// Why a program asks about a frame. All but `Read` come from the project's library within the program's SQLite.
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
pub enum FrameAnswer {
    Wait,
    Proceed,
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
    pub fn answer(&self, request: FrameRequest, frame: u32) -> FrameAnswer {
        let has_frame =
            |group: &WithdrawnGroup| (group.base_frame + 1..=group.last_frame).contains(&frame);
        let Some(withdrawn) = self.withdrawn.filter(has_frame) else {
            // The usual case: the frame was not withdrawn, so it is either pending or committed.
            let is_pending = self.pending.as_ref().is_some_and(|frames| frames.contains(&frame));
            return if is_pending { FrameAnswer::Wait } else { FrameAnswer::Proceed };
        };
        match (request, withdrawn.proposal) {
            // The program has withdrawn pages in its cache. SQLite drops those only when it finds that the wal-index
            // has changed (`pagerBeginReadTransaction`), so the program waits until the undoing frames are there.
            (FrameRequest::Rollback, _) if !self.is_undone => FrameAnswer::Wait,
            // This COMMIT was proposed and may still be accepted, so its result is not known yet.
            (FrameRequest::Commit, WithdrawnProposal::Undecided { last_frame, .. })
                if frame <= last_frame =>
            {
                FrameAnswer::Wait
            }
            (FrameRequest::Commit, WithdrawnProposal::Accepted { index, last_frame })
                if frame <= last_frame =>
            {
                // The program has to see its own rows when COMMIT returns.
                let is_visible = index <= self.visible_index;
                if is_visible { FrameAnswer::Proceed } else { FrameAnswer::Wait }
            }
            _ => FrameAnswer::Withdrawn,
        }
    }
}

/// Whether a commit that changes the database's first page from `before` to `after` may join a group. The next writer
/// reads that page before it has the write lock, and so before the verdict, which is safe only if the page tells it
/// nothing of the commit's content, such as a new schema. So the database may only grow, and the page may differ only in
/// the counters and the free list of its header ("Database File Format", 1.3).
pub fn may_join_group(before: &[u8], after: &[u8]) -> bool {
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
            may_join_group(&before, &after)
        };
        assert!([27, 29, 31, 35, 39, 95].into_iter().all(|at| with(at, 7)));
        assert!(!with(30, 0), "it shrinks");
        assert!(!with(43, 7), "the schema cookie");
        assert!(!with(63, 7), "user_version");
        assert!(!with(511, 7), "a row of the schema");
    }
}
