//! Adds commits to the *tail* of the WAL, and ends the tail when the Raft log has decided.
//!
//! A commit is *pending* if it is written to the WAL before the log has accepted or refused it. The frames of the pending
//! commits are the tail. Two features use that: [write-behind](super::write_behind), where the COMMIT returns early, and
//! [group commit](super::group_commits), where several commits share one log entry. This file has their common steps:
//!
//! 1. [`Database::may_join_tail`] and [`Database::add_to_tail`] make a commit pending.
//! 2. [`Database::accept_tail`] records the commits as committed, or [`Database::undo_tail`] restores the committed pages.
//!
//! Each step is reported to the *gate*, the state machine with the database's locks. Its replies to programs go into
//! `deferred`, which sends them when the database's mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::locking;
use super::state::State;
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use crate::pending::Suspension;
use litefs_py_base::EntryId;
use litefs_py_logic::capture::WalTransaction;
use litefs_py_logic::gate::Event;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::Preview;

/// An application's write to the WAL that completes a transaction, and has not been performed yet.
#[derive(Clone, Copy)]
pub struct CommitFrameWrite<'a> {
    pub transaction: &'a WalTransaction,
    pub offset: u64,
    pub data: &'a [u8],
}

impl Database {
    /// Whether the writer's transaction may be added to the WAL's tail.
    pub(super) fn may_join_tail(&self, state: &State, transaction: &WalTransaction) -> bool {
        // A reader whose snapshot includes an undone ("withdrawn") group commit has to get the committed pages in place of
        // its frames, until the WAL is restarted with new salts. The store can do that for only one group, so no new tail
        // begins before then.
        let withdrawn = self.store.history().withdrawn_group();
        !transaction.latest.is_empty()
            && state.gate.may_become_pending()
            && withdrawn.is_none_or(|group| group.salts != transaction.tip.salts)
            && !self.is_writer_fenced.load(Ordering::SeqCst)
            // A process whose lock on an ordinary file has expired must not commit: another node may be doing its work.
            && !state.gate.hold.is_some_and(|hold| locking::has_lost_lock(&self.storage, hold.pid))
    }

    /// Performs the write that completes a transaction, which is pending from then on. Returns the number of bytes
    /// written.
    pub(super) fn add_to_tail(
        self: &Arc<Self>,
        state: &mut State,
        epoch: u64,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        let CommitFrameWrite { transaction, offset, data } = write;
        let WalTransaction { page_size, pages, first_frame, last_frame, tip, .. } = *transaction;
        // If the writer dies, the daemon has to enter the commit into the wal-index, and a full disk must not stop
        // that. So the space is reserved now.
        let reserved = self.store.reserve(page_size, pages, last_frame - first_frame + 1);
        let written = reserved
            .map_err(|error| self.storage.error_log().errno(&error))
            .and_then(|()| self.storage.write_bytes(FileKind::Wal, offset, data));
        if let Err(errno) = written {
            // For the gate, a commit that cannot be written ends like one that the log refuses.
            self.step_gate(state, Event::Refused, deferred);
            return Err(errno);
        }
        self.store.history().add_pending(epoch, first_frame, tip);
        self.step_gate(state, Event::Pending { last_frame }, deferred);
        // The writer may keep its lock for the next transaction, and then sends no unlock at which to set a read mark.
        self.offer_next_read_mark(state, tip);
        Ok(data.len() as u32)
    }

    /// Records that this log entry has committed the pending commits up to `tip`. `preview` has the position and the
    /// page checksums that they lead to.
    pub(super) fn accept_tail(
        self: &Arc<Self>,
        state: &mut State,
        preview: &Preview,
        entry: EntryId,
        tip: WalTip,
        deferred: &mut Deferred,
    ) {
        if let Err(error) = self.store.history().record_tail_committed(preview, entry, tip) {
            self.storage.error_log().exit_to_recover("recording pending commits", &error);
        }
        count(&self.shared.counters.committed);
        // A transaction that is being written on top of the tail now has a committed base.
        if let Some(transaction) = &mut state.transaction {
            transaction.base = preview.position;
        }
        let event = Event::TailCommitted { last_frame: tip.frame, index: entry.index };
        self.step_gate(state, event, deferred);
    }

    /// Keeps further commits from becoming pending, until the result is dropped.
    pub(crate) fn suspend_pending(&self) -> Suspension {
        let suspension = self.shared.pending.suspend(Some(&self.name));
        // A commit that has just passed the check for a suspension holds the mutex until it is in the tail. Taking the
        // mutex waits for such a commit.
        drop(self.monitor.lock());
        suspension
    }

    /// Undoes a refused tail with further frames that restore the committed pages. The gate has locked out all writers.
    pub(super) fn undo_tail(self: &Arc<Self>) {
        // The COMMITs of a group have not returned, so no copy of them is needed.
        if !self.has_group_commit() {
            self.set_tail_aside();
        }
        if let Err(error) = self.store.tail().undo() {
            // The files of a deleted database may be closed, and need no undo.
            if self.monitor.is_deleted() {
                return;
            }
            self.storage.error_log().exit_to_recover("undoing refused commits", &error);
        }
        self.remove_sync_marker();
        self.with_state(|state, deferred| {
            self.end_group(state);
            self.step_gate(state, Event::TailUndone, deferred);
        });
    }
}
