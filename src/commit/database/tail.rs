//! Adds commits to the *tail* of the WAL, and ends the tail when the Raft log has decided.
//!
//! A commit is *pending* if it is written to the WAL before the log has accepted or refused it. The frames of the pending
//! commits are the tail. Two features use that: [write-behind](super::write_behind), where the COMMIT returns early, and
//! [group commit](super::group_commits), where several commits share one log entry. This file has their common steps:
//!
//! 1. [`Database::may_join_tail`] and [`Database::add_to_tail`] make a commit pending.
//! 2. If the log accepts the commits, [`Database::accept_tail`] records them as committed.
//! 3. If it refuses them, [`Database::undo_tail`] appends frames that restore the committed pages.
//!
//! [`Database::suspend_pending`] stops new commits from becoming pending for a while.
//!
//! [`Database`] is one database on this node. Its `store` has the files, and `store.history()` records which frames are
//! committed and which are pending. A *tip* is an end of the WAL: a frame number with the WAL's salts. [`State`] is the
//! content of the database's mutex. It has the `gate`, the state machine with the locks, which is told of each step.
//! The gate's replies to programs go into `deferred`, which sends them when the mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::commit_frame_write::CommitFrameWrite;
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

impl Database {
    /// Whether the writer's transaction may be added to the WAL's tail.
    pub(super) fn may_join_tail(&self, state: &State, transaction: &WalTransaction) -> bool {
        // After a group commit was undone, readers may still have its frames in their snapshots. They get the committed
        // pages in place of those frames. The store can do that for only one group. So no new tail begins until the WAL
        // is restarted, which gives it new salts.
        let undone_group = self.store.history().withdrawn_group();
        let has_undone_group_in_this_wal =
            undone_group.is_some_and(|group| group.salts == transaction.tip.salts);
        // `latest_frames` has the last frame of each changed page.
        !transaction.latest_frames.is_empty()
            && state.gate.may_become_pending()
            && !has_undone_group_in_this_wal
            // A fenced writer is left over from an earlier run of its application.
            && !self.is_writer_fenced.load(Ordering::SeqCst)
            // `hold` describes the writer. If its lock on an ordinary file has expired, it must not commit, because
            // another node may be doing its work.
            && !state.gate.hold.is_some_and(|hold| locking::has_lost_file_lock(&self.storage, hold.pid))
    }

    /// Performs the write that completes a transaction, which is pending from then on. Returns the number of bytes
    /// written. `epoch` labels the tail. Under write-behind it is the number of the application's present run, and for
    /// a group commit it is a constant.
    pub(super) fn add_to_tail(
        self: &Arc<Self>,
        state: &mut State,
        epoch: u64,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        let CommitFrameWrite { transaction, offset, data } = write;
        let WalTransaction {
            page_size, database_pages: pages, first_frame, last_frame, tip, ..
        } = *transaction;
        // If the writer dies, the daemon has to enter the commit into the wal-index, and a full disk must not stop
        // that. So the space is reserved now.
        let reserved = self.store.reserve(page_size, pages, last_frame - first_frame + 1);
        let written = reserved
            .map_err(|error| self.storage.error_log().errno(&error))
            .and_then(|()| self.storage.write_bytes(FileKind::Wal, offset, data));
        if let Err(errno) = written {
            // For the gate, a commit that cannot be written ends like one that the log refuses.
            self.step_gate(state, Event::CommitRefused, deferred);
            return Err(errno);
        }
        self.store.history().add_pending(epoch, first_frame, tip);
        self.step_gate(state, Event::CommitPending { last_frame }, deferred);
        // If the writer keeps its write lock between transactions, this saves its next one two lock requests.
        self.preset_read_mark_if_lock_is_cached(state, tip);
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
        drop(self.state.lock());
        suspension
    }

    /// Undoes a refused tail with further frames that restore the committed pages. The gate has locked out all writers.
    pub(super) fn undo_tail(self: &Arc<Self>) {
        // With write-behind, the application was told that the commits had succeeded. So a copy of the database with
        // them is saved for the operator. A group commit needs no copy, because its COMMITs have not returned.
        if !self.has_group_commit() {
            self.set_tail_aside();
        }
        if let Err(error) = self.store.pending_frames().undo() {
            // The files of a deleted database may be closed, and need no undo.
            if self.state.is_deleted() {
                return;
            }
            self.storage.error_log().exit_to_recover("undoing refused commits", &error);
        }
        // The marker is a file which says that the WAL has a tail that was synced to disk. If it stayed, the next start
        // would save another copy.
        self.remove_sync_marker();
        self.with_state(|state, deferred| {
            self.end_group(state);
            self.step_gate(state, Event::TailUndone, deferred);
        });
    }
}
