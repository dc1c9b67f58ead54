//! Takes a COMMIT from its last file operation to its proposal for the Raft log.
//!
//! That operation is the *commit point*: the write of the commit frame in WAL mode, or the end of the rollback journal.
//! The daemon *withholds* it, so the program's thread waits in the kernel. [`Database::begin_commit`] gets it as a
//! [`Withheld`], and the transaction then goes through up to three [`CommitStage`]s:
//!
//! | Stage | When | Who has the `Withheld` | What follows |
//! |---|---|---|---|
//! | `BehindTail` | The WAL has a tail. | The stage | [`Database::continue_after_tail`] starts over. |
//! | `Building` | The transaction is large. | The task that encodes it | [`Database::propose_or_reply`] |
//! | `Proposed` | It is encoded, and changes something. | The stage | [`super::verdicts`] replies to the program. |
//!
//! The *tail* is earlier commits that were written to the WAL before the log had accepted or refused them.
//!
//! Everything that can fail, such as reserving space and reading the pages, happens before the proposal, because a
//! committed transaction cannot be taken back.
//!
//! [`Database`] is one database on this node, and [`State`] is the content of its mutex. `state.transaction` is the
//! writer's open transaction, with its stage. `state.gate` is the state machine with the database's locks, which is
//! told of each event and knows whether there is a tail. The methods that take `state` leave replies and slow work in
//! `deferred`, which runs when the mutex is released.

use std::sync::Arc;

use super::deferred::Deferred;
use super::exclusive_use;
use super::lifecycle::Database;
use super::ltx_builder::{BuiltTransaction, LtxBuilder};
use super::page_source::PageSource;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, OperationReply, Withheld};
use crate::file_api::{Errno, FileKind};
use crate::settings::Settings;
use litefs_py_base::{Position, panics};
use litefs_py_logic::gate::{self, Tail};

impl Database {
    /// Withholds the operation that completes a transaction, and proposes the transaction.
    pub(super) fn begin_commit(
        self: &Arc<Self>,
        state: &mut State,
        mut withheld: Withheld,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = &mut state.transaction else {
            return deferred.fail_withheld(withheld, Errno(libc::EIO));
        };
        // The other nodes need a header in page 1 that keeps its WAL mode and has a new change counter. SQLite does not
        // always write such a header, so the daemon adjusts it.
        if let Withheld::Journal { changes, .. } = &mut withheld
            && let Err(error) = transaction.prepare_first_page(&self.store, changes)
        {
            // The gate has not heard of the commit point, so the transaction stays open for SQLite's rollback.
            return deferred.fail_withheld(withheld, self.storage.error_log().errno(&error));
        }
        self.step_gate(state, gate::Event::CommitPoint, deferred);
        // After a restart of the daemon, the kernel sends the withheld operation again. If the previous daemon has
        // already proposed the transaction, the stage is *inherited*, and this daemon must not propose it again.
        if state.inherited_stage_mut().is_some() {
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
            return deferred.fail_withheld(withheld, Errno(libc::EIO));
        };
        if state.gate.tail != Tail::Empty {
            transaction.stage = CommitStage::BehindTail(withheld);
            return self.wait_for_tail_in_background(state.writer_pid());
        }
        let base = transaction.base;
        let settings = self.shared.settings.current();
        if !is_large(&withheld, &settings, self.store.page_size()) {
            let built = self.encode(base, &withheld);
            return self.propose_or_reply(state, withheld, built, deferred);
        }
        // A large transaction is encoded without the mutex, which readers need.
        transaction.stage = CommitStage::Building;
        deferred.task(self, move |database| {
            let built = database.encode(base, &withheld);
            database.with_state(|state, deferred| {
                database.propose_or_reply(state, withheld, built, deferred);
            });
        });
    }

    /// Schedules [`Self::continue_after_tail`] for when the log has decided the tail, because only then is it known what
    /// the transaction builds on. The wait ends early at the timeout, or if the process `pid` is killed.
    fn wait_for_tail_in_background(self: &Arc<Self>, pid: u32) {
        self.shared.start_flush(&self.name);
        let limit = self.wait_limit(pid, self.shared.settings.current().commit_timeout);
        let this = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = this.state.until_tail_is_decided() => {}
                () = limit.until_reached() => {}
            }
            let continue_commit = move || {
                this.with_state(|state, deferred| this.continue_after_tail(state, deferred));
            };
            tokio::task::spawn_blocking(panics::watch(continue_commit));
        });
    }

    /// Ends the stage `BehindTail`.
    fn continue_after_tail(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let withheld = state.commit_stage_mut().and_then(CommitStage::take_behind_tail);
        let Some(withheld) = withheld else { return };
        if state.gate.tail == Tail::Empty {
            self.build_and_propose(state, withheld, deferred);
        } else {
            // The tail was refused, or is still undecided at the end of the wait.
            self.abort_commit(state, withheld, Errno(libc::EIO), deferred);
        }
    }

    /// Encodes the changed pages in LTX, LiteFS's file format for a transaction. `base` is the position (transaction
    /// number and checksum) on which the transaction builds. Returns `None` if it changes nothing.
    pub(super) fn encode(
        &self,
        base: Position,
        withheld: &Withheld,
    ) -> Result<Option<BuiltTransaction>, Errno> {
        // The daemon's own switch to WAL mode must not change the file's modification time.
        let keeps_modification_time = self.wal_switch.is_running();
        LtxBuilder {
            storage: &self.storage,
            source: PageSource::from_withheld(withheld),
            base,
            keeps_modification_time,
        }
        .build()
    }

    /// Proposes the result of [`Self::encode`], or replies at once if that has failed or found no change.
    fn propose_or_reply(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: Result<Option<BuiltTransaction>, Errno>,
        deferred: &mut Deferred,
    ) {
        // The writer may have had an `flock` on an ordinary file, and lost it while this node was cut off. It must not
        // commit then, because the lock's next holder may be doing the same work.
        let has_lost_file_lock = self.lost_file_lock_check(state);
        match built {
            Err(errno) => self.abort_commit(state, withheld, errno, deferred),
            // It was a ROLLBACK, or it wrote the same pages again.
            Ok(None) => self.finish_unchanged(state, withheld, deferred),
            Ok(Some(_)) if has_lost_file_lock() => {
                self.abort_commit(state, withheld, Errno(libc::EIO), deferred);
            }
            Ok(Some(built)) => self.propose(state, withheld, built, has_lost_file_lock, deferred),
        }
    }

    /// Fails a COMMIT that the gate knows of. For the gate, that is the same as a refusal by the log.
    pub(super) fn abort_commit(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        errno: Errno,
        deferred: &mut Deferred,
    ) {
        deferred.fail_withheld(withheld, errno);
        self.finish_failed_commit(state, gate::Event::CommitRefused, deferred);
    }

    /// Performs the withheld operation of a transaction that changes nothing, and so need not go to the log.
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
            Withheld::Journal { operation, reply, .. } => {
                self.discard_and_end_journal(operation, reply, deferred);
            }
        }
        self.step_gate(state, gate::Event::NothingChanged, deferred);
        // Under `locking_mode=EXCLUSIVE`, no lock request announces the next transaction, so it begins here.
        exclusive_use::begin_after_unchanged(&self.storage, state);
    }

    /// Ends a journal whose transaction changed nothing. The pages that it wrote are in the *overlay*, a layer above the
    /// database file, and are discarded. That also drops the kernel's cache of them, which may block, so a task does it.
    pub(super) fn discard_and_end_journal(
        self: &Arc<Self>,
        operation: JournalOperation,
        reply: OperationReply,
        deferred: &mut Deferred,
    ) {
        deferred.task(self, move |database| {
            database.store.overlay().discard();
            reply.send(operation.perform(&database.storage));
        });
    }
}

/// Whether the transaction is too large for a log entry, and so is encoded into a file of its own.
fn is_large(withheld: &Withheld, settings: &Settings, page_size: u32) -> bool {
    let written_pages = match withheld {
        Withheld::WalWrite { transaction, .. } => transaction.latest_frames.len() as u64,
        Withheld::Journal { changes, .. } => changes.dirty.len() as u64,
    };
    // The page size of an empty database is 0, and 512 is the smallest that SQLite has.
    written_pages * u64::from(page_size.max(512)) > settings.staged_above
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::DatabaseFiles;
    use crate::testing::{JournalWriter, TestNode, first_page};
    use litefs_py_logic::cluster::Command;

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
