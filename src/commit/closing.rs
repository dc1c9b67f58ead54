//! Keeps new write transactions from beginning, and winds the writing down for a clean stop or restart of the daemon.
//!
//! A COMMIT waits for its *verdict*, the Raft log's decision to accept or refuse it. If the mount ends meanwhile, the
//! application cannot know the outcome. A planned stop avoids that: running transactions may finish, and no new ones
//! begin. In a restart, the mount survives and the next daemon continues the open transactions, except those with a
//! rollback journal, whose changes are in this daemon's memory.
//!
//! The node calls the methods of [`Closing`]. For a stop, it calls [`Closing::close_to_writers`]. For a restart, it calls
//! [`Closing::prepare_restart`], [`Closing::give_back_unused_locks`] and [`Closing::until_decided`]. When the mount has
//! ended, [`Closing::make_applied_durable`] syncs the databases. [`Admission`] has the flags that lock requests check,
//! which also keep writers off a read-only node.
//!
//! The *gate* of a database is the state machine with its locks. The gate's `hold` describes the local program that has
//! SQLite's write lock, if there is one. Its `cluster` says whether this node has the cluster-wide write lock, which a
//! node keeps between transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::catalog::Catalog;
use super::consensus::arbiter::LocalHolder;
use super::database::Database;
use super::file_api::{LockRequest, Reply};
use super::transfer::durability::all_durable;
use litefs_py_base::ports::LockFile;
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
    pub fn make_applied_durable(self, limit: Duration) -> Result<(), StoreError> {
        let shared = self.catalog.shared();
        // These are the write-behind commits, which have returned to their programs although no quorum has them yet.
        shared.pending.sync_to_disk();
        let up_to = *shared.applied.borrow();
        let deadline = Instant::now() + limit;
        // The stop may have cancelled the applying of a large transaction. Such a database gets no further, so it is
        // not waited for.
        let was_cancelled = |database: &Arc<Database>| shared.work.was_cancelled(&database.name);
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
        // Sync the files. Each records only the entries that it has, even if it has not reached `up_to`. Those of the
        // cancelled databases stay as after a crash, and the next start recovers them.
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

/// Decides whether new write transactions may begin on this node. Running transactions are not affected.
#[derive(Default)]
pub struct Admission {
    /// The node is stopping.
    closing: AtomicBool,
    /// The next daemon is about to replace this one.
    restarting: AtomicBool,
    /// Requests that this daemon leaves unanswered. The kernel sends them again to the next daemon.
    left_requests: Mutex<Vec<Reply<()>>>,
    /// The node is a learner: it replicates, and its applications only read.
    is_learner: AtomicBool,
    /// Nobody may write, because the cluster was found to run both replication engines, the built-in one and LiteFS.
    suspended: AtomicBool,
}

impl Admission {
    /// Admits no further write transaction, because the node is stopping.
    pub fn close(&self) {
        self.closing.store(true, Ordering::Release);
    }

    /// Notes that the next daemon is about to take over. See [`Self::is_for_next_daemon`].
    pub fn begin_restart(&self) {
        self.restarting.store(true, Ordering::Release);
    }

    /// Sets whether this node is a learner, and returns the previous value.
    pub fn set_learner(&self, is_learner: bool) -> bool {
        self.is_learner.swap(is_learner, Ordering::AcqRel)
    }

    /// Makes the node read-only until [`Self::resume`].
    pub fn suspend(&self) {
        self.suspended.store(true, Ordering::Release);
    }

    pub fn resume(&self) {
        self.suspended.store(false, Ordering::Release);
    }

    /// Whether the node is a learner, or is suspended.
    pub fn is_read_only(&self) -> bool {
        self.is_learner.load(Ordering::Acquire) || self.suspended.load(Ordering::Acquire)
    }

    /// Whether no new write transaction may begin, because the node is read-only or is stopping.
    pub fn is_closed(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.is_read_only()
    }

    /// Whether this request is left for the next daemon to answer. A transaction with a rollback journal must not begin
    /// during a restart, because its changes would be in the memory of the daemon that ends.
    pub fn is_for_next_daemon(&self, request: LockRequest) -> bool {
        self.restarting.load(Ordering::Acquire)
            && request.file == LockFile::Database
            && request.is_to_write()
    }

    /// Keeps a request unanswered until this daemon ends.
    pub fn leave_unanswered(&self, reply: Reply<()>) {
        self.left_requests.lock().push(reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::Errno;
    use crate::testing::{JournalWriter, TIMEOUT, TestNode, first_page};
    use litefs_py_base::ports::LockKind;
    use litefs_py_logic::sqlite::locks::{RESERVED, SHARED_FIRST, WRITE};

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

    #[test]
    fn a_learner_can_be_admitted_again_but_a_node_that_stops_cannot() {
        let admission = Admission::default();
        assert!(!admission.set_learner(true));
        assert!(admission.is_closed());
        assert!(admission.set_learner(false));
        assert!(!admission.is_closed());
        admission.close();
        admission.set_learner(false);
        assert!(admission.is_closed() && !admission.is_read_only());
    }

    #[test]
    fn a_restart_leaves_only_writers_with_a_journal_to_the_next_daemon() {
        let admission = Admission::default();
        let journal = JournalWriter::request(LockKind::Exclusive, RESERVED, RESERVED);
        let wal = LockRequest {
            file: LockFile::Shm,
            ..JournalWriter::request(LockKind::Exclusive, WRITE, WRITE)
        };
        let reader = JournalWriter::request(LockKind::Shared, SHARED_FIRST, SHARED_FIRST);
        assert!(!admission.is_for_next_daemon(journal));
        admission.begin_restart();
        assert_eq!(
            [journal, wal, reader].map(|it| admission.is_for_next_daemon(it)),
            [true, false, false]
        );
    }
}
