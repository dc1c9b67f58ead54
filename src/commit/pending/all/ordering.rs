//! Keeps a new commit or sync from overtaking this node's earlier changes that no quorum has yet.
//!
//! Those changes are of two kinds:
//!
//! - A *pending commit* is a SQLite transaction whose COMMIT has returned before a quorum has it (write-behind).
//! - A *record* describes one change of ordinary files, such as a rename. The node's *record store* keeps the records,
//!   and summarises those that no quorum has as one [`UncommittedRecords`] for each run of an application.
//!
//! One run of an application on this node is an *epoch*. [`PendingQueues`] has a queue for each epoch, which sends both
//! kinds to the Raft log. To *flush* changes is to send them at once, and to return a future for the outcome.
//!
//! The path of the new change selects what has to go first. If it is in the directory of an application, that
//! application's changes do. For any other path, all changes of the node do.
//!
//! - [`PendingQueues::flush_commits_preceding`] flushes the pending commits that have to go first.
//! - [`PendingQueues::records_preceding`] lists such records, and [`PendingQueues::flush_records`] flushes them.
//! - [`PendingQueues::announce_batch_for_commit`] spares a COMMIT that wait, by handing it the records to take along.
//!
//! # Rules
//! - **An application's changes keep their order.** Its pending commits and its records are one ordered history, which
//!   no other change of its node overtakes. So a sync and a COMMIT wait for the earlier records of all processes. A
//!   COMMIT can also take those records into its own log entry, which is accepted or refused as a whole. Without this,
//!   one process renames a file, another commits its row, and only the row survives the loss of the machine. Or a file
//!   survives without the row before it.
//!
//! A COMMIT may overtake records only if all of them are *deferrable*, as the name of a new file is until the file has
//! its content.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};

use super::PendingQueues;
use crate::pending::ports::BATCH_BYTES_MAX;
use litefs_py_base::DatabaseName;
use litefs_py_base::applications::is_within;
use litefs_py_logic::cluster::Batch;
use litefs_py_logic::pending::{UncommittedRecords, Waiter};

impl PendingQueues {
    /// Sends the pending commits that a change at this path must not overtake.
    ///
    /// Returns `None` if there are none, and otherwise a future that says whether they were committed. They are sent
    /// even if the future is dropped.
    pub fn flush_commits_preceding(&self, path: &[u8]) -> Option<BoxFuture<'static, bool>> {
        let mut queues = self.all();
        if queues.is_empty() {
            return None;
        }
        let applications = Arc::clone(&self.context.applications.borrow());
        // Within an application's directory, only the queues with commits in that directory count.
        if let Some((_, application)) = applications.owner_of(path) {
            let directory = application.options.directory.as_bytes();
            queues.retain(|queue| {
                queue.has_commit_in(|name| is_within(name.as_str().as_bytes(), directory))
            });
        }
        let up_to_newest = u64::MAX;
        let waits: Vec<_> = queues
            .iter()
            .filter_map(|queue| queue.flush_commits(up_to_newest, Waiter::SystemCall))
            .collect();
        (!waits.is_empty()).then(|| all_succeed(waits))
    }

    /// Like [`Self::flush_commits_preceding`], for all pending commits of the node.
    pub(crate) fn flush_all_commits(&self) -> Option<BoxFuture<'static, bool>> {
        // The root is in no application's directory.
        self.flush_commits_preceding(b"")
    }

    /// The uncommitted records that a change at this path must not overtake, each with its application's directory.
    fn records_with_directories(&self, path: &[u8]) -> Vec<(String, UncommittedRecords)> {
        let mut records = self.context.record_store().map_or_default(|store| store.uncommitted());
        // Within an application's directory, only the records of that directory count.
        if !records.is_empty() && self.context.applications.borrow().owner_of(path).is_some() {
            records.retain(|(directory, _)| is_within(path, directory.as_bytes()));
        }
        records
    }

    /// The uncommitted records that a sync of this path has to wait for.
    pub fn records_preceding(&self, path: &[u8]) -> Vec<UncommittedRecords> {
        self.records_with_directories(path).into_iter().map(|(_, records)| records).collect()
    }

    /// Whether there are records that a COMMIT of this database must not overtake.
    pub(crate) fn has_records_preceding(&self, database: &DatabaseName) -> bool {
        self.records_preceding(database.as_str().as_bytes()).iter().any(must_precede_commit)
    }

    /// Returns the earlier records that a COMMIT of this database takes along in its own log entry, as one *batch*, or
    /// `None` if none is uncommitted.
    ///
    /// The batch is also announced to the other nodes, whose readers of those files then wait for it. The COMMIT
    /// does not wait for the announcement, because each node applies the batch before it shows the row in any case.
    ///
    /// # Errors
    /// This is no failure. It returns records that cannot be taken along, because they are too large or belong to another
    /// application. The COMMIT has to wait until they are committed by themselves.
    pub(crate) fn announce_batch_for_commit(
        &self,
        database: &DatabaseName,
    ) -> Result<Option<Batch>, Vec<UncommittedRecords>> {
        let path = database.as_str().as_bytes();
        let mut earlier = self.records_with_directories(path);
        earlier.retain(|(_, records)| must_precede_commit(records));
        match earlier.as_slice() {
            [] => Ok(None),
            [(directory, records)]
                if is_within(path, directory.as_bytes()) && records.bytes <= BATCH_BYTES_MAX =>
            {
                // This gives `None` only if the records have been committed since they were listed.
                let announced = self
                    .context
                    .record_store()
                    .and_then(|store| store.announce_batch(records.epoch));
                Ok(announced.map(|announced| announced.batch))
            }
            _ => Err(earlier.into_iter().map(|(_, records)| records).collect()),
        }
    }

    /// Makes sure that the records of this epoch are sent in time, although no call waits for them.
    pub fn send_records_soon(&self, epoch: u64) {
        self.queue_or_create(epoch).send_records_soon();
    }

    /// Sends these records at once. The future says whether each of them is committed, or has gone to `lost+found`
    /// because its epoch has ended.
    pub(crate) fn flush_records(&self, all: &[UncommittedRecords]) -> BoxFuture<'static, bool> {
        let flush = |records: &UncommittedRecords| {
            self.queue_or_create(records.epoch).flush_records(records.last_number)
        };
        all_succeed(all.iter().map(flush).collect())
    }
}

/// Whether a COMMIT must not overtake these records. Their `age` counts only records that are not deferrable.
fn must_precede_commit(records: &UncommittedRecords) -> bool {
    let are_all_deferrable = records.age.is_none();
    !are_all_deferrable
}

/// Waits for all futures, and says whether each has returned true.
fn all_succeed(waits: Vec<BoxFuture<'static, bool>>) -> BoxFuture<'static, bool> {
    join_all(waits).map(|results| !results.contains(&false)).boxed()
}
