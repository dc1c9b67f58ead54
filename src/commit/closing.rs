//! Keeps new write transactions from beginning, and winds the writing down for a clean stop or restart of the daemon.
//!
//! A COMMIT waits for its *verdict*, the Raft log's decision to accept or refuse it. If the mount ends meanwhile, the
//! application cannot know the outcome. A planned stop avoids that: running transactions may finish, and no new ones
//! begin. In a restart, the mount survives and the next daemon continues the open transactions, except those with a
//! rollback journal, whose changes are in this daemon's memory.
//!
//! The node calls the methods of [`Closing`]. For a stop, it calls [`Closing::close_to_writers`]. For a restart, it calls
//! [`Closing::prepare_restart`], [`Closing::give_back_unused_locks`] and [`Closing::until_decided`]. When the mount has
//! ended, [`Closing::stop_applying_and_sync`] syncs the databases. Lock requests learn of all this from [`Admission`].
//!
//! The *gate* of a database is the state machine with its locks. The gate's `hold` describes the local program that has
//! SQLite's write lock, if there is one. Its `cluster_lock` says whether this node has the cluster-wide write lock,
//! which a node keeps between transactions.

mod admission;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

pub use self::admission::Admission;
use super::catalog::Catalog;
use super::consensus::arbiter::LocalHolder;
use super::database::Database;
use super::transfer::durability::all_durable;
use litefs_py_logic::gate::{ClusterLock, Hold};
use litefs_py_store::StoreError;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long the entry that is being applied may take to finish.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls a condition. Returns false if it did not hold within `limit`.
async fn until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Blocks the thread until a condition holds, or the deadline has passed.
fn block_until(deadline: Instant, condition: impl Fn() -> bool) {
    while !condition() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The steps of a stop or a restart, which the node takes one after another.
#[derive(Clone, Copy)]
pub struct Closing<'a> {
    catalog: &'a Catalog,
}

impl<'a> Closing<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Prepares a restart, and waits until nobody here writes with a rollback journal. Returns false if a writer did
    /// not finish within `limit`. Its transaction will then fail.
    pub async fn prepare_restart(self, limit: Duration) -> bool {
        self.catalog.shared().admission.begin_restart();
        let has_journal = |database: &Arc<Database>| {
            database.state().lock().gate.hold.as_ref().is_some_and(Hold::has_journal)
        };
        until(limit, || !self.catalog.all().iter().any(has_journal)).await
    }

    /// Releases the cluster-wide write locks that no application here uses, so that other nodes need not wait for the
    /// next daemon. It blocks the thread.
    pub fn give_back_unused_locks(self) {
        for database in self.catalog.all() {
            let (cluster_lock, is_used) = {
                let gate = &database.state().lock().gate;
                (gate.cluster_lock, gate.hold.is_some())
            };
            if let ClusterLock::Held(held) = cluster_lock
                && !is_used
            {
                // Acting as if the leader had recalled the lock makes the gate release it.
                self.catalog.recall(held.term, &database.name, held.ticket);
            }
        }
    }

    /// Waits until every proposal has its verdict. Returns false after `limit`. The next daemon then gets the verdict
    /// and answers.
    pub async fn until_decided(self, limit: Duration) -> bool {
        until(limit, || self.catalog.shared().proposer.undecided_count() == 0).await
    }

    /// Answers further requests for write locks with "busy". Waits until nobody here holds one and every proposal has
    /// its verdict. Returns false after `limit`, for example if a program keeps a transaction open or the cluster has
    /// no quorum.
    pub async fn close_to_writers(self, limit: Duration) -> bool {
        self.catalog.shared().admission.close();
        until(limit, || !self.somebody_writes()).await
    }

    /// Makes the applied entries durable after the mount has ended, so that the next start replays little. Entries that
    /// do not reach the files within `limit` are replayed. Nothing is applied afterwards, because another process may
    /// soon own the data directory. It blocks the thread.
    ///
    /// # Errors
    /// The error of the first database that failed. The others are made durable nevertheless.
    pub fn stop_applying_and_sync(self, limit: Duration) -> Result<(), StoreError> {
        let shared = self.catalog.shared();
        // These are the write-behind commits, which have returned to their programs although no quorum has them yet.
        shared.pending.sync_to_disk();
        let up_to = *shared.applied.borrow();
        let deadline = Instant::now() + limit;
        // The stop may have cancelled the applying of a large transaction. Such a database gets no further, so it is
        // not waited for.
        let was_cancelled =
            |database: &Arc<Database>| shared.long_work.was_cancelled(&database.name);
        // Wait until each database has written its queued entries into its files, where readers see them.
        for database in &self.catalog.all() {
            block_until(deadline, || {
                database.state().is_visible(up_to.index) || was_cancelled(database)
            });
        }
        // Let no further entry begin, and wait for those that are being applied.
        shared.stopped.store(true, Ordering::Release);
        let deadline = Instant::now() + LAST_ENTRY_TIMEOUT;
        let mut databases = self.catalog.all();
        for database in &databases {
            let is_applying = || database.state().lock().gate.is_applying();
            block_until(deadline, || !is_applying() || was_cancelled(database));
        }
        // Sync the files. A database that has not reached `up_to` records only the entries that it has. The files of a
        // cancelled database stay as after a crash, and the next start recovers them.
        databases.retain(|database| !was_cancelled(database));
        all_durable(&databases, up_to)
    }

    /// Whether a proposal lacks its verdict, a write-behind commit has not reached a quorum, or a program has a write
    /// lock.
    fn somebody_writes(self) -> bool {
        self.catalog.shared().proposer.undecided_count() > 0
            || self.catalog.shared().pending.has_commits()
            || self.catalog.all().iter().any(|database| database.state().lock().gate.has_writer())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::Errno;
    use crate::testing::{JournalWriter, TIMEOUT, TestNode, first_page};

    #[test]
    fn a_running_transaction_may_finish_and_no_new_one_begins() {
        let node = TestNode::serving();
        let close = |limit| node.runtime.block_on(node.databases.closing().close_to_writers(limit));
        let database = node.create("app.db");
        let writer = JournalWriter::open(&database);
        writer.reserve().unwrap();
        assert!(!close(Duration::ZERO));
        writer.write_page(&first_page());
        writer.commit().unwrap();
        writer.close();
        assert!(close(TIMEOUT));
        let shared = node.databases.shared();
        shared
            .settings
            .set(crate::Settings { lock_wait: Duration::ZERO, ..shared.settings.current() });
        assert_eq!(JournalWriter::open(&database).reserve(), Err(Errno(libc::EAGAIN)));
    }
}
