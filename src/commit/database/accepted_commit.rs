//! Completes a COMMIT whose transaction the Raft log has accepted.
//!
//! The daemon has *withheld* the COMMIT's last file operation so far, and the program waits for the reply to it.
//!
//! | Step | In WAL mode | With a rollback journal |
//! |---|---|---|
//! | 1 | Write the commit frame. | Copy the changed pages from the *overlay*, where they have waited, into the file. |
//! | 2 | Advance the store's position and checksums. | The same, and then end the journal. |
//! | 3 | Reply. | Reply. |
//!
//! The new position and checksums were computed when the transaction was encoded, and are its [`Preview`].
//!
//! An accepted transaction cannot be taken back. So if the files cannot be written, the process exits, and the next start
//! recovers from the log.
//!
//! The *gate* is the state machine with the database's locks, and with the queue of committed entries that wait to be
//! applied. Replies go into `deferred`, which sends them when the database's mutex is released.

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
    /// `incarnation` identifies this life of the database's name, which begins with its first commit.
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
        // Earlier entries must not be applied over this commit. Normally none is queued. But if the verdict came in a
        // snapshot, which skips deletions, there can be some of a deleted database that had the same name.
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
        // Set a read mark of the wal-index in advance, which saves the writer's next transaction two lock requests.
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
        journal_mode::save_mode_set_by_transaction(&self.storage, state);
        let written = self.store.overlay().commit(preview, entry);
        // If the commit has switched to WAL mode, the WAL stays hidden (suspended) until the writer unlocks.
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
            // The daemon may have changed the header's journal mode or change counter for the other nodes, while the kernel
            // caches page 1 as the program wrote it. Invalidating the first byte drops the page.
            deferred.task(self, move |database| {
                database.storage.kernel_cache().invalidate(0, 1);
                reply.send(Ok(()));
            });
        } else {
            deferred.answer_operation(reply, Ok(()));
        }
    }
}
