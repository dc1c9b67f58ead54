//! Puts the pages of a transaction into the files, if the previous daemon proposed it and the Raft log has accepted it.
//!
//! This is the last step of [`super::inherited_commit`]. The program still holds the write lock, and waits for the reply
//! to the *withheld* last operation of its COMMIT. Its lock keeps the log entry in the queue of the *gate*, the state
//! machine with the database's locks, so the entry is taken from there.

use std::sync::Arc;

use super::deferred::Deferred;
use super::journal_mode;
use super::lifecycle::Database;
use super::staging::open_payload;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, Withheld};
use crate::file_api::Errno;
use litefs_py_logic::gate::{self, Queued};

impl Database {
    /// Finishes an inherited transaction that the log entry `index` has committed.
    pub(super) fn finish_accepted_inherited(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        index: u64,
        deferred: &mut Deferred,
    ) {
        let base = state.transaction.as_ref().map(|transaction| transaction.base);
        let (Some(queued), Some(base)) = (state.gate.take_queued(index), base) else {
            self.storage.error_log().exit_to_recover(
                "finishing a COMMIT from before the restart",
                &"its entry is missing",
            );
        };
        // With a rollback journal, the pages are gone with the previous daemon, and are taken from the log entry.
        if let Withheld::Journal { operation, reply, .. } = withheld {
            // The transaction may have changed this node's journal mode.
            journal_mode::save_mode_set_by_transaction(&self.storage, state);
            return deferred.task(self, move |database| {
                reply.send(database.finish_journal(&queued, &operation));
            });
        }
        // In WAL mode, the pages are still in the WAL. Encoding them again restores the state in which the previous daemon
        // waited for the verdict, so the usual path can finish the COMMIT.
        match self.encode(base, &withheld) {
            // Both must lead to the same position (transaction number and checksum).
            Ok(Some(built)) if built.new == queued.position_after => {
                if let Some(transaction) = &mut state.transaction {
                    transaction.stage = CommitStage::Proposed { withheld, preview: built.preview };
                }
                self.on_accepted(state, queued.incarnation, queued.entry, deferred);
            }
            _ => self
                .storage
                .error_log()
                .exit_to_recover("finishing a COMMIT from before the restart", &"its pages differ"),
        }
    }

    /// Applies the pages of an inherited transaction with a rollback journal from the log, because the previous daemon
    /// had them only in memory. This runs neither on a FUSE worker nor under the mutex, because the kernel may wait for
    /// either while it drops its cache.
    fn finish_journal(
        self: &Arc<Self>,
        queued: &Queued,
        operation: &JournalOperation,
    ) -> Result<(), Errno> {
        let apply = || {
            let payload = open_payload(&self.shared, &queued.payload)?;
            self.store.apply_in_place(payload, queued.entry)?;
            // If the commit has switched to WAL mode, the WAL stays hidden until the writer unlocks.
            self.state.lock().suspend_or_resume_wal_after_commit(&self.storage)
        };
        if let Err(error) = apply() {
            self.storage.error_log().exit_to_recover("writing the pages", &error);
        }
        let ended = operation.perform(&self.storage);
        self.step(gate::Event::Committed {
            incarnation: queued.incarnation,
            index: queued.entry.index,
        });
        ended
    }
}
