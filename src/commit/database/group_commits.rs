//! Group commit: lets the commits of several connections share one entry of the Raft log, and with it one sync.
//!
//! Normally a COMMIT holds SQLite's write lock until the log has accepted or refused it, which is its *verdict*. So ten
//! waiting writers need ten round trips. A connection that has loaded this project's native library
//! (`src/native/connections.c`) can instead write its commit frame, release the lock, and wait for the verdict afterwards.
//! It does that with a special read of the WAL ([`super::group_reads`]). Such undecided commits are the *group*, and their
//! frames are the *tail* of the WAL.
//!
//! 1. [`Database::may_join_group`] decides whether a commit may join the group, or begin one.
//! 2. [`Database::add_to_group`] writes the commit frame, and calls `send_group` of [`super::group_proposals`], which
//!    proposes the commits to the log. One proposal is on its way at a time, and later commits wait for the next.
//! 3. If the log refuses them, or gives no verdict within [`PENDING_TIME_MAX`] ([`Database::end_long_waits`]), the
//!    group is *withdrawn* ([`Database::withdraw_group`]): the daemon appends frames that restore the committed pages.
//! 4. The group ends when its tail is committed or undone ([`Database::end_group`]).
//!
//! [`Database`] is one replicated database on this node. The state of its group is in two places:
//!
//! - `self.store`, the files on disk, keeps the [`WalTail`], which survives a restart. The tail follows `base_frame`,
//!   and its [`TailStage`] is `Unsent`, `Sent` (proposed up to the frame `tip`) or `Refused`.
//! - [`State`], the content of the database's mutex, has the [`CommitGroup`] with what is needed only in memory. It
//!   also has the *gate*, the state machine with the database's locks, whose `hold` is the holder of the write lock.
//!
//! A tail can also come from *write-behind*, another mode, in which a COMMIT returns without any wait for its verdict.
//! `self.shared.pending` has this node's changes of that mode. A group never shares a tail with them.
//!
//! Replies go into a [`Deferred`], which sends them when the mutex is released.

use std::sync::Arc;
use std::time::Duration;

use super::commit_frame_write::CommitFrameWrite;
use super::deferred::Deferred;
use super::group_reads::{INTERRUPT_INTERVAL, WaitingRequest};
use super::lifecycle::Database;
use super::state::State;
use crate::consensus::contact::SILENCE_MAX;
use crate::counters::count;
use crate::file_api::Errno;
use litefs_py_logic::gate::Event;
use litefs_py_store::{TailStage, WalTail};

/// A group is withdrawn when its oldest commit has waited this long, so that a lost quorum does not block readers. It
/// is the time without an answer after which the node considers the quorum lost.
const PENDING_TIME_MAX: Duration = SILENCE_MAX;

/// What the daemon keeps about a group in memory. Times are since the node's start.
#[derive(Default)]
pub struct CommitGroup {
    /// The reads of the WAL that wait for a verdict.
    pub(super) requests: Vec<WaitingRequest>,
    /// The commits of the proposal that is on its way. There is only one proposal at a time.
    pub(super) sent: Option<Commits>,
    /// The commits that have been made since that proposal.
    pub(super) unsent: Option<Commits>,
    /// The commits come from an earlier run of an application, whose handles are *fenced* (barred from writing). So
    /// they must not be proposed.
    pub is_fenced: bool,
    /// [`Database::end_long_waits`] is scheduled.
    is_timer_set: bool,
}

/// When, and by whom, some consecutive commits of a group were made.
pub(super) struct Commits {
    /// When the first of the commits was made.
    pub since: Duration,
    /// The processes that have made the commits.
    pub pids: Vec<u32>,
}

impl CommitGroup {
    fn oldest_commits(&self) -> Option<&Commits> {
        self.sent.as_ref().or(self.unsent.as_ref())
    }

    /// Adds commits to those that the next proposal will have.
    pub(super) fn add_commits(&mut self, commits: Commits) {
        match &mut self.unsent {
            Some(unsent) => {
                unsent.since = unsent.since.min(commits.since);
                unsent.pids.extend(commits.pids);
                unsent.pids.sort_unstable();
                unsent.pids.dedup();
            }
            None => self.unsent = Some(commits),
        }
    }
}

impl Database {
    /// The frames and stage of the group. It is `None` if the WAL has no tail, or if the tail belongs to write-behind.
    pub(super) fn group_tail(&self) -> Option<WalTail> {
        self.store.history().tail().filter(WalTail::is_group)
    }

    pub(super) fn has_group_commit(&self) -> bool {
        self.group_tail().is_some()
    }

    /// Whether the transaction that `write` completes may join a group, or begin one. If not, the caller takes the
    /// normal path, on which the COMMIT keeps the write lock until its verdict.
    ///
    /// If earlier write-behind commits are in the way, this also sends them, because the normal path will wait for them.
    pub(super) fn may_join_group(&self, state: &State, write: CommitFrameWrite<'_>) -> bool {
        if !self.is_eligible_for_group(state, write) {
            return false;
        }
        // A group is proposed at once, and must not overtake the changes that write-behind has answered already. Those
        // are commits, and changes of ordinary files ("records").
        let pending = &self.shared.pending;
        let earlier_commits = pending.flush_commits_preceding(self.name.as_str().as_bytes());
        let has_earlier_file_changes = || pending.has_records_preceding(&self.name);
        earlier_commits.is_none() && !has_earlier_file_changes()
    }

    /// Checks the conditions of [`Self::may_join_group`] that concern this database alone.
    fn is_eligible_for_group(&self, state: &State, write: CommitFrameWrite<'_>) -> bool {
        let transaction = write.transaction;
        // The native library sets these flags in the wal-index, for the connection that holds the write lock. Only a
        // connection that will ask for its verdict afterwards may be answered early.
        let Some(writer) = self.store.wal().writer_flags().filter(|writer| writer.awaits_verdict)
        else {
            return false;
        };
        let tail = self.store.history().tail();
        // Find the frame after which the next proposal will begin.
        let next_base_frame = match tail {
            // A new group pays only if other writers are queuing.
            None if writer.has_waiters => transaction.first_frame - 1,
            Some(tail) if tail.is_group() => match tail.stage {
                TailStage::Sent { tip, .. } => tip.frame,
                _ => tail.base_frame,
            },
            // Nobody is queuing, or the tail belongs to write-behind.
            _ => return false,
        };
        let proposal_bytes =
            u64::from(transaction.last_frame - next_base_frame) * u64::from(transaction.page_size);
        // A transaction of more than `staged_above` bytes travels as a separate file. A group cannot do that, and has
        // to fit into its log entry.
        proposal_bytes <= self.shared.settings.current().staged_above
            && !state.group_commit.is_fenced
            // These are the conditions of any tail, such as that the transaction changes a page.
            && self.may_join_tail(state, transaction)
            // A deletion or a checkpoint, for example, may be waiting for the tail to end.
            && !self.shared.pending.is_suspended(&self.name)
            // The next writer reads page 1 before it has the write lock, and must not see an undecided schema there.
            && write.changes_only_counters_of_first_page(&self.store)
    }

    /// Performs the write that completes a transaction, which belongs to the group from then on. Returns the number of
    /// bytes written.
    pub(super) fn add_to_group(
        self: &Arc<Self>,
        state: &mut State,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        // A tail's epoch names the run of the application that made it with write-behind. No run has `GROUP_EPOCH`.
        let written = self.add_to_tail(state, WalTail::GROUP_EPOCH, write, deferred)?;
        // This sets a flag in the wal-index, which tells the writer's native library that it has to ask for a verdict.
        let has_group = true;
        self.store.wal().announce_group(has_group);
        let writer_pid = state.gate.hold.iter().map(|hold| hold.pid).collect();
        state.group_commit.add_commits(Commits { since: self.shared.now(), pids: writer_pid });
        self.send_group(state, deferred);
        self.set_group_timer(state);
        Ok(written)
    }

    /// Withdraws the group. The commits that were already proposed may still be accepted by the log, and all others fail.
    pub(super) fn withdraw_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        tracing::info!(database = %self.name, "a group of commits is withdrawn, because no quorum has accepted it");
        count(&self.shared.counters.refused);
        (state.group_commit.sent, state.group_commit.unsent) = (None, None);
        self.store.history().withdraw_group();
        // The gate treats it like any refused tail, and starts the task that appends the restoring frames.
        self.step_gate(state, Event::TailRefused, deferred);
    }

    /// Resets the group's state, and clears the flag in the wal-index that tells writers of a group. Call it when the
    /// tail is committed or undone.
    pub(super) fn end_group(&self, state: &mut State) {
        state.group_commit.is_fenced = false;
        let has_group = false;
        self.store.wal().announce_group(has_group);
    }

    /// Schedules [`Self::end_long_waits`], if commits or requests are waiting and it is not scheduled yet.
    pub(super) fn set_group_timer(&self, state: &mut State) {
        let group = &mut state.group_commit;
        let is_needed = group.oldest_commits().is_some() || !group.requests.is_empty();
        if is_needed && !group.is_timer_set {
            group.is_timer_set = true;
            self.run_after(INTERRUPT_INTERVAL, |this| {
                this.with_state(|state, deferred| this.end_long_waits(state, deferred));
            });
        }
    }

    /// Withdraws a group that has waited for too long, and ends the reads that need not or must not wait any more.
    fn end_long_waits(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let now = self.shared.now();
        if state
            .group_commit
            .oldest_commits()
            .is_some_and(|oldest| oldest.since + PENDING_TIME_MAX <= now)
        {
            self.withdraw_group(state, deferred);
        }
        self.answer_group_requests(state, deferred);
        state.group_commit.interrupt_old_requests(now, deferred);
        state.group_commit.is_timer_set = false;
        self.set_group_timer(state);
    }
}
