//! Takes a COMMIT from its last file operation to its proposal for the Raft log.
//!
//! That operation is the *commit point*: the write of the commit frame in WAL mode, or the end of the rollback journal.
//! It is *withheld*, so the program's thread waits in the kernel while these steps run:
//!
//! 1. If the WAL has a *tail* of earlier commits that the log has not decided yet, as with write-behind, the COMMIT
//!    waits for them ([`Database::propose_after_tail`]).
//! 2. The changed pages are encoded in LTX, LiteFS's file format for a transaction ([`Database::encode`]).
//! 3. The transaction is sent to the leader ([`Database::propose`]).
//! 4. The log accepts or refuses it, which is the *verdict*. [`super::verdicts`] then answers the withheld operation.
//!
//! Everything that can fail, such as reserving space and reading the pages, happens before the proposal, because a
//! committed transaction cannot be taken back.
//!
//! The methods run under the database's mutex. They leave answers and slow work in `deferred`, which runs when the mutex
//! is released. The *gate* is the state machine with the database's locks, and its `hold` is the holder of the write lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::commit_waits::verdict_timeout;
use super::deferred::Deferred;
use super::lifecycle::Database;
use super::ltx_builder::{BuiltTransaction, LtxBuilder, PageSource, is_large};
use super::prerequisites::Prerequisites;
use super::staging::payload_bytes;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, OperationReply, Withheld};
use super::{exclusive_use, locking, restart_state};
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::{Errno, FileKind};
use litefs_py_base::{Position, panics};
use litefs_py_logic::cluster::{Command, Commit};
use litefs_py_logic::gate::{self, Tail};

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
            // The gate has not heard of the commit point, so the transaction stays open for SQLite's rollback.
            return deferred.fail(withheld, self.storage.error_log().errno(&error));
        }
        self.step_gate(state, gate::Event::CommitPoint, deferred);
        // The daemon may have restarted during this COMMIT, and its predecessor has proposed the transaction.
        if state.stage().is_some_and(|stage| stage.is_inherited()) {
            return self.on_resent_operation(state, withheld, deferred);
        }
        self.build_and_propose(state, withheld, deferred);
    }

    /// Encodes the transaction and proposes it, or first waits for the end of the WAL's tail.
    pub(super) fn build_and_propose(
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
            let built = self.encode(base, &withheld);
            return self.propose_or_answer(state, withheld, built, deferred);
        }
        // A large transaction is encoded without the mutex, which readers need.
        if let Some(stage) = state.stage() {
            *stage = CommitStage::Building;
        }
        deferred.task(self, move |database| {
            let built = database.encode(base, &withheld);
            database.with_state(|state, deferred| {
                database.propose_or_answer(state, withheld, built, deferred);
            });
        });
    }

    /// Continues the COMMIT of the process `pid` when the tail has its verdict, because only then is the position known
    /// on which the transaction builds. The COMMIT fails if the tail is refused, or the wait is cut short.
    fn propose_after_tail(self: &Arc<Self>, pid: u32) {
        self.shared.start_flush(&self.name);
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
                () = this.monitor.until_tail_is_decided() => {}
                () = limit.until_reached() => {}
            }
            tokio::task::spawn_blocking(panics::watch(continue_commit));
        });
    }

    /// Encodes the transaction on top of the position (transaction number and checksum) `base`. Returns `None` if it
    /// changes nothing.
    pub(super) fn encode(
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

    /// Proposes the result of [`Self::encode`], or answers at once if that has failed or found no change.
    fn propose_or_answer(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: Result<Option<BuiltTransaction>, Errno>,
        deferred: &mut Deferred,
    ) {
        let has_lost_lock = self.lost_lock_check(state);
        let errno = match built {
            Ok(Some(built)) if !has_lost_lock() => {
                return self.propose(state, withheld, built, has_lost_lock, deferred);
            }
            // It was a ROLLBACK, or it wrote the same pages again.
            Ok(None) => return self.finish_unchanged(state, withheld, deferred),
            Ok(Some(_)) => Errno(libc::EIO),
            Err(errno) => errno,
        };
        deferred.fail(withheld, errno);
        self.end_failed(state, gate::Event::Refused, deferred);
    }

    /// Returns a test of whether the writer has lost its `flock` or `fcntl` lock on an ordinary file, because this node
    /// was cut off for too long. It must not commit then: the lock's next holder may be doing the same work.
    fn lost_lock_check(self: &Arc<Self>, state: &State) -> impl Fn() -> bool + Send + Sync + use<> {
        // This is `None` if the daemon itself is the writer.
        let program = state.gate.hold.filter(|hold| hold.application().is_some());
        let this = Arc::clone(self);
        move || program.is_some_and(|hold| locking::has_lost_lock(&this.storage, hold.pid))
    }

    /// Hands the transaction to the proposer. That runs the `preparation`, takes an id, sends the command that
    /// `make_command` makes for the id, and reports the outcome.
    fn propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: BuiltTransaction,
        has_lost_lock: impl Fn() -> bool + Send + Sync + 'static,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = state.transaction.as_mut() else {
            return deferred.fail(withheld, Errno(libc::EIO));
        };
        let timeout = verdict_timeout(&self.shared.settings.current(), &withheld);
        // The kernel keeps the directory locked for as long as it waits for an unlink.
        let locks_directory =
            matches!(withheld, Withheld::Journal { end: JournalOperation::Unlink, .. });
        transaction.stage = CommitStage::Proposed { withheld, preview: built.preview };
        let limit = WaitLimit {
            has_lost_lock: Some(Arc::new(has_lost_lock)),
            ..self.wait_limit(writer_pid(state), timeout)
        };
        let bytes = payload_bytes(&built.payload);
        let Prerequisites { preparation, batch } = Prerequisites::collect(
            &self.shared,
            &self.name,
            &built.payload,
            timeout,
            locks_directory,
        );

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
        self.shared.proposer.submit(preparation, make_command, limit, self.outcome_callback(bytes));
    }

    /// Performs the withheld operation of a transaction that changes nothing, and so needs no verdict.
    fn finish_unchanged(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        deferred: &mut Deferred,
    ) {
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
        self.step_gate(state, gate::Event::NothingChanged, deferred);
        // Under `locking_mode=EXCLUSIVE`, no lock request announces the next transaction, so it begins here.
        exclusive_use::restart_after_unchanged(&self.storage, state);
    }

    /// Ends a journal whose transaction changed nothing, and discards the overlay with its uncommitted pages. Discarding
    /// also drops the kernel's cache of those pages, which may block, so it runs as a deferred task.
    pub(super) fn discard_and_end_journal(
        self: &Arc<Self>,
        end: JournalOperation,
        answer: OperationReply,
        deferred: &mut Deferred,
    ) {
        deferred.task(self, move |database| {
            database.store.overlay().discard();
            answer.give(end.perform(&database.storage));
        });
    }
}

/// The process id of the holder of the write lock. It is 0 if there is no holder, or if the process is outside the
/// daemon's PID namespace.
fn writer_pid(state: &State) -> u32 {
    state.gate.hold.map_or(0, |hold| hold.pid)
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
