//! Writes the transactions that the Raft log has committed into this node's database files.
//!
//! These are mostly other nodes' transactions. They wait in the queue of the database's *gate*, the state machine that
//! decides who may use the files next. When no local program is in the way, [`super::apply_loop`] takes the next one
//! and calls the [`Applier`]. In WAL mode the pages are appended to the WAL, so open readers keep their snapshots.
//! Otherwise they are written in place, which has to wait until nobody reads.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use super::monitor::StateMonitor;
use super::staging::open_payload;
use super::state::State;
use super::storage::Storage;
use litefs_py_base::engine::WorkStage;
use litefs_py_logic::cluster::Payload;
use litefs_py_logic::gate::{LifeStage, Queued};
use litefs_py_store::{JournalMode, Progress, StoreError};

/// A warning is logged if transactions of other nodes wait longer than this for a reader.
const LONG_READ: Duration = Duration::from_secs(5);

/// Applies the entries that the gate has taken from its queue.
#[derive(Clone, Copy)]
pub struct Applier<'a> {
    storage: &'a Storage,
    state: &'a StateMonitor,
}

impl<'a> Applier<'a> {
    pub fn new(storage: &'a Storage, state: &'a StateMonitor) -> Self {
        Self { storage, state }
    }

    /// Writes one transaction into the files. The gate has given the daemon the write lock for it.
    pub fn apply(self, queued: &Queued) -> Result<(), StoreError> {
        // A small transaction is inside its log entry. A large one is *staged*: the entry only names its file.
        let reader = open_payload(self.storage.shared(), &queued.payload)?;
        let Payload::Staged { len, .. } = queued.payload else {
            let ignore_progress: Progress<'_> = &|_, _| Ok(());
            return self.write(queued, reader, ignore_progress);
        };
        // A staged transaction takes long. As a job, its progress shows in the status, and a stop can cancel it.
        let job = self.storage.shared().long_work.begin(self.storage.name());
        let reader = Arc::clone(&job).reading(WorkStage::Unpacking, reader, len);
        self.write(queued, reader, &|done, bytes| job.report(WorkStage::Writing, done, bytes))
    }

    /// Writes the pages from `reader`, which are in LTX, LiteFS's file format for a transaction. Then checks that they
    /// lead to the position (transaction number and checksum) that the log entry names.
    fn write(
        self,
        queued: &Queued,
        reader: impl Read,
        progress: Progress<'_>,
    ) -> Result<(), StoreError> {
        // While the log is replayed at the start, there are no readers, so the pages go straight into the database file.
        let is_serving = self.state.lock().gate.is_open_to_applications();
        let uses_wal = is_serving && self.storage.mode() == JournalMode::Wal;
        if uses_wal && queued.page_size == self.storage.store().page_size() {
            // No application can begin a checkpoint during the append, but one may have begun earlier. Its SQLite may
            // have the WAL-reset bug, in which a restart of the WAL during a checkpoint corrupts the database. So the WAL
            // is not restarted then. Waiting for the checkpoint could deadlock: it may be waiting for the write lock,
            // which no application gets before this transaction is applied.
            let may_restart = !self.state.lock().gate.locks().is_app_checkpointing();
            self.storage.store().append(reader, queued.entry, may_restart)?;
        } else {
            if uses_wal {
                // The transaction changes the page size. A WAL has pages of one size, so it is checkpointed and ended.
                self.storage.store().exclusive_use().on_unlink()?;
            }
            self.storage.store().apply_in_place_with(reader, queued.entry, progress)?;
            // The transaction may have changed the journal mode in the first page.
            self.storage.refresh_journal_mode()?;
        }
        let found = self.storage.store().committed_position();
        if found != queued.position_after {
            return Err(StoreError::Diverged {
                name: self.storage.name().clone(),
                what: "what an entry of the log leads to",
                expected: queued.position_after,
                found,
            });
        }
        Ok(())
    }

    /// Handles an error of [`Self::apply`].
    ///
    /// If the files of a database that is not served yet are damaged, it is marked as *lost*, and is later fetched from
    /// another node. Any other failure stops the process, because a committed entry can be neither skipped nor refused.
    pub fn handle_failure(self, queued: &Queued, error: &StoreError) {
        let was_cancelled = self.storage.shared().long_work.was_cancelled(self.storage.name());
        if was_cancelled {
            // A stop of the node has cancelled the job. The applier keeps its locks, so nobody sees a part of the
            // transaction, and no later one is applied.
            return;
        }
        let mut state = self.state.lock();
        if state.gate.stage == LifeStage::Deleted {
            // The files were removed while the entry was being applied.
            state.gate.stop_applying();
            return tracing::debug!(database = %self.storage.name(), %error, "the database was deleted while a transaction was being applied");
        }
        if state.gate.stage == LifeStage::Serving || !error.is_damage() {
            drop(state);
            self.storage.error_log().exit_to_recover("applying", error);
        }
        tracing::error!(database = %self.storage.name(), %error, "its files are not what the log says");
        // The fetch needs the incarnation, which tells this database from earlier ones of the same name. The gate does
        // not know it yet if this entry is the database's first.
        state.gate.incarnation = Some(queued.incarnation);
        let former_bytes =
            u64::from(self.storage.store().pages()) * u64::from(self.storage.store().page_size());
        state.gate.mark_lost(former_bytes);
        // Wake those who wait for this entry, so that they check the database's state again.
        self.state.notify_progress();
    }

    /// Logs which programs have kept the queue waiting for [`LONG_READ`]. Readers block it only if the database has a
    /// rollback journal, or if the next transaction changes the page size.
    pub fn warn_of_blocking_readers(self, state: &State) {
        let Some(since) = state.gate.behind_since() else { return };
        let behind = self.storage.shared().now().saturating_sub(since);
        if behind < LONG_READ {
            return;
        }
        let behind_ms = behind.as_millis();
        let resizes = state.gate.next_changes_page_size(self.storage.store().page_size());
        let readers_can_block = !self.storage.is_wal() || resizes;
        if !readers_can_block
            || !self.storage.error_log().may_warn("a read transaction that is in the way")
        {
            return;
        }
        if self.storage.is_wal() {
            tracing::warn!(
                database = %self.storage.name(), pids = ?state.gate.locks().reader_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the page size changes; end their \
                 read transactions"
            );
        } else {
            tracing::warn!(
                database = %self.storage.name(), pids = ?state.gate.locks().database_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the database has a rollback \
                 journal on this node; use WAL mode, or read in short transactions"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestNode;
    use litefs_py_base::{EntryId, Incarnation, Position};

    #[test]
    fn an_entry_that_leads_elsewhere_makes_a_replaying_database_lost() {
        let (source, _) = TestNode::with_database();
        let commit = source.group.proposed.lock()[0].single_commit().unwrap().clone();
        let node = TestNode::replaying();
        let database = node.create("app.db");
        let queued = Queued {
            entry: EntryId { term: 1, index: 1 },
            incarnation: Incarnation(1),
            position_after: Position::EMPTY,
            page_size: commit.page_size,
            payload: commit.payload,
            since: Duration::ZERO,
        };
        let applier = Applier::new(&database.storage, &database.state);
        let error = applier.apply(&queued).unwrap_err();
        assert!(matches!(error, StoreError::Diverged { found, .. } if found == commit.new));
        applier.handle_failure(&queued, &error);
        assert!(database.state.is_lost());
        assert_eq!(database.state.incarnation(), Some(Incarnation(1)));
    }
}
