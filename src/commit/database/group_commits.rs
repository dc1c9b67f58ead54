//! Group commit: lets the commits of several connections share one entry of the Raft log, and with it one sync.
//!
//! Normally a COMMIT holds SQLite's write lock until the log has accepted or refused it, which is its *verdict*. So ten
//! waiting writers need ten round trips. A connection that has loaded this project's native library
//! (`src/native/connections.c`) can instead write its commit frame, release the lock, and wait for the verdict afterwards
//! ([`super::group_reads`]). Such undecided commits are the *group*, and their frames are the *tail* of the WAL.
//!
//! Only one proposal is on its way at a time, so the next one has all commits that were made meanwhile. The store keeps
//! the group's [`TailStage`], which survives a restart:
//!
//! | Stage | Meaning | What follows |
//! |---|---|---|
//! | `Unsent` | No proposal is on its way. | [`Database::send_group`] proposes all commits as one transaction. |
//! | `Sent` | The commits up to some frame are proposed. | [`Database::on_group_outcome`] |
//! | `Refused` | The group is *withdrawn*. | The daemon appends frames that restore the committed pages. |
//!
//! A group is withdrawn if the log refuses it, or gives no verdict within [`PENDING_TIME_MAX`]. A proposal that was sent
//! before may still be accepted, and is then applied from the log like another node's transaction.
//!
//! The *gate* is the state machine with the database's locks. Replies go into a [`Deferred`], which sends them when the
//! database's mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::deferred::Deferred;
use super::group_reads::{INTERRUPT_INTERVAL, WaitingRequest};
use super::lifecycle::Database;
use super::locking;
use super::ltx_builder::{LtxBuilder, PageSource};
use super::staging::payload_bytes;
use super::state::State;
use super::tail::CommitFrameWrite;
use crate::consensus::contact::SILENCE_MAX;
use crate::consensus::propose::{self, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use crate::counters::count;
use crate::file_api::Errno;
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::cluster::{Command, Commit, Refusal, Verdict};
use litefs_py_logic::gate::{Event, Tail};
use litefs_py_logic::group::WithdrawnProposal;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::{Preview, TailStage, WalTail};

/// A group is withdrawn when its oldest commit has waited this long, so that a lost quorum does not block readers. It
/// is the time without an answer after which the node considers the quorum lost.
const PENDING_TIME_MAX: Duration = SILENCE_MAX;

/// What the daemon keeps about a group in memory. Times are since the node's start.
#[derive(Default)]
pub struct CommitGroup {
    /// The reads of the WAL that wait for a verdict.
    pub(super) requests: Vec<WaitingRequest>,
    /// The commits of the proposal that is on its way.
    sent: Option<Commits>,
    /// The commits that have been made since that proposal.
    unsent: Option<Commits>,
    /// The commits come from an earlier run of an application, whose handles are *fenced* (barred from writing). So
    /// they must not be proposed.
    pub is_fenced: bool,
    /// [`Database::end_long_waits`] is scheduled.
    is_timer_set: bool,
}

/// When, and by whom, some consecutive commits of a group were made.
struct Commits {
    /// When the first of the commits was made.
    since: Duration,
    /// The processes that have made the commits.
    pids: Vec<u32>,
}

impl CommitGroup {
    fn oldest_commits(&self) -> Option<&Commits> {
        self.sent.as_ref().or(self.unsent.as_ref())
    }

    /// Adds commits to those that the next proposal will have.
    fn add_commits(&mut self, commits: Commits) {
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
    /// The range and stage of the group's frames. It is `None` if the WAL has no tail, or if the tail belongs to
    /// write-behind, the other feature that makes commits pending.
    pub(super) fn group_tail(&self) -> Option<WalTail> {
        self.store.history().tail().filter(WalTail::is_group)
    }

    pub(super) fn has_group_commit(&self) -> bool {
        self.group_tail().is_some()
    }

    /// Whether the transaction that `write` completes may join a group, or begin one. If not, the caller takes the
    /// normal path, on which the COMMIT keeps the write lock until its verdict.
    pub(super) fn joins_group(&self, state: &State, write: CommitFrameWrite<'_>) -> bool {
        let CommitFrameWrite { transaction, offset, data } = write;
        // The native library sets these flags in the wal-index, for the connection that holds the write lock.
        let Some(writer) = self.store.wal().writer().filter(|writer| writer.awaits_verdict) else {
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
        // A transaction above `staged_above` would travel as a separate file, and a group has to fit into its entry.
        let is_eligible = proposal_bytes <= self.shared.settings.current().staged_above
            && !state.group_commit.is_fenced
            && self.may_join_tail(state, transaction)
            // A deletion or a checkpoint, for example, may be waiting for the tail to end.
            && !self.shared.pending.is_suspended(&self.name)
            // The next writer reads page 1 before it has the write lock, so that page may differ only in its counters.
            && PageSource::Withheld { transaction, offset, data }.changes_only_counters(&self.store);
        if !is_eligible {
            return false;
        }
        // A group is proposed at once, and would overtake earlier write-behind commits or changes of ordinary files. Such
        // commits are sent now, because the normal path is going to wait for them.
        let earlier_commits =
            self.shared.pending.flush_commits_preceding(self.name.as_str().as_bytes());
        earlier_commits.is_none() && !self.shared.pending.has_records_preceding(&self.name)
    }

    /// Performs the write that completes a transaction, which belongs to the group from then on. Returns the number of
    /// bytes written.
    pub(super) fn add_to_group(
        self: &Arc<Self>,
        state: &mut State,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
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

    /// Proposes the commits of the group, unless an earlier proposal has no verdict yet.
    fn send_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(tail) = self.group_tail().filter(|tail| tail.stage == TailStage::Unsent) else {
            return;
        };
        state.group_commit.sent = state.group_commit.unsent.take();
        let pids =
            state.group_commit.sent.iter().flat_map(|sent| sent.pids.clone()).collect::<Vec<_>>();
        let this = Arc::clone(self);
        // A program whose lock on an ordinary file has expired must not commit: another node may be doing its work.
        let has_lost_lock =
            move || pids.iter().any(|pid| locking::has_lost_lock(&this.storage, *pid));
        let may_propose = !state.group_commit.is_fenced && !has_lost_lock();
        let built = if may_propose { self.build_group(tail.base_frame, tail.tip) } else { None };
        let Some((preview, make_commit)) = built else {
            return self.withdraw_group(state, deferred);
        };
        let make_command = |id| {
            // The id is stored before the log can accept it, so that a restarted daemon can ask for its verdict.
            self.store.history().set_tail_stage(TailStage::Sent { id, tip: tail.tip });
            Command::Commit(make_commit(id))
        };
        let limit =
            WaitLimit { has_lost_lock: Some(Arc::new(has_lost_lock)), ..self.group_wait_limit() };
        // With `submit_external`, an accepted transaction is applied from the log unless the callback has recorded it
        // in the files. That is needed if the group is withdrawn before its verdict.
        self.shared.proposer.submit_external(
            make_command,
            limit,
            self.group_outcome_callback(Some(preview)),
        );
    }

    /// Encodes the frames after `base_frame` up to `tip` as one transaction. Returns the database's new checksums,
    /// which the store adopts if the log accepts the transaction, and a function that makes the log's command for a
    /// given id. Returns `None` if the frames cannot be read or encoded.
    fn build_group(
        &self,
        base_frame: u32,
        tip: WalTip,
    ) -> Option<(Preview, impl FnOnce(TransactionId) -> Commit + use<>)> {
        let frames = self.store.tail().latest_frames(base_frame, tip);
        // `errno` is called only because it logs the error.
        let frames = frames.inspect_err(|error| _ = self.storage.error_log().errno(error)).ok()?;
        let (source, base) = (PageSource::Pending(&frames), self.store.head());
        let builder = LtxBuilder { storage: &self.storage, source, base, keeps_time: false };
        let built = builder.build().ok()??;
        let (database, incarnation) = (self.name.clone(), self.store.incarnation());
        let (new, page_size, pages, payload) =
            (built.new, built.page_size, built.pages, built.payload);
        self.shared.counters.committed_bytes.fetch_add(payload_bytes(&payload), Ordering::Relaxed);
        let make_commit =
            move |id| Commit { id, database, incarnation, base, new, page_size, pages, payload };
        Some((built.preview, make_commit))
    }

    /// Only the operator's timeout ends the wait for a group's verdict, because the group has no single caller.
    fn group_wait_limit(&self) -> WaitLimit {
        WaitLimit { timeout: self.shared.settings.current().commit_timeout, ..WaitLimit::NONE }
    }

    /// Returns the callback for the outcome of a group's proposal. `preview` comes from [`Self::build_group`]. It is
    /// `None` for a proposal whose group was already withdrawn when this daemon took over.
    fn group_outcome_callback(self: &Arc<Self>, preview: Option<Preview>) -> OnEvent {
        let this = Arc::clone(self);
        Box::new(move |id, event| {
            this.with_state(|state, deferred| {
                this.on_group_outcome(state, id, event, preview.as_ref(), deferred);
                if state.gate.tail == Tail::Empty {
                    this.end_group(state);
                }
                this.answer_group_requests(state, deferred);
            });
        })
    }

    /// Acts on what the proposer reports about the proposal `id`.
    fn on_group_outcome(
        self: &Arc<Self>,
        state: &mut State,
        id: TransactionId,
        event: propose::Event,
        preview: Option<&Preview>,
        deferred: &mut Deferred,
    ) {
        // `tip` is the end of the proposed frames.
        let tip = match self.group_tail().map(|tail| tail.stage) {
            Some(TailStage::Sent { id: sent_id, tip }) if sent_id == id => tip,
            // The group has been withdrawn since the proposal.
            _ => return self.record_withdrawn_outcome(id, event),
        };
        match (event, preview) {
            // The commits that were made meanwhile are proposed next.
            (
                propose::Event::Verdict { verdict: Verdict::Accepted { index, .. }, entry, .. },
                Some(preview),
            ) => {
                if let Some(sent) = state.group_commit.sent.take() {
                    self.note_commit_wait(self.shared.now().saturating_sub(sent.since));
                }
                self.accept_tail(state, preview, EntryId { index, ..entry }, tip, deferred);
                self.send_group(state, deferred);
            }
            // The proposal was given up before it reached the log, so all commits are proposed anew.
            (
                propose::Event::Verdict { verdict: Verdict::Refused(Refusal::Abandoned), .. },
                Some(_),
            ) => {
                if let Some(sent) = state.group_commit.sent.take() {
                    state.group_commit.add_commits(sent);
                }
                self.store.history().set_tail_stage(TailStage::Unsent);
                self.send_group(state, deferred);
            }
            // The proposal is refused, or has timed out.
            _ => {
                self.withdraw_group(state, deferred);
                self.record_withdrawn_outcome(id, event);
            }
        }
    }

    /// Stores the outcome of the proposal `id`, whose group is withdrawn. The COMMITs in that proposal are still
    /// waiting, and succeed if the log has accepted it after all.
    fn record_withdrawn_outcome(&self, id: TransactionId, event: propose::Event) {
        let history = self.store.history();
        let Some(WithdrawnProposal::Undecided { id: withdrawn_id, last_frame }) =
            history.withdrawn_group().map(|withdrawn| withdrawn.proposal)
        else {
            return;
        };
        if withdrawn_id == id {
            history.set_withdrawn_proposal(match event {
                propose::Event::Verdict { verdict: Verdict::Accepted { index, .. }, .. } => {
                    WithdrawnProposal::Accepted { index, last_frame }
                }
                propose::Event::TimedOut => WithdrawnProposal::Indeterminate,
                _ => WithdrawnProposal::Refused,
            });
        }
    }

    /// Withdraws the group. The gate then starts the task that appends the restoring frames. The commits that were
    /// already proposed may still be accepted by the log, and all others fail.
    fn withdraw_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        tracing::info!(database = %self.name, "a group of commits is withdrawn, because no quorum has accepted it");
        count(&self.shared.counters.refused);
        (state.group_commit.sent, state.group_commit.unsent) = (None, None);
        self.store.history().withdraw_group();
        self.step_gate(state, Event::TailRefused, deferred);
    }

    /// Resets the group's state, and clears the flag in the wal-index that tells writers of a group. Call it when the
    /// tail is committed or undone.
    pub(super) fn end_group(&self, state: &mut State) {
        state.group_commit.is_fenced = false;
        let has_group = false;
        self.store.wal().announce_group(has_group);
    }

    /// Continues with the group that the previous daemon has left. Call it before the log is replayed.
    pub(crate) fn resume_group(self: &Arc<Self>) {
        let ask_for_verdict = |id, preview| {
            let (name, on_event) = (Some(self.name.clone()), self.group_outcome_callback(preview));
            self.shared.proposer.ask_for_old_verdict(id, name, self.group_wait_limit(), on_event);
        };
        self.with_state(|state, deferred| {
            if let Some(tail) = self.group_tail() {
                // The times and processes of the commits were not stored.
                let inherited_commits =
                    || Some(Commits { since: self.shared.now(), pids: Vec::new() });
                // A handle is fenced if it belongs to an old instance of its application.
                state.group_commit.is_fenced = !state.handles.fenced().is_empty();
                match tail.stage {
                    TailStage::Unsent => {
                        state.group_commit.unsent = inherited_commits();
                        self.send_group(state, deferred);
                    }
                    TailStage::Sent { id, tip } => {
                        state.group_commit.sent = inherited_commits();
                        state.group_commit.unsent =
                            if tip == tail.tip { None } else { inherited_commits() };
                        // The transaction is encoded again only for its checksums, and is not proposed again.
                        match self.build_group(tail.base_frame, tip) {
                            Some((preview, _)) => return ask_for_verdict(id, Some(preview)),
                            None => self.withdraw_group(state, deferred),
                        }
                    }
                    // The group was withdrawn, and its frames are not undone yet.
                    TailStage::Refused => self.step_gate(state, Event::TailRefused, deferred),
                }
            }
            // The proposal of a withdrawn group may still lack its verdict.
            let proposal = self.store.history().withdrawn_group().map(|group| group.proposal);
            if let Some(WithdrawnProposal::Undecided { id, .. }) = proposal {
                ask_for_verdict(id, None);
            }
        });
        self.with_state(|state, _| self.set_group_timer(state));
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
