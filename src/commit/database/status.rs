//! What one database reports about itself, for the node's status and metrics.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::lifecycle::Database;
use super::lock_holder::LockHolder;
use litefs_py_store::CommitTime;

impl Database {
    pub fn is_wal(&self) -> bool {
        self.storage.is_wal()
    }

    /// The time of the last commit. It is `None` if this node got the last transaction in a snapshot, or from a version
    /// that recorded no time.
    pub fn commit_time(&self) -> Option<CommitTime> {
        self.storage.last_commit().get(&self.store)
    }

    /// For how long the oldest committed transaction that is not in the files yet has been waiting. It is zero if there
    /// is none.
    pub fn apply_lag(&self) -> Duration {
        let since = self.state.lock().gate.behind_since();
        since.map_or_default(|since| self.shared.now().saturating_sub(since))
    }

    /// The total time for which programs have waited for the log to decide their commits, since the node's start.
    pub(crate) fn commit_wait(&self) -> Duration {
        Duration::from_micros(self.commit_wait_us.load(Ordering::Relaxed))
    }

    pub(super) fn note_commit_wait(&self, wait: Duration) {
        self.shared.counters.latency.add(wait);
        self.commit_wait_us.fetch_add(wait.as_micros() as u64, Ordering::Relaxed);
    }

    /// The program that holds the write lock. One on another node is known only while a program here waits for the
    /// lock.
    pub fn writer(&self) -> Option<LockHolder> {
        let state = self.state.lock();
        state.holder_tracker.current(&self.shared, &state.gate)
    }
}
