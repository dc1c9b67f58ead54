//! Continues with the *tail* that the previous daemon has left in the WAL: the commits that the Raft log had not decided
//! when that daemon ended. They belong to [write-behind](super::write_behind) or to a [group](super::group_commits).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::deferred::Deferred;
use super::group_commits::Commits;
use super::lifecycle::Database;
use super::state::State;
use crate::pending::{InheritedCommits, PendingDatabase};
use litefs_py_base::TransactionId;
use litefs_py_logic::gate::Event;
use litefs_py_logic::group::WithdrawnProposal;
use litefs_py_store::{Preview, StoreError, TailStage, WalTail};

impl Database {
    /// Returns the commits of a write-behind tail, with their *epoch*, which identifies the application's run. Returns
    /// `None` if there are none. If the log had already refused them, this starts to undo them, and also returns `None`.
    pub(crate) fn take_over_tail(
        self: &Arc<Self>,
    ) -> Result<Option<(u64, InheritedCommits)>, StoreError> {
        let tail = self.store.history().tail().filter(|tail| !tail.is_group());
        let Some(WalTail { epoch, base_frame, tip, stage, .. }) = tail else { return Ok(None) };
        // The previous daemon may have left the marker file.
        self.may_have_sync_marker.store(true, Ordering::SeqCst);
        let frames_to = |end| self.store.pending_frames().latest_frames(base_frame, end);
        let sent = match stage {
            TailStage::Unsent => None,
            TailStage::Sent { id, tip: sent_tip } => Some((id, frames_to(sent_tip)?)),
            TailStage::Refused => {
                Arc::clone(self).refuse();
                return Ok(None);
            }
        };
        let database = Weak::clone(&self.weak_self) as _;
        Ok(Some((
            epoch,
            InheritedCommits { name: self.name.clone(), database, frames: frames_to(tip)?, sent },
        )))
    }

    /// Continues with the group that the previous daemon has left. Call it before the log is replayed.
    pub(crate) fn resume_group(self: &Arc<Self>) {
        self.with_state(|state, deferred| {
            if let Some((id, preview)) = self.resume_group_tail(state, deferred) {
                self.ask_for_group_verdict(id, Some(preview));
            } else if let Some(id) = self.undecided_withdrawn_proposal() {
                self.ask_for_group_verdict(id, None);
            }
        });
        self.with_state(|state, _| self.set_group_timer(state));
    }

    /// Takes the next step for the group's tail, if there is one. If that step is to wait for a proposal that is on its
    /// way, it returns the proposal's id and the checksums to which it leads.
    fn resume_group_tail(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) -> Option<(TransactionId, Preview)> {
        let tail = self.group_tail()?;
        // The times and processes of the commits were not stored.
        let inherited_commits = || Some(Commits { since: self.shared.now(), pids: Vec::new() });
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
                    Some((preview, _)) => return Some((id, preview)),
                    None => self.withdraw_group(state, deferred),
                }
            }
            // The group was withdrawn, and its frames are not undone yet.
            TailStage::Refused => self.step_gate(state, Event::TailRefused, deferred),
        }
        None
    }

    /// The proposal of a withdrawn group, if the log has not decided it yet.
    fn undecided_withdrawn_proposal(&self) -> Option<TransactionId> {
        match self.store.history().withdrawn_group()?.proposal {
            WithdrawnProposal::Undecided { id, .. } => Some(id),
            _ => None,
        }
    }

    fn ask_for_group_verdict(self: &Arc<Self>, id: TransactionId, preview: Option<Preview>) {
        let (name, on_event) = (Some(self.name.clone()), self.group_outcome_callback(preview));
        self.shared.proposer.ask_for_old_verdict(id, name, self.group_wait_limit(), on_event);
    }
}
