//! Proposes several local commits of one [`Database`] to the Raft log as one transaction, and acts on the outcome.
//!
//! With [group commit](super::group_commits), a writer appends its commit to the WAL and unlocks. Only then does its
//! COMMIT wait for the *verdict*, the log's decision to accept or refuse it. The commits without a verdict are the
//! *group*, and their frames at the end of the WAL are the *tail*. Only one proposal is on its way at a time. For
//! example, A is proposed alone, B and C commit meanwhile, and both are proposed together when A is accepted.
//!
//! Three places describe the group:
//!
//! - `state.group_commit`, in memory, has the commits of the proposal (`sent`) and the later ones (`unsent`).
//! - `state.gate`, the state machine of the database's locks, knows whether there is a tail at all.
//! - `store`, the database's files, keeps the [`TailStage`] for a restarted daemon.
//!
//! [`Database::send_group`] takes the first step of this table, and [`Database::on_group_outcome`] the others:
//!
//! | Stage | Event | Next stage |
//! |---|---|---|
//! | `Unsent` | All commits are proposed as one transaction. | `Sent` |
//! | `Sent` | The log accepts the proposal. | `Unsent`, if there are later commits |
//! | `Sent` | The proposal was abandoned before it reached the log. | `Unsent` |
//! | `Sent` | The log refuses the proposal, or it times out. | `Refused` |
//!
//! In the stage `Refused`, the group is *withdrawn*: the daemon undoes its frames. Other code can also withdraw a group
//! while its proposal is on its way. The log may still accept that proposal, which is then applied like another node's
//! transaction. Its COMMITs still wait, so [`Database::record_withdrawn_outcome`] stores the outcome for them.
//!
//! A function that takes `state` runs under the database's mutex. Its replies to programs go into a [`Deferred`], which
//! sends them when the mutex is released.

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
    /// Proposes the commits of the group, unless an earlier proposal has no verdict yet. If they must not be proposed,
    /// or cannot be encoded, the group is withdrawn instead.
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
        // `is_fenced` means that the commits come from an earlier run of their application, which must not write.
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
        // The group may be withdrawn before the verdict, and its pages are then gone from the WAL. With
        // `submit_external`, an accepted transaction is also queued for applying, like another node's. The queue skips
        // it in the usual case, in which the callback has committed the frames that are in the WAL.
        self.shared.proposer.submit_external(
            make_command,
            limit,
            self.group_outcome_callback(Some(preview)),
        );
    }

    /// Encodes the frames after `base_frame` up to `tip` as one transaction. Returns `None` if that fails.
    ///
    /// The result has two parts. The [`Preview`] has the new checksums, which the store adopts if the log accepts the
    /// transaction. The closure makes the log's command, once the proposer has chosen an id for it.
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
                // If no commit is left without a verdict, the group is over.
                if state.gate.tail == Tail::Empty {
                    this.end_group(state);
                }
                // Writers wait for their verdict in a read of the WAL. This answers those that have it now.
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
