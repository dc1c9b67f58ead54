//! Takes a COMMIT from its last file operation, through the Raft log, to its answer.
//!
//! That operation is the *commit point*: the write of the commit frame in WAL mode, or the end of the rollback journal.
//! [`super::file_writes`] recognises it and calls [`Database::commit`]. The operation is then *withheld*, so the
//! application's thread waits in the kernel while these steps run:
//!
//! 1. The COMMIT waits until the WAL has no *tail*, that is, no earlier commits that returned before the log had them.
//! 2. The changed pages are encoded as an LTX file. A large one is *staged*: sent to the other nodes ahead of its
//!    entry.
//! 3. The transaction is proposed to the leader.
//! 4. This node's applied log accepts or refuses it, which is the *verdict*. If it is accepted, the withheld operation
//!    is performed and answered. Otherwise the application gets `EIO`, and SQLite rolls back.
//!
//! Each outcome is also passed to the *gate*, the state machine that has the database's locks. Its `hold` describes the
//! holder of the write lock. [`CommitStage`] says how far the COMMIT is. The last methods here finish an *inherited*
//! COMMIT, which the previous daemon proposed before a restart ([`super::restart`]).
//!
//! Everything that can fail, such as reserving space and reading the pages, happens before the proposal, because a
//! committed transaction cannot be taken back. If something fails afterwards nevertheless, the process stops, and the
//! next start recovers from the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};

use super::exclusive_use::{self, TransactionEnd};
use super::journal_mode::JournalChoice;
use super::lifecycle::Database;
use super::ltx_builder::{BuiltTransaction, LtxBuilder, PageSource, is_large};
use super::monitor::Deferred;
use super::shared::Shared;
use super::staging::{open_payload, payload_bytes};
use super::state::State;
use super::withheld::{CommitStage, JournalAnswer, JournalEnd, Withheld};
use super::{locking, restart_state};
use crate::consensus::propose::Event;
use crate::consensus::stage::StagedPayload;
use crate::consensus::wait_limit::{CALLER_POLL_INTERVAL, Caller, WaitLimit};
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use crate::settings::STALL_TIMEOUT;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position, TransactionId, panics};
use litefs_py_logic::cluster::{Batch, Command, Commit, Payload, Refusal, Verdict};
use litefs_py_logic::gate::{self, Phase, Queued, Tail};
use litefs_py_store::off_worker;

impl Database {
    /// Withholds the operation that completes a transaction, and proposes the transaction. The caller holds the
    /// database's mutex, so answers and further work go into `deferred`, which runs when that is released.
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
        self.step_locked(state, gate::Event::CommitPoint, deferred);
        if state.stage().is_some_and(|stage| stage.is_inherited()) {
            return self.take_resent(state, withheld, deferred);
        }
        self.build_and_propose(state, withheld, deferred);
    }

    /// Encodes the transaction and proposes it, or first waits for the end of the WAL's tail.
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

    /// Continues the COMMIT of the process `pid` when the tail has its verdict, because only then is the position known
    /// on which the transaction builds. The COMMIT fails if the tail is refused, or the wait is cut short.
    fn propose_after_tail(self: &Arc<Self>, pid: u32) {
        // The call alone makes write-behind send the tail now, so its future is not needed.
        drop(self.shared.pending.commit_before(self.name.as_str().as_bytes()));
        let limit = self.wait_limit(pid, self.shared.settings.now().commit_timeout);
        let this = Arc::clone(self);
        let go_on = move || {
            this.with_state(|state, deferred| {
                let withheld = state.stage().and_then(CommitStage::take_behind_tail);
                let Some(withheld) = withheld else { return };
                if state.gate.tail == Tail::Empty {
                    return this.build_and_propose(state, withheld, deferred);
                }
                deferred.fail(withheld, Errno(libc::EIO));
                this.end_failed(state, gate::Event::Refused, deferred);
            });
        };
        let this = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = this.state.until_tail_is_decided() => {}
                () = limit.until_reached() => {}
            }
            tokio::task::spawn_blocking(panics::watch(go_on));
        });
    }

    /// Encodes the transaction on top of the position `base`. Returns `None` if it changes nothing.
    fn build(
        &self,
        base: Position,
        withheld: &Withheld,
    ) -> Result<Option<BuiltTransaction>, Errno> {
        let keeps_time = self.wal_switch.is_running();
        LtxBuilder {
            storage: &self.storage,
            source: PageSource::from_withheld(withheld),
            base,
            keeps_time,
        }
        .build()
    }

    /// Proposes the result of [`Self::build`], or answers at once if that has failed or found no change.
    fn propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: Result<Option<BuiltTransaction>, Errno>,
        deferred: &mut Deferred,
    ) {
        let program = state.gate.hold.filter(|hold| hold.application().is_some());
        let this = Arc::clone(self);
        // A program whose lock on an ordinary file has expired must not commit: another node may be doing its work.
        let has_lost_lock =
            move || program.is_some_and(|hold| locking::has_lost_lock(&this.storage, hold.pid));
        let built = match built {
            Ok(Some(_)) if has_lost_lock() => Err(Errno(libc::EIO)),
            built => built,
        };
        let built = match built {
            Ok(Some(built)) => built,
            // Nothing changed: it was a ROLLBACK, or it wrote the same pages again.
            Ok(None) => {
                self.finish_unchanged(withheld, deferred);
                self.step_locked(state, gate::Event::NothingChanged, deferred);
                return exclusive_use::start_over(&self.storage, state, TransactionEnd::Unchanged);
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
        // The kernel keeps the directory locked for as long as it waits for an unlink.
        let locks_directory = matches!(withheld, Withheld::Journal { end: JournalEnd::Unlink, .. });
        transaction.stage = CommitStage::Proposed { withheld, change: built.change };
        let limit = self.wait_limit(state.gate.hold.map_or(0, |hold| hold.pid), timeout);
        let limit = WaitLimit { has_lost_lock: Some(Arc::new(has_lost_lock)), ..limit };
        let bytes = payload_bytes(&built.payload);
        let Prerequisites { preparation, batch } =
            prepare_proposal(&self.shared, &self.name, &built.payload, timeout, locks_directory);
        // The transaction must not overtake the pending commits of other databases either.
        let pending_timeout =
            if locks_directory { timeout.or(Some(STALL_TIMEOUT)) } else { timeout };
        let preparation = self.shared.after_pending(&self.name, pending_timeout, preparation);
        let database = self.name.clone();
        let incarnation = state.gate.incarnation;
        let this = Arc::clone(self);
        let make = move |id| {
            // This is recorded before it can be committed, so that the next daemon can ask for its verdict.
            restart_state::record_proposal(&this.store, id, built.new);
            // A writer is fenced when a newer instance of its application takes over, and must not commit then. This is
            // checked after the id was taken. If the fence comes later, the log refuses that id.
            if this.is_writer_fenced.load(Ordering::SeqCst) {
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

    /// Returns what ends the wait of the process `pid` for a verdict: the timeout, or the death of the process. `pid`
    /// is 0 if the process is outside the daemon's PID namespace.
    pub(super) fn wait_limit(self: &Arc<Self>, pid: u32, timeout: Option<Duration>) -> WaitLimit {
        let this = Arc::clone(self);
        let until_killed = move || Arc::clone(&this).until_killed(pid).boxed();
        WaitLimit { timeout, until_killed: Some(Arc::new(until_killed)), has_lost_lock: None }
    }

    /// Ends when the process is being killed. For a process that the daemon cannot see, it never ends, but keeps
    /// interrupting the writer while no quorum answers.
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

    /// Answers the withheld operation with `EINTR`, so that a writer that has been killed can die. A live writer
    /// repeats its request.
    fn interrupt_writer(self: &Arc<Self>) {
        self.with_state(|state, deferred| {
            let withheld = state.stage().and_then(CommitStage::withheld);
            if let Some(answer) = withheld.and_then(Withheld::take_repeatable_answer) {
                deferred.reply(answer, Err(Errno(libc::EINTR)));
            }
        });
    }

    /// Performs the withheld operation of a transaction that changes nothing, and so needs no verdict.
    fn finish_unchanged(self: &Arc<Self>, withheld: Withheld, deferred: &mut Deferred) {
        match withheld {
            Withheld::WalWrite { offset, data, reply, .. } => {
                let len = data.len() as u32;
                let result = self.storage.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                deferred.answer(reply, result);
            }
            Withheld::Journal { end, answer, .. } => {
                self.discard_and_end_journal(end, answer, deferred);
            }
        }
    }

    /// Handles what the proposer reports about the transaction `id`.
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

    /// Performs and answers the withheld operation, because the log has accepted the transaction as `entry`.
    /// `incarnation` identifies this life of the database's name, which begins with its first commit.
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
        // An earlier entry in the queue can only belong to a deleted database of this name. A snapshot brings the
        // verdict without that deletion.
        state.gate.forget_queued(entry.index);
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                if self.storage.write_bytes(FileKind::Wal, offset, &data).is_err() {
                    self.storage.log().stop_after_quorum("writing the commit frame", &"see above");
                }
                // The store advances its position and checksums. Readers see that once the wal-index is updated.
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
                // With a rollback journal, the changed pages have waited in the overlay, outside the database file.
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
                    // The daemon may have adjusted the first page, but the kernel caches it as the application wrote
                    // it.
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
        self.step_locked(state, event, deferred);
    }

    /// Fails the withheld operation with `EIO`, because the transaction will never be committed.
    fn refused(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        if let Some((withheld, _)) = withheld {
            deferred.fail(withheld, Errno(libc::EIO));
        }
        self.end_failed(state, gate::Event::Refused, deferred);
    }

    /// Tells the gate how a COMMIT that got an error has ended. A writer that has the database to itself keeps its
    /// lock, so the tracking of its next transaction begins here.
    fn end_failed(
        self: &Arc<Self>,
        state: &mut State,
        event: gate::Event,
        deferred: &mut Deferred,
    ) {
        self.step_locked(state, event, deferred);
        exclusive_use::start_over(&self.storage, state, TransactionEnd::Failed);
    }

    /// Answers `EIO` without a verdict, after the operator's timeout or to a writer that is being killed. The
    /// transaction may still be committed, so the write lock stays held until the log decides.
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
        self.step_locked(state, gate::Event::OutcomeOpen, deferred);
    }

    /// Ends a journal whose transaction changed nothing, and discards the overlay with its uncommitted pages. That also
    /// drops the kernel's cache of them, so it runs on a thread that no reader waits for.
    pub(super) fn discard_and_end_journal(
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

    /// Takes the operation that the previous daemon had withheld, and that the kernel has sent again. An inherited
    /// COMMIT is finished when both this and the verdict have come, in either order.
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

    /// Takes the verdict on the previous daemon's proposal.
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

    /// Ends an inherited COMMIT that has its verdict, if its writer has gone or has got an error already. If the
    /// transaction was accepted, it is then applied from the log like another node's.
    pub(super) fn settle_unless_awaited(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let is_awaited = state
            .gate
            .hold
            .is_some_and(|hold| hold.application().is_some() && hold.phase != Phase::OutcomeOpen);
        if !is_awaited && let Some(stage @ CommitStage::Decided(_)) = state.stage() {
            *stage = CommitStage::Answered;
            self.end_failed(state, gate::Event::Settled, deferred);
        }
    }

    /// Finishes an inherited COMMIT, now that both its withheld operation and its verdict are here.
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
            // The proposal never reached the log. Its frames are still in the WAL, so it can be proposed anew.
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

    /// Finishes an inherited transaction that the log entry `index` has committed. That entry is in the gate's queue,
    /// where it cannot be applied because its own writer holds the lock.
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

    /// Applies the pages of an inherited transaction with a rollback journal from the log, because the previous daemon
    /// had them only in memory. This runs neither on a FUSE worker nor under the mutex, because the kernel may wait for
    /// either while it drops its cache.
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

/// What has to reach the cluster before a transaction, or together with it.
struct Prerequisites {
    /// The work that has to succeed before the transaction is proposed. `None` means that there is none.
    preparation: Option<BoxFuture<'static, bool>>,
    /// The earlier changes of ordinary files that go into the transaction's own log entry.
    batch: Option<Batch>,
}

/// Collects the prerequisites of a transaction. The preparation has up to three steps:
///
/// 1. It commits the *records*, the earlier changes of ordinary files, unless they can share the transaction's entry.
///    Otherwise a row could survive a crash without its file.
/// 2. If the wait would keep a directory locked without a timeout, it confirms that a quorum answers now.
/// 3. It sends a staged file to the other nodes.
fn prepare_proposal(
    shared: &Arc<Shared>,
    name: &DatabaseName,
    payload: &Payload,
    timeout: Option<Duration>,
    locks_directory: bool,
) -> Prerequisites {
    let (records, batch) = match shared.pending.batch_for_commit(name) {
        Ok(batch) => (None, batch),
        Err(earlier) => {
            let shared = Arc::clone(shared);
            let committed = async move { shared.commit_records(&earlier).await.unwrap_or(false) };
            (Some(committed.boxed()), None)
        }
    };
    let staged = StagedPayload::from_payload(payload);
    let confirms = locks_directory && timeout.is_none();
    if staged.is_none() && (!confirms || shared.contact().is_fresh()) {
        return Prerequisites { preparation: records, batch };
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
    Prerequisites { preparation: Some(Box::pin(preparation)), batch }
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

    /// An instance of an application that has been replaced must not commit, even if it already holds the write lock.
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
