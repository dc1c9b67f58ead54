//! Proposes the commits of a [group](super::group_commits) to the Raft log, and acts on the outcome.
//!
//! A *group* is commits that are in the WAL, as its *tail*, before the log has accepted or refused them (the *verdict*).
//! Only one proposal is on its way at a time, so the next one has all commits that were made meanwhile. The store keeps
//! the group's [`TailStage`]:
//!
//! | Stage | Event | Next stage |
//! |---|---|---|
//! | `Unsent` | [`Database::send_group`] proposes all commits as one transaction. | `Sent` |
//! | `Sent` | The log accepts the proposal. | `Unsent`, if there are later commits |
//! | `Sent` | The proposal was abandoned before it reached the log. | `Unsent` |
//! | `Sent` | The log refuses the proposal, or it times out. | `Refused` |
//!
//! In the stage `Refused`, the group is *withdrawn*: the daemon undoes its frames. A proposal that is on its way may still
//! be accepted, and is then applied from the log like another node's transaction. Its COMMITs still wait, so the store
//! keeps that proposal's outcome ([`Database::record_withdrawn_outcome`]).
//!
//! The *gate* is the state machine with the database's locks. Replies go into a [`Deferred`], which sends them when the
//! database's mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::locking;
use super::ltx_builder::{BuiltTransaction, LtxBuilder};
use super::page_source::PageSource;
use super::staging::payload_bytes;
use super::state::State;
use crate::consensus::propose::{self, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::cluster::{Command, Commit, Refusal, Verdict};
use litefs_py_logic::gate::Tail;
use litefs_py_logic::group::WithdrawnProposal;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::{Preview, TailStage};

impl Database {
    /// Proposes the commits of the group, unless an earlier proposal has no verdict yet.
    pub(super) fn send_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(tail) = self.group_tail().filter(|tail| tail.stage == TailStage::Unsent) else {
            return;
        };
        state.group_commit.sent = state.group_commit.unsent.take();
        let pids =
            state.group_commit.sent.iter().flat_map(|sent| sent.pids.clone()).collect::<Vec<_>>();
        let this = Arc::clone(self);
        // A program whose lock on an ordinary file has expired must not commit: another node may be doing its work.
        let has_lost_lock =
            move || pids.iter().any(|pid| locking::has_lost_file_lock(&this.storage, *pid));
        // A fenced group comes from an earlier run of its application.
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
        // Unlike `submit`, this also queues an accepted transaction like another node's, which is needed if the group is
        // withdrawn meanwhile. The queue skips the transaction if the callback has committed the tail.
        self.shared.proposer.submit_external(
            make_command,
            limit,
            self.group_outcome_callback(Some(preview)),
        );
    }

    /// Encodes the frames after `base_frame` up to `tip` as one transaction. Returns `None` if that fails.
    ///
    /// The [`Preview`] has the new checksums, which the store adopts if the log accepts the transaction. The function
    /// makes the log's command for a given id.
    pub(super) fn build_group(
        &self,
        base_frame: u32,
        tip: WalTip,
    ) -> Option<(Preview, impl FnOnce(TransactionId) -> Commit + use<>)> {
        let frames = self.store.pending_frames().latest_frames(base_frame, tip);
        // `errno` is called only because it logs the error.
        let frames = frames.inspect_err(|error| _ = self.storage.error_log().errno(error)).ok()?;
        let (source, base) = (PageSource::Tail(&frames), self.store.committed_position());
        let builder =
            LtxBuilder { storage: &self.storage, source, base, keeps_modification_time: false };
        let BuiltTransaction { new, page_size, page_count: pages, payload, preview, .. } =
            builder.build().ok()??;
        let (database, incarnation) = (self.name.clone(), self.store.incarnation());
        self.shared.counters.committed_bytes.fetch_add(payload_bytes(&payload), Ordering::Relaxed);
        let make_commit =
            move |id| Commit { id, database, incarnation, base, new, page_size, pages, payload };
        Some((preview, make_commit))
    }

    /// Only the operator's timeout ends the wait for a group's verdict, because the group has no single caller.
    pub(super) fn group_wait_limit(&self) -> WaitLimit {
        WaitLimit { timeout: self.shared.settings.current().commit_timeout, ..WaitLimit::NONE }
    }

    /// Returns the callback for the outcome of a group's proposal. `preview` comes from [`Self::build_group`]. It is
    /// `None` for a proposal whose group was already withdrawn when this daemon took over.
    pub(super) fn group_outcome_callback(self: &Arc<Self>, preview: Option<Preview>) -> OnEvent {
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
        let verdict = match event {
            propose::Event::Verdict { verdict, entry, .. } => Some((verdict, entry)),
            propose::Event::TimedOut | propose::Event::NotProposed => None,
        };
        // A group that is still `Sent` always has its `preview`.
        match (verdict, preview) {
            (Some((Verdict::Accepted { index, .. }, entry)), Some(preview)) => {
                if let Some(sent) = state.group_commit.sent.take() {
                    self.note_commit_wait(self.shared.now().saturating_sub(sent.since));
                }
                self.accept_tail(state, preview, EntryId { index, ..entry }, tip, deferred);
                // The commits that were made meanwhile are proposed next.
                self.send_group(state, deferred);
            }
            // The proposal was given up before it reached the log, so all commits are proposed anew.
            (Some((Verdict::Refused(Refusal::Abandoned), _)), Some(_)) => {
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
                _ => WithdrawnProposal::NotCommitted,
            });
        }
    }
}
