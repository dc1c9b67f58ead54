//! The orderly end of a node, from the writers' side: transactions that are under way may
//! end, and no new ones begin. A COMMIT that the end of the mount cuts off has an open outcome,
//! which a planned stop need not cost anybody. And a node that must not write at all: a learner.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::databases::AllDatabases;
use crate::commit::consensus::arbiter::Holder;
use crate::commit::database::state::{Database, Shared};
use crate::commit::gate::{ClusterLock, Hold, LockRequest};
use crate::commit::transfer::snapshots::all_durable;
use crate::core::ports::LockFile;
use crate::store::StoreError;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long the entry that is being applied may take to its end.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until it is so. False: it was not, within `limit`.
async fn until(limit: Duration, is_so: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !is_so() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

impl Shared {
    /// Nobody begins to write here.
    pub(super) fn is_closed_to_writers(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.is_read_only()
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire)
    }

    /// Whether the next daemon is to answer this request. What a writer with a rollback journal changes is in the memory
    /// of the daemon that let it begin.
    pub(super) fn leaves(&self, request: LockRequest) -> bool {
        self.making_way.load(Ordering::Acquire)
            && request.file == LockFile::Database
            && request.is_to_write()
    }
}

impl AllDatabases {
    /// Another daemon is about to follow. Waits until nobody here writes with a rollback journal. False if somebody was
    /// not done within `limit`: that transaction will fail.
    pub async fn make_way(&self, limit: Duration) -> bool {
        self.shared().making_way.store(true, Ordering::Release);
        let has_journal = |database: &Arc<Database>| {
            database.state.lock().gate.hold.as_ref().is_some_and(Hold::has_journal)
        };
        until(limit, || !self.all().iter().any(has_journal)).await
    }

    /// Gives the cluster's locks back that no application here uses: other nodes need not wait for the next daemon.
    /// Blocks.
    pub fn give_back_unused_locks(&self) {
        for database in self.all() {
            let (cluster, is_used) = {
                let gate = &database.state.lock().gate;
                (gate.cluster, gate.hold.is_some())
            };
            if let ClusterLock::Held(held) = cluster
                && !is_used
            {
                self.recall(held.term, &database.name, held.ticket);
            }
        }
    }

    /// Waits until all that was proposed has its verdict. False if that takes longer than `limit`: the next daemon
    /// learns it, and answers.
    pub async fn until_decided(&self, limit: Duration) -> bool {
        until(limit, || self.shared().proposer.in_flight() == 0).await
    }

    /// Whether applications here may only read. A connection that is opened then is told so by SQLite at
    /// once (`SQLITE_READONLY`); one that was open before finds the database locked.
    pub fn set_read_only(&self, read_only: bool) {
        let before = self.shared().read_only.swap(read_only, Ordering::AcqRel);
        if before != read_only {
            tracing::info!(read_only, "this node's mount changed");
        }
    }

    /// From now on a write lock is answered "busy". Waits until nobody here holds one and all that was
    /// proposed has its verdict. False if somebody was not done within `limit`: a program that keeps a
    /// transaction open, or a cluster without a majority.
    pub async fn close_to_writers(&self, limit: Duration) -> bool {
        self.shared().closing.store(true, Ordering::Release);
        until(limit, || !self.somebody_writes()).await
    }

    /// After the mount has ended: what is applied becomes durable, so that the next start replays little.
    /// What the log has applied, and the files did not within `limit`, is replayed. Nothing is applied any
    /// more afterwards: the data folder may soon be another process's. Blocks.
    ///
    /// # Errors
    /// Of the first database that failed; the others are kept all the same.
    pub fn keep_what_is_applied(&self, limit: Duration) -> Result<(), StoreError> {
        let up_to = *self.applied().borrow();
        let deadline = Instant::now() + limit;
        for database in self.all() {
            while !database.shows(up_to.index) && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.shared().stopped.store(true, Ordering::Release);
        let deadline = Instant::now() + LAST_ENTRY_TIMEOUT;
        let databases = self.all();
        for database in &databases {
            while database.state.lock().gate.is_applying() && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        all_durable(&databases, up_to)
    }

    fn somebody_writes(&self) -> bool {
        self.shared().proposer.in_flight() > 0
            || self.all().iter().any(|database| database.state.lock().gate.is_written())
    }
}
