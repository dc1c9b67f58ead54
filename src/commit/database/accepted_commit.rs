//! Completes a COMMIT whose transaction the Raft log has accepted.
//!
//! A program's last file operation of a COMMIT is the write of the WAL's commit frame, or the end of the rollback
//! journal. The daemon has *withheld* that operation so far: it has neither performed nor answered it.
//! [`Database::on_accepted`] does both:
//!
//! | Step | In WAL mode | With a rollback journal |
//! |---|---|---|
//! | 1 | Write the commit frame. | Copy the changed pages into the file from the *overlay*, a layer above it. |
//! | 2 | Record the new position and page checksums. | The same, and then end the journal. |
//! | 3 | Reply. | Reply. |
//!
//! The *position* is the transaction number and checksum. The new values were computed in advance, as a [`Preview`].
//!
//! An accepted transaction cannot be taken back. So if the files cannot be written, the process exits, and the next start
//! recovers from the log.
//!
//! [`Database`] is one database on this node. Its `store` has the files with their position, and its `storage` reads
//! and writes them as programs see them. [`State`] is the content of its mutex: the writer's open `transaction`, and
//! the `gate`, a state machine with the locks and with the queue of log entries that wait to be applied. Replies go
//! into `deferred`, which sends them when the mutex is released.

use std::sync::Arc;

use super::commit_frame_write::CommitFrameWrite;
use super::deferred::Deferred;
use super::error_log::ALREADY_LOGGED;
use super::journal_mode;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, OperationReply, Withheld};
use crate::counters::count;
use crate::file_api::FileKind;
use litefs_py_base::{EntryId, Incarnation};
use litefs_py_logic::gate;
use litefs_py_store::{Preview, off_worker};

impl Database {
    /// Performs and answers the withheld operation, because the log has accepted the transaction as `entry`.
    /// `incarnation` tells this database from earlier ones of the same name that were deleted.
    pub(super) fn on_accepted(
        self: &Arc<Self>,
        state: &mut State,
        incarnation: Incarnation,
        entry: EntryId,
        deferred: &mut Deferred,
    ) {
        let withheld = state.commit_stage_mut().and_then(CommitStage::take_proposed);
        let Some((withheld, preview)) = withheld else { return };
        count(&self.shared.counters.committed);
        // Earlier entries must not be applied over this commit. Normally none is queued. But this node may have learnt
        // of the acceptance from a Raft snapshot, which skips deletions. The queue can then still have entries of a
        // deleted database of the same name.
        state.gate.forget_queued(entry.index);
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                let write = CommitFrameWrite { transaction: &transaction, offset, data: &data };
                self.write_commit_frame(state, write, &preview, entry);
                deferred.answer(reply, Ok(data.len() as u32));
            }
            // `off_worker` is tokio's `block_in_place`, because this arm waits for the disk.
            Withheld::Journal { operation, reply, .. } => off_worker(|| {
                self.write_pages_and_end_journal(state, &operation, &preview, entry);
                self.reply_to_journal_commit(state, reply, deferred);
            }),
        }
        let event = gate::Event::Committed { incarnation, index: entry.index };
        self.step_gate(state, event, deferred);
    }

    /// Steps 1 and 2 in WAL mode.
    fn write_commit_frame(
        &self,
        state: &State,
        write: CommitFrameWrite<'_>,
        preview: &Preview,
        entry: EntryId,
    ) {
        let CommitFrameWrite { transaction, offset, data } = write;
        if self.storage.write_bytes(FileKind::Wal, offset, data).is_err() {
            self.storage.error_log().exit_to_recover("writing the commit frame", &ALREADY_LOGGED);
        }
        // The store advances its position and checksums to the `tip`, the transaction's last frame. Readers see
        // the transaction once the wal-index is updated.
        let mut recorded =
            self.store.history().record_local_commit(preview, entry, transaction.tip);
        // SQLite normally does that update itself. Under `locking_mode=EXCLUSIVE` it may keep the wal-index in
        // its own memory, and the daemon then updates the shared one.
        if state.transaction.as_ref().is_some_and(|open| open.has_private_index) {
            let tip = Some(transaction.tip);
            recorded = recorded.and_then(|()| self.store.exclusive_use().on_commit(tip));
        }
        if let Err(error) = recorded {
            self.storage.error_log().exit_to_recover("recording a commit", &error);
        }
        // A writer that keeps its write lock between transactions sends no unlock, at which a read mark of the
        // wal-index is normally moved. Moving the mark here saves its next transaction two lock requests.
        self.preset_read_mark_if_lock_is_cached(state, transaction.tip);
    }

    /// Steps 1 and 2 with a rollback journal.
    fn write_pages_and_end_journal(
        &self,
        state: &mut State,
        operation: &JournalOperation,
        preview: &Preview,
        entry: EntryId,
    ) {
        // If the transaction sets the journal mode for this node, store that mode.
        journal_mode::save_mode_set_by_transaction(&self.storage, state);
        let written = self.store.overlay().commit(preview, entry);
        // If the commit has switched to WAL mode, the WAL stays hidden from the writer (suspended) until it unlocks.
        if let Err(error) =
            written.and_then(|()| state.suspend_or_resume_wal_after_commit(&self.storage))
        {
            self.storage.error_log().exit_to_recover("writing the pages", &error);
        }
        if operation.perform(&self.storage).is_err() {
            self.storage.error_log().exit_to_recover("ending the journal", &ALREADY_LOGGED);
        }
    }

    /// Step 3 with a rollback journal.
    fn reply_to_journal_commit(
        self: &Arc<Self>,
        state: &State,
        reply: OperationReply,
        deferred: &mut Deferred,
    ) {
        if state.transaction.as_ref().is_some_and(OpenTransaction::may_have_adjusted_first_page) {
            // The daemon may have changed the journal mode or the change counter in page 1, for the sake of the other
            // nodes. The kernel still caches that page as the program wrote it. So the cached page is dropped before
            // the reply, by invalidating its first byte.
            deferred.task(self, move |database| {
                database.storage.kernel_cache().invalidate(0, 1);
                reply.send(Ok(()));
            });
        } else {
            deferred.answer_operation(reply, Ok(()));
        }
    }
}
