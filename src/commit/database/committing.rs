//! What follows a commit point: the transaction is proposed to the cluster, and the verdict decides whether the
//! withheld operation is performed or fails.
//!
//! Rule 7: everything that can fail, such as reserving space and reading the pages, happens before the proposal. If
//! something fails after the quorum nevertheless, the process stops, and the next start recovers.
//!
//! Rule 144: the application waits for the verdict, so that it never repeats a transaction that is committed after all.
//! [`CommitStage`] has the stages. A COMMIT that the previous daemon has proposed ([`super::restart`]) ends here too.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};

use super::commit_stage::CommitStage;
use super::deferred::Deferred;
use super::exclusive_use::{self, Ending};
use super::journal_choice::JournalChoice;
use super::lifecycle::Database;
use super::ltx_builder::{Built, LtxBuilder, Source, is_large};
use super::shared::Shared;
use super::staging::{open_payload, payload_bytes};
use super::state::State;
use super::withheld::{JournalAnswer, JournalEnd, Withheld};
use super::{locking, restart_state};
use crate::consensus::callers::{CALLER_POLL_INTERVAL, Caller};
use crate::consensus::propose::Event;
use crate::consensus::stage::StagedPayload;
use crate::consensus::wait_limit::WaitLimit;
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use crate::settings::STALL_TIMEOUT;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position, TransactionId, panics};
use litefs_py_logic::cluster::{Batch, Command, Commit, Payload, Refusal, Verdict};
use litefs_py_logic::gate::{self, Phase, Queued, Tail};
use litefs_py_store::off_worker;

impl Database {
    /// Withholds the operation that completes a transaction, and proposes the transaction.
    pub(super) fn commit(
        self: &Arc<Self>,
        state: &mut State,
        mut withheld: Withheld,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = &mut state.transaction else {
            return deferred.fail(withheld, Errno(libc::EIO));
        };
        if let Withheld::Journal { commit, .. } = &mut withheld
            && let Err(error) = transaction.prepare_first_page(&self.store, commit)
        {
            return deferred.fail(withheld, self.storage.log().errno(&error));
        }
        self.step_in(state, gate::Event::CommitPoint, deferred);
        if state.stage().is_some_and(|stage| stage.is_inherited()) {
            return self.take_resent(state, withheld, deferred);
        }
        self.build_and_propose(state, withheld, deferred);
    }

    fn build_and_propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = &mut state.transaction else {
            return deferred.fail(withheld, Errno(libc::EIO));
        };
        if state.gate.tail != Tail::Empty {
            transaction.stage = CommitStage::BehindTail(withheld);
            return self.propose_after_tail(state.gate.hold.map_or(0, |hold| hold.pid));
        }
        let base = transaction.base;
        let settings = self.shared.settings.now();
        if !is_large(&withheld, &settings, self.store.page_size()) {
            let built = self.build(base, &withheld);
            return self.propose(state, withheld, built, deferred);
        }
        // A large transaction is read and staged without the mutex, which readers need.
        if let Some(stage) = state.stage() {
            *stage = CommitStage::Building;
        }
        deferred.task(self, move |database| {
            let built = database.build(base, &withheld);
            database.with_state(|state, deferred| {
                database.propose(state, withheld, built, deferred);
            });
        });
    }

    /// The position on which a transaction builds is known only when the pending commits before it are committed.
    fn propose_after_tail(self: &Arc<Self>, pid: u32) {
        // This makes write-behind send them now.
        drop(self.shared.pending.commit_before(self.name.as_str().as_bytes()));
        let limit = self.wait_limit(pid, self.shared.settings.now().commit_timeout);
        let me = Arc::clone(self);
        let go_on = move || {
            me.with_state(|state, deferred| {
                let withheld = state.stage().and_then(CommitStage::take_behind_tail);
                let Some(withheld) = withheld else { return };
                if state.gate.tail == Tail::Empty {
                    return me.build_and_propose(state, withheld, deferred);
                }
                deferred.fail(withheld, Errno(libc::EIO));
                me.end_failed(state, gate::Event::Refused, deferred);
            });
        };
        let me = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = me.state.until_tail_is_decided() => {}
                () = limit.until_reached() => {}
            }
            tokio::task::spawn_blocking(panics::watch(go_on));
        });
    }

    fn build(&self, base: Position, withheld: &Withheld) -> Result<Option<Built>, Errno> {
        let keeps_time = self.wal_switch.is_running();
        LtxBuilder { storage: &self.storage, source: Source::of(withheld), base, keeps_time }
            .build()
    }

    fn propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: Result<Option<Built>, Errno>,
        deferred: &mut Deferred,
    ) {
        let program = state.gate.hold.filter(|hold| hold.application().is_some());
        let me = Arc::clone(self);
        let has_lost_lock =
            move || program.is_some_and(|hold| locking::has_lost_lock(&me.storage, hold.pid));
        let built = match built {
            Ok(Some(_)) if has_lost_lock() => Err(Errno(libc::EIO)),
            built => built,
        };
        let built = match built {
            Ok(Some(built)) => built,
            // Nothing changed: it was a ROLLBACK, or it wrote the same pages again (Rule 8).
            Ok(None) => {
                self.finish_unchanged(withheld, deferred);
                self.step_in(state, gate::Event::NothingChanged, deferred);
                return exclusive_use::start_over(&self.storage, state, Ending::Unchanged);
            }
            Err(errno) => {
                deferred.fail(withheld, errno);
                return self.end_failed(state, gate::Event::Refused, deferred);
            }
        };
        let Some(transaction) = state.transaction.as_mut() else {
            return deferred.fail(withheld, Errno(libc::EIO));
        };
        let settings = self.shared.settings.now();
        let timeout = match &withheld {
            Withheld::WalWrite { .. } => settings.commit_timeout,
            // No program waits for the daemon's own transaction, but it keeps all readers out.
            Withheld::Journal { end: JournalEnd::None, .. } => Some(settings.unlink_timeout),
            Withheld::Journal { .. } => settings.directory_timeout(),
        };
        let locks_directory = matches!(withheld, Withheld::Journal { end: JournalEnd::Unlink, .. });
        transaction.stage = CommitStage::Proposed { withheld, change: built.change };
        let limit = self.wait_limit(state.gate.hold.map_or(0, |hold| hold.pid), timeout);
        let limit = WaitLimit { has_lost_lock: Some(Arc::new(has_lost_lock)), ..limit };
        let bytes = payload_bytes(&built.payload);
        let (preparation, batch) =
            prepare_proposal(&self.shared, &self.name, &built.payload, timeout, locks_directory);
        let pending_timeout = timeout.or(locks_directory.then_some(STALL_TIMEOUT));
        let preparation = self.shared.after_pending(&self.name, pending_timeout, preparation);
        let database = self.name.clone();
        let incarnation = state.gate.incarnation;
        let me = Arc::clone(self);
        let make = move |id| {
            // This is recorded before it can be committed, so that the next daemon can ask for its verdict.
            restart_state::record_proposal(&me.store, id, built.new);
            // Rule 54: an instance of an earlier epoch must not commit. This is checked after the id was taken. If the
            // fence comes later, the log refuses that id.
            if me.is_writer_fenced.load(Ordering::SeqCst) {
                return Command::Abandon { id };
            }
            let commit = Commit {
                id,
                database,
                incarnation,
                base: built.base,
                new: built.new,
                page_size: built.page_size,
                pages: built.pages,
                payload: built.payload,
            };
            match batch {
                Some(batch) => Command::RecordsAndCommit { batch, commit },
                None => Command::Commit(commit),
            }
        };
        let database = Arc::clone(self);
        let since = Instant::now();
        let on_event = Box::new(move |id, event| {
            database.note_commit_wait(since.elapsed());
            if matches!(event, Event::Verdict { verdict: Verdict::Accepted { .. }, .. }) {
                database.shared.counters.committed_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            database.on_event(id, event);
        });
        self.shared.proposer.submit(preparation, make, limit, on_event);
    }

    /// The limit for a COMMIT of this process. `pid` is 0 if the process is outside the daemon's PID namespace.
    pub(super) fn wait_limit(self: &Arc<Self>, pid: u32, timeout: Option<Duration>) -> WaitLimit {
        let me = Arc::clone(self);
        let until_killed = move || Arc::clone(&me).until_killed(pid).boxed();
        WaitLimit { timeout, until_killed: Some(Arc::new(until_killed)), has_lost_lock: None }
    }

    async fn until_killed(self: Arc<Self>, pid: u32) {
        if pid != 0 {
            return self.shared.until_killed(Caller::Process(pid)).await;
        }
        loop {
            if !self.shared.hears_majority() {
                self.interrupt_writer();
            }
            tokio::time::sleep(CALLER_POLL_INTERVAL).await;
        }
    }

    /// Lets a writer die if it has been killed, which the daemon cannot see. Otherwise it repeats its request.
    fn interrupt_writer(self: &Arc<Self>) {
        self.with_state(|state, deferred| {
            let withheld = state.stage().and_then(CommitStage::withheld);
            if let Some(answer) = withheld.and_then(Withheld::take_repeatable_answer) {
                deferred.reply(answer, Err(Errno(libc::EINTR)));
            }
        });
    }

    fn finish_unchanged(self: &Arc<Self>, withheld: Withheld, deferred: &mut Deferred) {
        match withheld {
            Withheld::WalWrite { offset, data, reply, .. } => {
                let len = data.len() as u32;
                let result = self.storage.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                deferred.answer(reply, result);
            }
            Withheld::Journal { end, answer, .. } => {
                self.drop_and_end(end, answer, deferred);
            }
        }
    }

    fn on_event(self: &Arc<Self>, id: TransactionId, event: Event) {
        self.with_state(|state, deferred| {
            match event {
                Event::TimedOut => self.outcome_open(state, id, deferred),
                Event::NotProposed => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, "no leader took the transaction in time");
                    self.refused(state, deferred);
                }
                Event::Verdict {
                    verdict: Verdict::Accepted { incarnation, .. },
                    entry,
                    late: false,
                    ..
                } => {
                    self.accepted(state, incarnation, entry, deferred);
                }
                Event::Verdict { verdict: Verdict::Refused(reason), late: false, .. } => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, %id, %reason, "transaction refused");
                    self.refused(state, deferred);
                }
                // The application got EIO already. If the transaction was accepted, it is applied like another node's.
                Event::Verdict { verdict, late: true, .. } => {
                    tracing::warn!(
                        database = %self.name, %id, ?verdict,
                        "indeterminate transaction settled"
                    );
                    self.end_failed(state, gate::Event::Settled, deferred);
                }
            }
        });
    }

    fn accepted(
        self: &Arc<Self>,
        state: &mut State,
        incarnation: Incarnation,
        entry: EntryId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        let Some((withheld, change)) = withheld else { return };
        count(&self.shared.counters.committed);
        // An earlier entry can only be of a deleted database of this name. A snapshot brings the verdict without
        // that deletion.
        state.gate.forget_queued(entry.index);
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                if self.storage.write_bytes(FileKind::Wal, offset, &data).is_err() {
                    self.storage.log().stop_after_quorum("writing the commit frame", &"see above");
                }
                let mut adopted = self.store.history().adopt(&change, entry, transaction.tip);
                if state.transaction.as_ref().is_some_and(|transaction| transaction.has_own_index) {
                    let tip = Some(transaction.tip);
                    adopted = adopted
                        .and_then(|()| self.store.exclusive_use().index_for_application(tip));
                }
                if let Err(error) = adopted {
                    self.storage.log().stop_after_quorum("recording a commit", &error);
                }
                self.offer_next_read_mark(state, transaction.tip);
                deferred.answer(reply, Ok(data.len() as u32));
            }
            Withheld::Journal { end, answer, .. } => off_worker(|| {
                let leaves_wal =
                    state.transaction.as_ref().and_then(|transaction| transaction.leaves_wal);
                if let Some(leaves) = leaves_wal {
                    JournalChoice::save(&self.storage, leaves);
                }
                let written = self.store.overlay().commit(&change, entry);
                if let Err(error) = written.and_then(|()| state.read_on_without_wal(&self.storage))
                {
                    self.storage.log().stop_after_quorum("writing the pages", &error);
                }
                if end.perform(&self.storage).is_err() {
                    self.storage.log().stop_after_quorum("ending the journal", &"see above");
                }
                let is_next =
                    state.transaction.as_ref().is_some_and(|transaction| transaction.is_next);
                if is_next || leaves_wal.is_some() {
                    // The kernel has the first page as the application wrote it.
                    deferred.task(self, move |database| {
                        database.storage.kernel_cache().invalidate(0, 1);
                        answer.give(Ok(()));
                    });
                } else {
                    deferred.reply(answer, Ok(()));
                }
            }),
        }
        let event = gate::Event::Committed { incarnation, index: entry.index };
        self.step_in(state, event, deferred);
    }

    fn refused(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            deferred.fail(withheld, Errno(libc::EIO));
        }
        self.end_failed(state, gate::Event::Refused, deferred);
    }

    /// Tells the gate how a COMMIT that got an error has ended. A writer with exclusive use begins anew.
    fn end_failed(
        self: &Arc<Self>,
        state: &mut State,
        event: gate::Event,
        deferred: &mut Deferred,
    ) {
        self.step_in(state, event, deferred);
        exclusive_use::start_over(&self.storage, state, Ending::Failed);
    }

    /// Answers `EIO` after the operator's timeout, or to a writer that is killed. The outcome is indeterminate, and the
    /// lock stays until the log decides.
    fn outcome_open(
        self: &Arc<Self>,
        state: &mut State,
        id: TransactionId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            tracing::warn!(
                database = %self.name, pid = state.gate.hold.as_ref().map(|hold| hold.pid), %id,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail(withheld, Errno(libc::EIO));
        }
        self.step_in(state, gate::Event::OutcomeOpen, deferred);
    }

    /// Ends a journal whose transaction changed nothing. Rule 16: the kernel's cache of the overlay is dropped on a
    /// thread that no reader waits for.
    pub(super) fn drop_and_end(
        self: &Arc<Self>,
        end: JournalEnd,
        answer: JournalAnswer,
        deferred: &mut Deferred,
    ) {
        deferred.task(self, move |database| {
            database.store.overlay().discard();
            answer.give(end.perform(&database.storage));
        });
    }

    /// The kernel has sent the operation again that the previous daemon had withheld.
    pub(super) fn take_resent(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        deferred: &mut Deferred,
    ) {
        match state.stage() {
            Some(&mut CommitStage::Decided(verdict)) => {
                self.finish_inherited(state, withheld, verdict, deferred);
            }
            Some(stage) => *stage = CommitStage::Resent(withheld),
            None => deferred.fail(withheld, Errno(libc::EIO)),
        }
    }

    /// The log has decided the previous daemon's proposal.
    pub(super) fn take_verdict(
        self: &Arc<Self>,
        state: &mut State,
        verdict: Verdict,
        deferred: &mut Deferred,
    ) {
        let Some(stage) = state.stage().filter(|stage| stage.is_inherited()) else { return };
        match std::mem::replace(stage, CommitStage::Decided(verdict)) {
            CommitStage::Resent(withheld) => {
                self.finish_inherited(state, withheld, verdict, deferred);
            }
            _ => self.settle_unless_awaited(state, deferred),
        }
    }

    /// Ends the previous daemon's COMMIT if it has its verdict, and its writer has gone or has got an error. If it was
    /// accepted, it is applied as another node's.
    pub(super) fn settle_unless_awaited(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let is_awaited = state
            .gate
            .hold
            .is_some_and(|hold| hold.application().is_some() && hold.phase != Phase::OutcomeOpen);
        if let Some(stage @ CommitStage::Decided(_)) = state.stage().filter(|_| !is_awaited) {
            *stage = CommitStage::Answered;
            self.end_failed(state, gate::Event::Settled, deferred);
        }
    }

    fn finish_inherited(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        verdict: Verdict,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = &mut state.transaction else { return };
        transaction.stage = CommitStage::Answered;
        match verdict {
            // A deletion empties the queue, so the transaction can no longer be finished.
            Verdict::Accepted { index, .. } if state.gate.life != gate::Life::Deleted => {
                self.finish_accepted(state, withheld, index, deferred);
            }
            Verdict::Refused(Refusal::Abandoned)
                if matches!(withheld, Withheld::WalWrite { .. }) =>
            {
                self.build_and_propose(state, withheld, deferred);
            }
            Verdict::Accepted { .. } | Verdict::Refused(_) => {
                deferred.fail(withheld, Errno(libc::EIO));
                self.end_failed(state, gate::Event::Refused, deferred);
            }
        }
    }

    /// Finishes a transaction that the entry `index` has committed. That entry is in the queue, blocked by its own
    /// writer.
    fn finish_accepted(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        index: u64,
        deferred: &mut Deferred,
    ) {
        let base = state.transaction.as_ref().map(|transaction| transaction.base);
        let Some((queued, base)) = state.gate.take_queued(index).zip(base) else {
            self.storage.log().stop_after_quorum(
                "finishing a COMMIT from before the restart",
                &"its entry is missing",
            );
        };
        if let Withheld::Journal { end, answer, .. } = withheld {
            if let Some(leaves) =
                state.transaction.as_ref().and_then(|transaction| transaction.leaves_wal)
            {
                JournalChoice::save(&self.storage, leaves);
            }
            return deferred.task(self, move |database| {
                answer.give(database.finish_journal(&queued, &end));
            });
        }
        match self.build(base, &withheld) {
            Ok(Some(built)) if built.new == queued.new => {
                if let Some(transaction) = &mut state.transaction {
                    transaction.stage = CommitStage::Proposed { withheld, change: built.change };
                }
                self.accepted(state, queued.incarnation, queued.entry, deferred);
            }
            _ => self.storage.log().stop_after_quorum(
                "finishing a COMMIT from before the restart",
                &"its pages differ",
            ),
        }
    }

    /// Applies the pages of a transaction with a rollback journal from the log. Rule 16: this runs neither on a FUSE
    /// worker nor under the mutex, because the kernel may wait for either while it drops its cache.
    fn finish_journal(self: &Arc<Self>, queued: &Queued, end: &JournalEnd) -> Result<(), Errno> {
        let apply = || {
            let payload = open_payload(&self.shared, &queued.payload)?;
            self.store.apply_in_place(payload, queued.entry)?;
            self.state.lock().read_on_without_wal(&self.storage)
        };
        if let Err(error) = apply() {
            self.storage.log().stop_after_quorum("writing the pages", &error);
        }
        let ended = end.perform(&self.storage);
        self.step(gate::Event::Committed {
            incarnation: queued.incarnation,
            index: queued.entry.index,
        });
        ended
    }
}

/// What has to reach the cluster before a transaction, and the records that go into its own entry. So a row does not
/// survive without the earlier changes of files (Rule 134).
fn prepare_proposal(
    shared: &Arc<Shared>,
    name: &DatabaseName,
    payload: &Payload,
    timeout: Option<Duration>,
    locks_directory: bool,
) -> (Option<BoxFuture<'static, bool>>, Option<Batch>) {
    let (records, batch) = match shared.pending.batch_for_commit(name) {
        Ok(batch) => (None, batch),
        Err(earlier) => {
            let shared = Arc::clone(shared);
            let committed = async move { shared.commit_records(&earlier).await.unwrap_or(false) };
            (Some(committed.boxed()), None)
        }
    };
    let staged = StagedPayload::of(payload);
    let confirms = locks_directory && timeout.is_none();
    if staged.is_none() && (!confirms || shared.contact().is_fresh()) {
        return (records, batch);
    }
    let shared = Arc::clone(shared);
    let preparation = async move {
        if OptionFuture::from(records).await == Some(false)
            || (confirms && !shared.contact().confirm().await)
        {
            return false;
        }
        let Some(staged) = staged else { return true };
        while !staged.distribute(&shared.group, timeout.unwrap_or(STALL_TIMEOUT)).await {
            // Only a missing quorum is waited for. A leader that is there may never take the file.
            if timeout.is_some() || locks_directory || shared.hears_majority() {
                return false;
            }
            staged.keep(&shared.group);
        }
        true
    };
    (Some(Box::pin(preparation)), batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::DatabaseFiles;
    use crate::testing::{JournalWriter, TestNode, first_page};

    #[test]
    fn the_end_of_the_journal_is_answered_when_the_log_has_the_transaction() {
        let node = TestNode::serving();
        let database = node.create("app.db");
        let writer = JournalWriter::open(&database);
        writer.reserve().unwrap();
        writer.write_page(&first_page());
        assert!(node.group.proposed.lock().is_empty());
        assert_eq!(writer.commit(), Ok(()));
        assert!(!database.exists(FileKind::Journal));
        writer.close();
        let in_log = node.group.state.lock().database(&database.name).unwrap().position;
        assert_eq!(database.position(), in_log);
        assert_eq!(node.bytes_of(&database.name), first_page());
    }

    /// Rule 54: an instance of an earlier epoch must not commit.
    #[test]
    fn a_writer_that_is_fenced_during_its_transaction_does_not_commit() {
        let node = TestNode::serving();
        let database = node.create("app.db");
        let writer = JournalWriter::open(&database);
        writer.reserve().unwrap();
        writer.write_page(&first_page());
        database.fence_open_handles();
        assert_eq!(writer.commit(), Err(Errno(libc::EIO)));
        assert!(matches!(node.group.proposed.lock()[..], [Command::Abandon { .. }]));
        assert_eq!(database.position(), Position::EMPTY);
    }
}
