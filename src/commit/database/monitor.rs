//! The mutex around the [`State`] of one SQLite database, with the questions and waits that need only that state.
//!
//! The methods look only at `state.gate`. The [`Gate`] is the state machine that decides who may use the database, and
//! a *step* is its handling of one event, such as a lock request. After the notifications, the methods come in three
//! groups, by the fields of the gate that they use:
//!
//! 1. **The life of the database.** `stage` says whether it is deleted or has lost its files, and `incarnation` tells
//!    it from earlier databases of the same name.
//! 2. **Who writes.** `hold` describes the holder of SQLite's write lock. To grant that lock, the node needs a second
//!    one from the Raft leader, the *cluster's write lock* (`cluster_lock`).
//! 3. **The queue.** `queue` has the transactions that the Raft log has committed, and that readers here do not see
//!    yet. A transaction is *applied* when it is in this node's files, and *visible* when a new reader sees it. At its
//!    start, the node applies the entries that it finds before programs get access, which is the *replay*.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::state::State;
use litefs_py_base::{EntryId, Incarnation};
use litefs_py_logic::gate::{ClusterLock, Gate, Hold, LifeStage, Tail};
use litefs_py_store::DiskMutex;

/// How often a database is checked while its log is replayed.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often a snapshot checks whether the entry that is being applied has finished.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Guards a database's [`State`]. Each method takes the mutex by itself, except for the notifications and
/// [`Self::wait_for_step`].
pub struct StateMonitor {
    /// A mutex that may be held during disk I/O.
    state: DiskMutex<State>,
    /// Notified when a transaction was applied or became visible, when the queue was dropped, and when the log has
    /// accepted or refused commits that were in the WAL already.
    progress: Notify,
    /// Notified at the end of the replay.
    replayed: Condvar,
    /// Notified after each step of the gate.
    stepped: Condvar,
}

impl StateMonitor {
    pub(super) fn new(gate: Gate) -> Self {
        Self {
            state: DiskMutex::new(State::new(gate)),
            progress: Notify::new(),
            replayed: Condvar::new(),
            stepped: Condvar::new(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    // ---- Notifications

    pub(super) fn notify_progress(&self) {
        self.progress.notify_waiters();
    }

    pub(super) fn notify_replayed(&self) {
        self.replayed.notify_all();
    }

    pub(super) fn notify_stepped(&self) {
        self.stepped.notify_all();
    }

    /// Ends at the next [`Self::notify_progress`].
    pub(crate) fn next_progress(&self) -> Notified<'_> {
        self.progress.notified()
    }

    /// Releases the mutex until the gate's next step. Returns false if none came before `deadline`.
    pub(crate) fn wait_for_step(
        &self,
        state: &mut MutexGuard<'_, State>,
        deadline: Instant,
    ) -> bool {
        !self.stepped.wait_until(state, deadline).timed_out()
    }

    // ---- Where the database is in its life

    /// The database's incarnation, which tells it from earlier databases of the same name. It is `None` until the first
    /// commit, while the database is only a file on this node.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state.lock().gate.incarnation
    }

    pub fn is_deleted(&self) -> bool {
        self.state.lock().gate.stage == LifeStage::Deleted
    }

    /// Whether the database is *lost*: its files were damaged, and no copy from another node has replaced them yet.
    pub fn is_lost(&self) -> bool {
        self.size_before_loss().is_some()
    }

    /// The size that a lost database had, or `None` if it is not lost.
    pub(super) fn size_before_loss(&self) -> Option<u64> {
        match self.state.lock().gate.stage {
            LifeStage::Lost { bytes } => Some(bytes),
            _ => None,
        }
    }

    /// Whether no other node can know of this database, because nothing was committed to it or proposed.
    pub(crate) fn is_only_here(&self) -> bool {
        self.state.lock().gate.is_local_only()
    }

    /// Marks the database as deleted if no other node knows of it, and returns whether it did. The caller then removes
    /// its files.
    pub(crate) fn delete_if_only_here(&self) -> bool {
        self.state.lock().gate.delete_if_local_only()
    }

    // ---- Who writes

    /// Whether this node has the cluster's write lock.
    pub fn holds_cluster_lock(&self) -> bool {
        matches!(self.state.lock().gate.cluster_lock, ClusterLock::Held(_))
    }

    /// Whether only the process `pid` has connections on this node, and none of them writes. That is known only in WAL
    /// mode, where each connection keeps a lock.
    pub(crate) fn is_used_only_by_idle_process(&self, pid: u32) -> bool {
        let gate = &self.state.lock().gate;
        !gate.has_writer() && gate.locks().pids().into_iter().eq([pid])
    }

    /// Whether an application holds the write lock and has the database to itself, as with `locking_mode=EXCLUSIVE`.
    pub(crate) fn has_lone_writer(&self) -> bool {
        let gate = &self.state.lock().gate;
        gate.hold.as_ref().is_some_and(|hold| gate.writes_alone(hold))
    }

    /// Whether the writer's transaction is proposed, and the log has neither accepted nor refused it yet.
    pub(crate) fn awaits_verdict(&self) -> bool {
        self.state.lock().gate.hold.as_ref().is_some_and(Hold::writer_awaits_verdict)
    }

    // ---- The queue

    /// The number of committed entries that readers on this node do not see yet.
    pub fn queued_entries(&self) -> usize {
        self.state.lock().gate.queue.len()
    }

    /// Waits for the end of the log's replay at the start, but no longer than [`REPLAY_POLL_INTERVAL`].
    pub(crate) fn wait_briefly_for_replay(&self) {
        let mut state = self.state.lock();
        // The wait has a timeout, because nothing notifies it if the database is deleted or lost meanwhile.
        let is_replaying = |state: &mut State| !state.gate.is_replayed();
        let _timed_out =
            self.replayed.wait_while_for(&mut state, is_replaying, REPLAY_POLL_INTERVAL);
    }

    /// Prepares for a Raft snapshot that does not contain this database. Waits until no entry is being applied, and
    /// drops the queued entries that the snapshot replaces.
    ///
    /// Returns true if the files hold a committed database, which the caller then has to move away. False means that a
    /// local program has created the database and not committed yet, so that it can stay.
    pub(crate) fn drop_queue_for_snapshot(&self, snapshot: EntryId) -> bool {
        loop {
            let mut state = self.state.lock();
            if !state.gate.is_applying() {
                state.gate.forget_queued(snapshot.index);
                self.progress.notify_waiters();
                return state.gate.incarnation.is_some();
            }
            drop(state);
            std::thread::sleep(APPLY_POLL_INTERVAL);
        }
    }

    /// Empties the queue of a lost database, and returns the incarnation to fetch. The caller must then ask for a copy
    /// that covers all entries so far. Returns `None` if the database is not lost, or has no incarnation.
    pub(crate) fn begin_fetch(&self) -> Option<Incarnation> {
        let mut state = self.state.lock();
        if !matches!(state.gate.stage, LifeStage::Lost { .. }) {
            return None;
        }
        state.gate.queue.clear();
        state.gate.incarnation
    }

    /// Whether a new reader on this node sees all transactions up to the log entry of this index.
    pub fn is_visible(&self, index: u64) -> bool {
        self.state.lock().gate.is_visible_up_to(index)
    }

    /// Waits until [`Self::is_visible`] is true.
    pub async fn until_visible(&self, index: u64) {
        self.until(|gate| gate.is_visible_up_to(index)).await;
    }

    /// Waits until the log has accepted or refused the WAL's *tail*: the commits that were written to the WAL before the
    /// log had decided them ([`super::tail`]).
    pub(super) async fn until_tail_is_decided(&self) {
        self.until(|gate| !matches!(gate.tail, Tail::Pending { .. })).await;
    }

    /// Waits until `condition` holds, and checks it again after each [`Self::notify_progress`].
    async fn until(&self, condition: impl Fn(&Gate) -> bool) {
        loop {
            let changed = self.progress.notified();
            tokio::pin!(changed);
            // The wait is registered before the check, so that a notification in between is not missed.
            changed.as_mut().enable();
            if condition(&self.state.lock().gate) {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures::FutureExt;
    use litefs_py_base::Position;
    use litefs_py_logic::cluster::Payload;
    use litefs_py_logic::gate::Queued;

    fn with_queued(index: u64) -> StateMonitor {
        let mut gate = Gate::new(Some(Incarnation(1)), 1);
        gate.queue.push_back(Queued {
            entry: EntryId { term: 1, index },
            incarnation: Incarnation(1),
            position_after: Position::EMPTY,
            page_size: 4096,
            payload: Payload::Inline(Bytes::new()),
            since: Duration::ZERO,
        });
        StateMonitor::new(gate)
    }

    #[test]
    fn a_waiting_reader_goes_on_when_a_snapshot_drops_the_queue() {
        let monitor = with_queued(5);
        assert!(monitor.is_visible(4));
        let mut shown = Box::pin(monitor.until_visible(5));
        assert!(shown.as_mut().now_or_never().is_none());
        assert!(monitor.drop_queue_for_snapshot(EntryId { term: 1, index: 5 }));
        assert!(shown.now_or_never().is_some());
    }

    #[test]
    fn only_a_lost_database_gives_up_its_queue_for_a_fetch() {
        let monitor = with_queued(5);
        assert_eq!(monitor.begin_fetch(), None);
        assert_eq!(monitor.queued_entries(), 1);
        monitor.lock().gate.mark_lost(8192);
        assert_eq!(monitor.size_before_loss(), Some(8192));
        assert_eq!(monitor.begin_fetch(), Some(Incarnation(1)));
        assert_eq!(monitor.queued_entries(), 0);
    }
}
