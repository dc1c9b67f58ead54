//! One daemon follows another while applications have the database open.
//!
//! A daemon notes at each change what the applications have: open files, locks, and how far the writer is. It does so
//! before it answers them. So whenever it ends, also by SIGKILL, the next one knows all that they were told
//! ([`Database::go_on`]). What they had asked and were not told, the kernel asks again.
//!
//! Only a COMMIT that was proposed needs more: it must not be proposed twice, and its writer is to hear what became of
//! it. So the log is asked first ([`Proposer::settle`](crate::commit::Proposer::settle)). A transaction with a rollback
//! journal cannot go on, unless it is committed: its changes were in the memory of the daemon that ended (Rule 8).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::bytes::Wal;
use super::committing::withheld_failed;
use super::kept::{Proposal, read_users};
use super::state::{Database, Later, State};
use super::writing::{Follow, InheritedProposal, JournalEnd, JournalFollow, Withheld, Writing};
use crate::capture::WalCapture;
use crate::cluster::{Refusal, Verdict};
use crate::commit::consensus::propose;
use crate::commit::file_api::Errno;
use crate::commit::gate::{Event, Hold, Phase, Queued};
use crate::core::{Position, TransactionId};
use crate::store::{Inherited, StoreError};

impl Database {
    /// Goes on with applications that have had the database open since before this daemon, if there are any.
    ///
    /// # Errors
    /// What the last daemon left cannot be read.
    pub(in crate::commit) fn go_on(self: &Arc<Self>, left: &Inherited) -> Result<(), StoreError> {
        let unreadable = |reason: String| StoreError::Invalid { name: self.name.clone(), reason };
        let (users, change, fenced) =
            read_users(&left.users).map_err(|error| unreadable(error.to_string()))?;
        let proposal = left.proposal.as_deref().and_then(|left| postcard::from_bytes(left).ok());
        let mut state = self.state.lock();
        state.reads_without_wal = change.reads_without_wal;
        self.store.rest_wal(change.reads_without_wal.is_some());
        self.mode_may_have_changed()?;
        let writes = users.hold.filter(|hold| hold.application().is_some());
        if writes.is_none() {
            // Whoever wrote has gone, or nobody did. What became of it is in the log.
            if self.journal_is_hot() {
                self.store.remove_journal()?;
            }
            self.store.publish_if_needed()?;
        }
        let writer = writes.as_ref().and_then(Hold::application);
        let is_alone = writer.is_some_and(|owner| users.locks.has_database_alone(owner));
        let (hold, id) = match writes {
            Some(hold) => {
                let (head, applied) = (self.store.head(), self.store.applied().index);
                // With exclusive use it keeps its hold between transactions, and has nothing to lose then.
                let is_idle = hold.phase == Phase::Writing && is_alone && !self.journal_is_hot();
                let (hold, id) = inherited_hold(hold, users.base, proposal, head, applied);
                let hold = if is_idle { Hold { phase: Phase::Writing, ..hold } } else { hold };
                (Some(hold), id)
            }
            None => (None, None),
        };
        if let Some(hold) = &hold {
            let has_own_index =
                hold.application().is_some_and(|owner| users.locks.has_own_index(owner));
            if has_own_index {
                // The last daemon may have ended before it told the wal-index what was committed.
                self.store.publish_if_needed()?;
            }
            let follow = self.resume(hold).map_err(|error| unreadable(error.to_string()))?;
            let mut writing = Writing::new(self.store.head(), follow);
            writing.has_own_index = has_own_index;
            writing.is_next = is_alone;
            writing.leaves_wal = change.leaves_wal;
            writing.inherited = id.map(|_| InheritedProposal { verdict: None, withheld: None });
            state.writing = Some(writing);
        }
        state.open = users.open;
        let is_fenced = hold.is_some_and(|hold| fenced.contains(&hold.handle));
        self.is_writer_fenced.store(is_fenced, Ordering::SeqCst);
        state.fenced = fenced;
        state.backing_id = users.backing_id;
        state.lock_caches = self.store.lock_caches()?;
        state.gate.go_on(users.locks, hold, users.cluster, self.gate_mode());
        if hold
            .is_some_and(|hold| hold.has_journal() && matches!(hold.phase, Phase::Committed { .. }))
        {
            self.read_on_without_wal(&mut state)?;
        }
        self.keep_users(&mut state, false);
        self.put_away_later(&mut state);
        drop(state);
        if let Some(id) = id {
            self.settle_inherited(id);
        }
        Ok(())
    }

    fn resume(&self, hold: &Hold) -> Result<Follow, Box<dyn std::error::Error>> {
        if hold.has_journal() {
            let follow = JournalFollow { capture: self.begin_journal(), dirty: true };
            return Ok(Follow::Journal(follow));
        }
        let files = self.store.files()?;
        let wal = Wal(files.wal());
        let (live, committed) = self.store.wal_ends()?;
        let capture = if let (Phase::Committed { .. }, Some((tip, first))) = (hold.phase, committed)
        {
            WalCapture::resume_committed(&wal, tip, first)?
        } else {
            let committed = committed.map(|(tip, _)| tip);
            let old = committed.map(|tip| tip.salts).filter(|old| *old != live.salts);
            // The application that has the database to itself may not have told the wal-index yet.
            let untold =
                committed.filter(|tip| tip.salts == live.salts && tip.frame > live.max_frame);
            WalCapture::resume(&wal, untold.or(live.tip()), old)?
        };
        Ok(Follow::Wal(capture))
    }

    /// Asks the log what became of a proposal.
    fn settle_inherited(self: &Arc<Self>, id: TransactionId) {
        let (me, name) = (Arc::clone(self), self.name.clone());
        let limit = self.shared.settings.now().commit_timeout;
        let on_event = Box::new(move |id, event| match event {
            propose::Event::Verdict { mut verdict, in_snapshot, .. } => {
                tracing::info!(database = %me.name, %id, ?verdict, "a COMMIT of before the restart is settled");
                if in_snapshot {
                    // Its pages come with the whole database, and the files that its writer has do not get them. So
                    // COMMIT fails here also if it was accepted: the outcome is open to its writer.
                    verdict = Verdict::Refused(Refusal::Base);
                }
                me.inherited_verdict(verdict);
            }
            propose::Event::TimedOut | propose::Event::NotProposed => me.inherited_timed_out(),
        });
        self.shared.proposer.settle(id, name, limit, on_event);
    }

    /// On another thread, and once the entry was applied here: it is in the queue then.
    fn inherited_verdict(self: &Arc<Self>, verdict: Verdict) {
        let (me, mut applied) = (Arc::clone(self), self.shared.applied.subscribe());
        self.shared.runtime.spawn(async move {
            if let Verdict::Accepted { index, .. } = verdict {
                // It fails when the node stops.
                let _ = applied.wait_for(|entry| entry.index >= index).await;
            }
            let work = move || {
                let mut later = Later::default();
                let mut state = me.state.lock();
                let writing = state.writing.as_mut();
                if let Some(inherited) = writing.and_then(|writing| writing.inherited.as_mut()) {
                    inherited.verdict = Some(verdict);
                }
                me.finish_inherited(&mut state, &mut later);
                drop(state);
                later.run(&me);
            };
            let _ = tokio::task::spawn_blocking(work).await;
        });
    }

    fn inherited_timed_out(self: &Arc<Self>) {
        let mut later = Later::default();
        let mut state = self.state.lock();
        let inherited = state.writing.as_mut().and_then(|writing| writing.inherited.as_mut());
        if let Some(withheld) = inherited.and_then(|inherited| inherited.withheld.take()) {
            tracing::warn!(database = %self.name, "COMMIT was answered with an error, its outcome open (indeterminate)");
            withheld_failed(withheld, Errno(libc::EIO), &mut later);
            self.step_in(&mut state, Event::OutcomeOpen, &mut later);
        }
        drop(state);
        later.run(self);
    }

    /// Ends what the last daemon had begun, once the log has said what became of it, and the writer has asked again or
    /// has gone.
    pub(in crate::commit) fn finish_inherited(
        self: &Arc<Self>,
        state: &mut State,
        later: &mut Later,
    ) {
        let Some(writing) = &mut state.writing else { return };
        let Some(inherited) = &writing.inherited else { return };
        let hold = state.gate.hold.as_ref();
        let asks_no_more = hold
            .is_none_or(|hold| hold.application().is_none() || hold.phase == Phase::OutcomeOpen);
        if inherited.verdict.is_none() || (inherited.withheld.is_none() && !asks_no_more) {
            return;
        }
        let (base, inherited) = (writing.base, writing.inherited.take());
        let Some(InheritedProposal { verdict: Some(verdict), withheld }) = inherited else {
            return;
        };
        let Some(withheld) = withheld else {
            // If it was accepted, it is applied as another node's.
            self.step_in(state, Event::Settled, later);
            return self.follow_anew(state, true);
        };
        match verdict {
            Verdict::Accepted { index, .. } => self.finish_accepted(state, withheld, index, later),
            Verdict::Refused(Refusal::Abandoned)
                if matches!(withheld, Withheld::WalWrite { .. }) =>
            {
                let built = self.build(base, &withheld);
                self.propose(state, withheld, built, later);
            }
            Verdict::Refused(_) => {
                withheld_failed(withheld, Errno(libc::EIO), later);
                self.step_in(state, Event::Refused, later);
                self.follow_anew(state, true);
            }
        }
    }

    /// The entry of this index has committed the transaction. It waits in the queue for the lock that its writer has.
    fn finish_accepted(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        index: u64,
        later: &mut Later,
    ) {
        let base = state.writing.as_ref().map(|writing| writing.base);
        let (Some(queued), Some(base)) = (state.gate.take_queued(index), base) else {
            self.stop_after_quorum(
                "finishing a COMMIT of before the restart",
                &"its entry is missing",
            );
        };
        if let Withheld::Journal { end, answer, .. } = withheld {
            if let Some(leaves) = state.writing.as_ref().and_then(|writing| writing.leaves_wal) {
                self.choose_journal(leaves);
            }
            return later.task(self, move |database| {
                answer.give(database.finish_journal(&queued, &end));
            });
        }
        match self.build(base, &withheld) {
            Ok(Some(built)) if built.new == queued.new => {
                if let Some(writing) = &mut state.writing {
                    writing.withheld = Some((withheld, built.change));
                }
                self.accepted(state, queued.incarnation, queued.entry, later);
            }
            _ => self
                .stop_after_quorum("finishing a COMMIT of before the restart", &"its pages differ"),
        }
    }

    /// Takes the pages of a transaction with a rollback journal from the log. Rule 16: on no FUSE worker, and without the
    /// mutex.
    fn finish_journal(self: &Arc<Self>, queued: &Queued, end: &JournalEnd) -> Result<(), Errno> {
        let applied = self.open_payload(&queued.payload).and_then(|payload| {
            self.store.apply_in_place(payload, queued.entry)?;
            self.read_on_without_wal(&mut self.state.lock())
        });
        if let Err(error) = applied {
            self.stop_after_quorum("writing the pages", &error);
        }
        let ended = self.end_journal(end);
        self.step(Event::Committed { incarnation: queued.incarnation, index: queued.entry.index });
        ended
    }
}

/// How far a writer is that the last daemon served, and the transaction whose verdict it waits for. `base`: on which its
/// transaction is made. `proposal`: the last one of that daemon. `head`: the last committed transaction, whose entry is
/// `applied`.
fn inherited_hold(
    mut hold: Hold,
    base: Option<Position>,
    proposal: Option<Proposal>,
    head: Position,
    applied: u64,
) -> (Hold, Option<TransactionId>) {
    // Times are those of the daemon that ended.
    hold.since = Duration::ZERO;
    // The last proposal may be of the transaction before, on which this one is made.
    let is_taken_over = base != Some(head) && proposal.is_some_and(|(_, new)| new == head);
    let undecided = proposal.filter(|(_, new)| new.txid.0 == head.txid.0 + 1).map(|(id, _)| id);
    let unfinished = if hold.has_journal() { Phase::Doomed } else { Phase::Writing };
    hold.phase = match hold.phase {
        Phase::Committing if is_taken_over => Phase::Committed { index: applied },
        Phase::Committing | Phase::OutcomeOpen if undecided.is_some() => return (hold, undecided),
        Phase::Writing | Phase::Committing => unfinished,
        Phase::OutcomeOpen => Phase::Doomed,
        phase @ (Phase::Committed { .. } | Phase::Doomed) => phase,
    };
    (hold, None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::file_api::{Handle, Owner};
    use crate::commit::gate::request::LockOwner;
    use crate::core::ports::LockFile;
    use crate::core::{Boot, Checksum, NodeId, Txid};

    const APPLIED: u64 = 30;

    fn at(txid: u64) -> Position {
        Position { txid: Txid(txid), checksum: Checksum(txid) }
    }

    fn id(number: u64) -> TransactionId {
        TransactionId { node: NodeId(1), boot: Boot(1), sequence: number }
    }

    /// The writer of a transaction on the fifth; `proposed`: what the last daemon had proposed last leads there; and
    /// the last committed one is `head`.
    fn inherited(phase: Phase, proposed: u64, head: u64) -> (Phase, Option<TransactionId>) {
        let (owner, handle) = (LockOwner::App(Owner(7)), Handle(1));
        let (since, file) = (Duration::from_secs(9), LockFile::Shm);
        let hold = Hold { owner, handle, pid: 7, since, file, phase };
        let proposal = Some((id(proposed), at(proposed)));
        let (hold, undecided) = inherited_hold(hold, Some(at(5)), proposal, at(head), APPLIED);
        (hold.phase, undecided)
    }

    /// The daemon was killed after it had made the transaction ready, and before it proposed it.
    #[test]
    fn the_proposal_before_is_not_that_of_the_transaction() {
        assert_eq!(inherited(Phase::Committing, 5, 5), (Phase::Writing, None));
    }

    #[test]
    fn a_commit_is_answered_by_what_became_of_its_proposal() {
        assert_eq!(inherited(Phase::Committing, 6, 5), (Phase::Committing, Some(id(6))));
        assert_eq!(inherited(Phase::Committing, 6, 6), (Phase::Committed { index: APPLIED }, None));
        assert_eq!(inherited(Phase::OutcomeOpen, 6, 5), (Phase::OutcomeOpen, Some(id(6))));
        assert_eq!(inherited(Phase::OutcomeOpen, 6, 6), (Phase::Doomed, None));
    }
}
