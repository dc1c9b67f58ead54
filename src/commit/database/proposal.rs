//! Proposes the encoded transaction of a COMMIT to the Raft log.
//!
//! [`super::committing`] calls this under the database's mutex. The COMMIT's last file operation stays *withheld*, that
//! is, unanswered, until [`super::verdicts`] gets the log's decision.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::commit_waits::verdict_timeout;
use super::deferred::Deferred;
use super::lifecycle::Database;
use super::ltx_builder::BuiltTransaction;
use super::prerequisites::Prerequisites;
use super::staging::payload_bytes;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, Withheld};
use super::{locking, restart_state};
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::Errno;
use litefs_py_logic::cluster::{Command, Commit};

impl Database {
    /// Returns a test of whether the writer has lost its `flock` or `fcntl` lock on an ordinary file, because this node
    /// was cut off for too long. It must not commit then: the lock's next holder may be doing the same work.
    pub(super) fn lost_file_lock_check(
        self: &Arc<Self>,
        state: &State,
    ) -> impl Fn() -> bool + Send + Sync + use<> {
        // This is `None` if the daemon itself is the writer.
        let writer = state.gate.hold.filter(|hold| hold.application().is_some());
        let this = Arc::clone(self);
        move || writer.is_some_and(|writer| locking::has_lost_file_lock(&this.storage, writer.pid))
    }

    /// Hands the transaction to the proposer, which takes an id for it, sends it to the leader and reports the outcome.
    pub(super) fn propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: BuiltTransaction,
        has_lost_file_lock: impl Fn() -> bool + Send + Sync + 'static,
        deferred: &mut Deferred,
    ) {
        let Some(transaction) = state.transaction.as_mut() else {
            return deferred.fail_withheld(withheld, Errno(libc::EIO));
        };
        let timeout = verdict_timeout(&self.shared.settings.current(), &withheld);
        // The kernel keeps the directory locked for as long as it waits for an unlink.
        let locks_directory =
            matches!(withheld, Withheld::Journal { operation: JournalOperation::Unlink, .. });
        transaction.stage = CommitStage::Proposed { withheld, preview: built.preview };
        let limit = WaitLimit {
            has_lost_lock: Some(Arc::new(has_lost_file_lock)),
            ..self.wait_limit(state.writer_pid(), timeout)
        };
        let bytes = payload_bytes(&built.payload);
        // `preparation` is the work that has to succeed first, such as sending a large transaction's file. `batch` has
        // the application's earlier changes of ordinary files (*records*), which go into the same log entry.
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
                pages: built.page_count,
                payload: built.payload,
            };
            match batch {
                Some(batch) => Command::RecordsAndCommit { batch, commit },
                None => Command::Commit(commit),
            }
        };
        self.shared.proposer.submit(preparation, make_command, limit, self.outcome_callback(bytes));
    }
}
