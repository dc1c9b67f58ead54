//! Takes a COMMIT from its last file operation, through the Raft log, to its answer.
//!
//! That operation is the *commit point*: the write of the commit frame in WAL mode, or the end of the rollback journal.
//! [`super::file_writes`] recognises it and calls [`Database::commit`]. The operation is then *withheld*, so the
//! application's thread waits in the kernel while these steps run:
//!
//! 1. [`Database::build_and_propose`] encodes the changed pages in LTX, LiteFS's file format for a transaction. If the
//!    WAL has a *tail* of earlier commits that the log has not decided yet, as with write-behind, it first waits for them.
//! 2. [`Database::propose`] sends the transaction to the leader. A large one is *staged*: it goes to the other nodes as a
//!    file first, and its log entry only names that file.
//! 3. This node's applied log accepts or refuses the transaction, which is the *verdict* ([`Database::on_event`]).
//! 4. After an acceptance, [`Database::on_accepted`] performs and answers the withheld operation. After a refusal, the
//!    application gets `EIO`, and SQLite rolls back.
//!
//! Most methods run under the database's mutex, and leave their answers and slow work in `deferred`, which runs when the
//! mutex is released. `step_locked` reports each outcome to the *gate*, the state machine that has the database's locks.
//! The gate's `hold` describes the holder of the write lock. [`CommitStage`] says how far the COMMIT is.
//!
//! The methods from [`Database::on_resent_operation`] on handle a restart of the daemon in the middle of a COMMIT
//! ([`super::restart`]). The new daemon *inherits* that COMMIT. It can finish it once two things have come, in either
//! order: the withheld operation, which the kernel sends again, and the verdict.
//!
//! Everything that can fail, such as reserving space and reading the pages, happens before the proposal, because a
//! committed transaction cannot be taken back. If something fails afterwards nevertheless, the process stops, and the
//! next start recovers from the log (`stop_after_quorum`, which does not return).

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
use crate::consensus::caller_watch::{CALLER_POLL_INTERVAL, Caller};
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
        // The journal mode and the change counter in the first page also concern the other nodes, and may need adjusting.
        if let Withheld::Journal { commit, .. } = &mut withheld
            && let Err(error) = transaction.prepare_first_page(&self.store, commit)
        {
            return deferred.fail(withheld, self.storage.log().errno(&error));
        }
        self.step_locked(state, gate::Event::CommitPoint, deferred);
        if state.stage().is_some_and(|stage| stage.is_inherited()) {
            return self.on_resent_operation(state, withheld, deferred);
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
            return self.propose_after_tail(writer_pid(state));
        }
        let base = transaction.base;
        let settings = self.shared.settings.current();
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
        drop(self.shared.pending.flush_commits_before(self.name.as_str().as_bytes()));
        let limit = self.wait_limit(pid, self.shared.settings.current().commit_timeout);
        let this = Arc::clone(self);
        let continue_commit = move || {
            this.with_state(|state, deferred| {
                let withheld = state.stage().and_then(CommitStage::take_behind_tail);
                let Some(withheld) = withheld else { return };
                if state.gate.tail == Tail::Empty {
                    return this.build_and_propose(state, withheld, deferred);
                }
                // The tail was refused, or is still undecided at the end of the wait.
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
            tokio::task::spawn_blocking(panics::watch(continue_commit));
        });
    }

    /// Encodes the transaction on top of the position (transaction number and checksum) `base`. Returns `None` if it
    /// changes nothing.
    fn build(
        &self,
        base: Position,
        withheld: &Withheld,
    ) -> Result<Option<BuiltTransaction>, Errno> {
        // The daemon's own switch to WAL mode must not change the file's modification time.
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
        // This is `None` if the daemon itself is the writer.
        let program = state.gate.hold.filter(|hold| hold.application().is_some());
        let this = Arc::clone(self);
        // A program loses its `flock` and `fcntl` locks on ordinary files if its node is cut off for too long. It must
        // not commit then, because the lock's next holder on another node may be doing the same work.
        let has_lost_lock =
            move || program.is_some_and(|hold| locking::has_lost_lock(&this.storage, hold.pid));

        // Answer at once if there is nothing to propose.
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
                // Under `locking_mode=EXCLUSIVE`, no lock request announces the next transaction, so it begins here.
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

        // Choose how long the writer may wait for the verdict. `None` is no limit.
        let settings = self.shared.settings.current();
        let timeout = match &withheld {
            Withheld::WalWrite { .. } => settings.commit_timeout,
            // The daemon's own transaction always has a limit, because it keeps all readers out.
            Withheld::Journal { end: JournalEnd::None, .. } => Some(settings.unlink_timeout),
            Withheld::Journal { .. } => settings.directory_timeout(),
        };
        // The kernel keeps the directory locked for as long as it waits for an unlink.
        let locks_directory = matches!(withheld, Withheld::Journal { end: JournalEnd::Unlink, .. });
        transaction.stage = CommitStage::Proposed { withheld, change: built.change };
        let limit = self.wait_limit(writer_pid(state), timeout);
        let limit = WaitLimit { has_lost_lock: Some(Arc::new(has_lost_lock)), ..limit };
        let bytes = payload_bytes(&built.payload);

        // Collect what has to reach the cluster before the transaction.
        let Prerequisites { preparation, batch } =
            prepare_proposal(&self.shared, &self.name, &built.payload, timeout, locks_directory);
        // The transaction must not overtake the write-behind commits of other databases either.
        let pending_timeout =
            if locks_directory { timeout.or(Some(STALL_TIMEOUT)) } else { timeout };
        let preparation = self.shared.after_pending(&self.name, pending_timeout, preparation);

        // The proposer calls `make_command` after the preparation, when it has an id for the transaction.
        let database = self.name.clone();
        let incarnation = state.gate.incarnation;
        let this = Arc::clone(self);
        let make_command = move |id| {
            // The id is recorded before it can be committed, so that the next daemon can ask for its verdict.
            restart_state::record_proposal(&this.store, id, built.new);
            // A writer is *fenced* when a newer instance of its application has taken over, and must not commit then.
            // This is checked after the id was taken, because a fence that comes later makes the log refuse that id.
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

        // It calls `on_event` with the outcome.
        let database = Arc::clone(self);
        let submitted_at = Instant::now();
        let on_event = Box::new(move |id, event| {
            database.note_commit_wait(submitted_at.elapsed());
            if matches!(event, Event::Verdict { verdict: Verdict::Accepted { .. }, .. }) {
                database.shared.counters.committed_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            database.on_event(id, event);
        });
        self.shared.proposer.submit(preparation, make_command, limit, on_event);
    }

    /// Returns what ends the wait of the process `pid` for a verdict: the timeout, or the death of the process. `pid`
    /// is 0 if the process is outside the daemon's PID namespace.
    pub(super) fn wait_limit(self: &Arc<Self>, pid: u32, timeout: Option<Duration>) -> WaitLimit {
        let this = Arc::clone(self);
        let until_killed = move || Arc::clone(&this).until_killed(pid).boxed();
        WaitLimit { timeout, until_killed: Some(Arc::new(until_killed)), has_lost_lock: None }
    }

    /// Ends when the process is being killed. If `pid` is 0, the daemon cannot see the process's signals, so this never
    /// ends. It then keeps interrupting the writer while no quorum answers, which lets a killed one die.
    async fn until_killed(self: Arc<Self>, pid: u32) {
        if pid != 0 {
            return self.shared.until_killed(Caller::Process(pid)).await;
        }
        loop {
            if !self.shared.has_recent_quorum() {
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

    /// Handles what the proposer reports about the transaction `id`. A verdict is `late` if it follows `TimedOut`.
    fn on_event(self: &Arc<Self>, id: TransactionId, event: Event) {
        self.with_state(|state, deferred| {
            match event {
                Event::TimedOut => self.on_timed_out(state, id, deferred),
                Event::NotProposed => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, "no leader took the transaction in time");
                    self.on_refused(state, deferred);
                }
                Event::Verdict {
                    verdict: Verdict::Accepted { incarnation, .. },
                    entry,
                    late: false,
                    ..
                } => {
                    self.on_accepted(state, incarnation, entry, deferred);
                }
                Event::Verdict { verdict: Verdict::Refused(reason), late: false, .. } => {
                    count(&self.shared.counters.refused);
                    tracing::info!(database = %self.name, %id, %reason, "transaction refused");
                    self.on_refused(state, deferred);
                }
                // The application got EIO already, and the gate only has to learn that the outcome is known. If the
                // transaction was accepted, it is applied from the log like another node's.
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
    fn on_accepted(
        self: &Arc<Self>,
        state: &mut State,
        incarnation: Incarnation,
        entry: EntryId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.stage().and_then(CommitStage::take_proposed);
        let Some((withheld, change)) = withheld else { return };
        count(&self.shared.counters.committed);
        // The gate's queue has the committed entries that wait to be applied. An earlier one can only be there if it
        // belongs to a deleted database of this name, and the verdict came in a snapshot, which skips that deletion.
        state.gate.forget_queued(entry.index);
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                if self.storage.write_bytes(FileKind::Wal, offset, &data).is_err() {
                    self.storage.log().stop_after_quorum("writing the commit frame", &"see above");
                }
                // The store advances its position and checksums to the `tip`, the transaction's last frame. Readers see
                // the transaction once the wal-index is updated.
                let mut recorded = self.store.history().adopt(&change, entry, transaction.tip);
                // SQLite normally does that update itself. Under `locking_mode=EXCLUSIVE` it may keep the wal-index in
                // its own memory, and the daemon then updates the shared one.
                if state.transaction.as_ref().is_some_and(|open| open.has_own_index) {
                    let tip = Some(transaction.tip);
                    recorded = recorded
                        .and_then(|()| self.store.exclusive_use().index_for_application(tip));
                }
                if let Err(error) = recorded {
                    self.storage.log().stop_after_quorum("recording a commit", &error);
                }
                // Set a read mark of the wal-index in advance, which saves the writer's next transaction two lock requests.
                self.offer_next_read_mark(state, transaction.tip);
                deferred.answer(reply, Ok(data.len() as u32));
            }
            // `off_worker` is tokio's `block_in_place`, because this arm waits for the disk.
            Withheld::Journal { end, answer, .. } => off_worker(|| {
                // This is `Some` if the transaction sets this node's journal mode, and true if that is not WAL.
                let leaves_wal =
                    state.transaction.as_ref().and_then(|transaction| transaction.leaves_wal);
                if let Some(leaves) = leaves_wal {
                    JournalChoice::save(&self.storage, leaves);
                }
                // With a rollback journal, the changed pages have waited in the overlay, outside the database file.
                let written = self.store.overlay().commit(&change, entry);
                // If the header says WAL now, the writer still reads the file without the WAL until it unlocks.
                if let Err(error) =
                    written.and_then(|()| state.update_wal_suspension(&self.storage))
                {
                    self.storage.log().stop_after_quorum("writing the pages", &error);
                }
                if end.perform(&self.storage).is_err() {
                    self.storage.log().stop_after_quorum("ending the journal", &"see above");
                }
                let follows_commit_under_same_lock =
                    state.transaction.as_ref().is_some_and(|transaction| transaction.reuses_lock);
                if follows_commit_under_same_lock || leaves_wal.is_some() {
                    // In these two cases `commit` may have adjusted the first page, but the kernel caches it as the
                    // application wrote it. Invalidating the first byte drops that page before the answer.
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
    fn on_refused(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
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
    fn on_timed_out(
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

    /// Ends a journal whose transaction changed nothing, and discards the overlay with its uncommitted pages. Discarding
    /// also drops the kernel's cache of those pages, which may block, so it runs as a deferred task.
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

    /// Handles the operation that the previous daemon had withheld, and that the kernel has sent again. It finishes the
    /// COMMIT if the verdict is here already, and otherwise keeps the operation.
    pub(super) fn on_resent_operation(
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

    /// Handles the verdict on the previous daemon's proposal. It finishes the COMMIT if the kernel has sent the withheld
    /// operation again already, and otherwise keeps the verdict.
    pub(super) fn on_inherited_verdict(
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
            _ => self.end_inherited_unless_writer_waits(state, deferred),
        }
    }

    /// Ends an inherited COMMIT that has its verdict, if no operation will be sent again because the writer has gone or
    /// has got an error already. If the transaction was accepted, it is then applied from the log like another node's.
    pub(super) fn end_inherited_unless_writer_waits(
        self: &Arc<Self>,
        state: &mut State,
        deferred: &mut Deferred,
    ) {
        let does_writer_wait = state
            .gate
            .hold
            .is_some_and(|hold| hold.application().is_some() && hold.phase != Phase::OutcomeOpen);
        if !does_writer_wait && let Some(stage @ CommitStage::Decided(_)) = state.stage() {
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
            // If the database was deleted since, its entry is gone from the gate's queue, and the last arm applies.
            Verdict::Accepted { index, .. } if state.gate.life != gate::LifeStage::Deleted => {
                self.finish_accepted_inherited(state, withheld, index, deferred);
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
    fn finish_accepted_inherited(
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
        // With a rollback journal, the pages are gone with the previous daemon, and are taken from the log entry.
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
        // In WAL mode, the pages are still in the WAL. Encoding them again restores the state in which the previous daemon
        // waited for the verdict, so the usual path can finish the COMMIT.
        match self.build(base, &withheld) {
            Ok(Some(built)) if built.new == queued.new => {
                if let Some(transaction) = &mut state.transaction {
                    transaction.stage = CommitStage::Proposed { withheld, change: built.change };
                }
                self.on_accepted(state, queued.incarnation, queued.entry, deferred);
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
            self.state.lock().update_wal_suspension(&self.storage)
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

/// The process id of the holder of the write lock. It is 0 if there is no holder, or if the process is outside the
/// daemon's PID namespace.
fn writer_pid(state: &State) -> u32 {
    state.gate.hold.map_or(0, |hold| hold.pid)
}

/// What has to reach the cluster before a transaction, or together with it.
struct Prerequisites {
    /// The work that has to succeed before the transaction is proposed, which returns true if it has. `None` means that
    /// there is no such work.
    preparation: Option<BoxFuture<'static, bool>>,
    /// The earlier changes of ordinary files that go into the transaction's own log entry.
    batch: Option<Batch>,
}

/// Collects the prerequisites of a transaction. The preparation has up to three steps:
///
/// 1. It commits the application's earlier changes of ordinary files (*records*), unless they can share the
///    transaction's log entry. Otherwise a row that names a file could survive a crash without that file.
/// 2. If the wait for the verdict would keep a directory locked without a timeout, it confirms that a quorum answers now.
/// 3. It sends the file of a staged transaction to the other nodes.
fn prepare_proposal(
    shared: &Arc<Shared>,
    name: &DatabaseName,
    payload: &Payload,
    timeout: Option<Duration>,
    locks_directory: bool,
) -> Prerequisites {
    let (commit_records, batch) = match shared.pending.batch_for_commit(name) {
        // There are no earlier records, or they fit into the transaction's entry.
        Ok(batch) => (None, batch),
        // These records need log entries of their own.
        Err(earlier) => {
            let shared = Arc::clone(shared);
            let committed = async move { shared.commit_records(&earlier).await.unwrap_or(false) };
            (Some(committed.boxed()), None)
        }
    };
    let staged = StagedPayload::from_payload(payload);
    let must_confirm_quorum = locks_directory && timeout.is_none();
    // `is_fresh` means that a quorum has answered just now.
    if staged.is_none() && (!must_confirm_quorum || shared.contact().is_fresh()) {
        return Prerequisites { preparation: commit_records, batch };
    }
    let shared = Arc::clone(shared);
    let preparation = async move {
        if OptionFuture::from(commit_records).await == Some(false) {
            return false;
        }
        if must_confirm_quorum && !shared.contact().confirm().await {
            return false;
        }
        let Some(staged) = staged else { return true };
        while !staged.distribute(&shared.group, timeout.unwrap_or(STALL_TIMEOUT)).await {
            // The leader has not got the file. This is retried only while the quorum is missing, and only if the COMMIT
            // may wait without limit. A leader that has a quorum and still refuses the file may never take it.
            if timeout.is_some() || locks_directory || shared.has_recent_quorum() {
                return false;
            }
            // A staged file that no log entry names would be removed after a while.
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
