//! Schedules the daemon's background work on one database. The work itself is done in other modules.
//!
//! The database's *gate*, the state machine that decides who may use its files next, asks for most of this work and is
//! told when it is done. There are four kinds:
//!
//! - **Applying** the committed transactions of other nodes, which wait in the gate's queue.
//! - **Checkpoints**, when the WAL has grown or an application asks for one.
//! - **Closing an idle database.** Its WAL is emptied into the database file, as SQLite does at the last close, so that
//!   a copy of that file alone is complete on every node. Its files are closed too, because a node may have thousands
//!   of databases and only a limited number of file descriptors.
//! - **Switching a new database to WAL mode.**
//!
//! `with_state` runs a closure under the database's mutex. The closure leaves answers and further work in `deferred`,
//! which runs after the mutex is released. `step` and `step_locked` pass an event to the gate.
//!
//! # Rules
//! - **The tree goes first.** The *tree* is the internal database that stores the mount's directories and ordinary files.
//!   A node applies another node's transaction only when readers of its tree see all earlier entries of the log. In a
//!   snapshot, the tree is sent last and installed first. For example, an application saves an uploaded file, and then
//!   inserts a row with the file's name. Without this rule, a reader on another node could find the row, and get ENOENT
//!   for the file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::applier::Applier;
use super::checkpoint;
use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::state::State;
use super::withheld::{JournalAnswer, JournalEnd, Withheld};
use crate::counters::count;
use crate::file_api::Errno;
use litefs_py_logic::gate::{Event, LifeStage, Queued, RequestId};
use litefs_py_store::StoreError;

/// The delay before closing is retried after an error, such as a full disk.
const CLOSE_RETRY_DELAY: Duration = Duration::from_secs(10);

impl Database {
    /// Starts to apply the queue on another thread, if it is not empty.
    pub(crate) fn apply_in_background(self: &Arc<Self>) {
        if self.state.behind() > 0 {
            let database = Arc::clone(self);
            self.shared.runtime.spawn_blocking(move || database.apply_queued());
        }
    }

    /// Applies the queue. The flag `is_apply_scheduled` says that a call of this method is on its way, so that no second
    /// one is scheduled. It is cleared first, so that an entry that arrives from now on schedules a new call.
    pub(super) fn apply_as_scheduled(self: &Arc<Self>) {
        self.is_apply_scheduled.store(false, Ordering::SeqCst);
        self.apply_queued();
    }

    /// Applies the queue as far as the locks allow, on one thread at a time. The gate asks for another call when a
    /// blocking lock is released.
    fn apply_queued(self: &Arc<Self>) {
        let applier = Applier::new(&self.storage, &self.state);
        while let Some(queued) = self.next_to_apply() {
            if let Err(error) = applier.apply(&queued) {
                return applier.handle_failure(&queued, &error);
            }
            count(&self.shared.counters.applied);
            self.with_state(|state, deferred| {
                // Set a read mark of the wal-index to the WAL's new end, which saves the next reader two lock requests.
                state.lock_caches.offer_read_mark(&self.storage, state.gate.locks(), None);
                let incarnation = queued.incarnation;
                let index = queued.entry.index;
                self.step_locked(state, Event::Applied { incarnation, index }, deferred);
                // At the start, a thread waits for the end of the log's replay before it lets applications in.
                if !state.gate.is_open_to_applications() && state.gate.is_replayed() {
                    self.state.notify_replayed();
                }
                deferred.checkpoint |= self.checkpointer.is_due(&self.storage);
                // The gate may have asked for a task that applies the next entry, but this loop does that itself.
                deferred.apply = false;
            });
        }
    }

    /// Returns true if the log entry `index` has to wait, because readers of the tree do not see all earlier entries
    /// yet. In that case it also schedules a task that continues the applying when they do. No thread waits meanwhile,
    /// because a node may have thousands of databases.
    fn waits_for_tree(self: &Arc<Self>, index: u64) -> bool {
        // `lagging` lists the databases whose readers are behind the log. If the tree is not among them, nothing waits.
        let Some(tree) = self.lagging.tree() else { return false };
        if self.name.is_tree() || tree.state.shows(index) {
            return false;
        }
        if !self.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            let database = Arc::clone(self);
            self.shared.runtime.spawn(async move {
                tree.state.until_shown(index).await;
                tokio::task::spawn_blocking(move || database.apply_as_scheduled());
            });
        }
        true
    }

    /// Returns true if this is the tree, and its next entry has to wait for the kernel's cache of names to expire. The
    /// kernel may cache names while only this node can change them, and that has just ended ([`crate::sole_writer`]). In
    /// that case it also sets a timer that continues the applying.
    fn waits_for_kernel(self: &Arc<Self>) -> bool {
        let left = if self.name.is_tree() { self.shared.cache_time_left() } else { None };
        let Some(left) = left else { return false };
        self.after(left, Self::apply_in_background);
        true
    }

    /// Locks the files for the first transaction of the queue, and returns it. Returns `None` if the queue is empty,
    /// something is in the way, or the node has stopped.
    fn next_to_apply(self: &Arc<Self>) -> Option<Queued> {
        let first_of = |state: &State| state.gate.queue.front().map(|next| next.entry.index);
        // The tree is asked while this database's mutex is free, because this database's readers need that mutex.
        let first = first_of(&self.state.lock());
        if first.is_some_and(|index| self.waits_for_tree(index) || self.waits_for_kernel()) {
            return None;
        }
        self.with_state(|state, deferred| {
            if self.shared.stopped.load(Ordering::Acquire) {
                return None;
            }
            // If the queue has changed since the checks above, they have to be repeated for its new first entry.
            if first_of(state) != first {
                deferred.apply = true;
                return None;
            }
            let page_size = self.store.page_size();
            let resizes = state.gate.next_resizes(page_size);
            // Programs with this project's SQLite library keep their read locks between transactions. A change of the
            // page size excludes all readers, so those locks are taken back from every owner.
            let locks_to_recall = resizes.then_some(READ_LOCKS);
            self.recall(state, |_owner| locks_to_recall, deferred);
            let next = state.gate.begin_to_apply(self.storage.gate_mode(), page_size);
            if next.is_none() {
                Applier::new(&self.storage, &self.state).warn_of_blocking_readers(state);
            }
            next
        })
    }

    /// Runs a checkpoint unless one is running, in which case a second one would find nothing to do.
    pub(super) fn checkpoint_now(self: &Arc<Self>) {
        let Some(lock) = self.checkpointer.try_lock() else { return };
        if let Err(error) = self.file_upkeep().run_checkpoint(&lock) {
            checkpoint::log_failure(&self.storage, &error);
        }
    }

    /// Runs a checkpoint for the application that has asked for SQLite's checkpoint lock, and then grants that lock.
    /// `id` is its lock request.
    pub(super) fn checkpoint_for(self: &Arc<Self>, id: RequestId) {
        // With the lock, the application's SQLite copies pages from the WAL into the file too. The file must not get ahead
        // of what the Raft log replays after a power loss, and only the daemon's checkpoint ensures that. So the
        // application gets the lock only after the daemon's checkpoint has succeeded, and never while one is running.
        let lock = self.checkpointer.try_lock_for(self.shared.settings.current().lock_wait);
        let outcome = match lock {
            Some(lock) => self.file_upkeep().run_checkpoint(&lock),
            None => Err(StoreError::Busy {
                name: self.name.clone(),
                what: "another checkpoint is running",
            }),
        };
        self.with_state(|state, deferred| {
            if let Err(error) = outcome {
                checkpoint::log_failure(&self.storage, &error);
                if let Some((_, reply)) = state.requests.take(id) {
                    deferred.answer(reply, Err(Errno(libc::EAGAIN)));
                }
            } else if let Some(request) = state.requests.find(id) {
                // This makes the application's first write to the file sync the log's commit index again.
                state.set_marked_at(None);
                self.step_locked(state, Event::Checkpointed { id, request }, deferred);
            }
        });
    }

    /// Records a use. The database is closed if no other use follows for a while.
    pub(super) fn note_use(&self, state: &mut State) {
        state.idle.note_use();
        self.schedule_idle_check(state);
    }

    /// Schedules a check for idleness without recording a use. This is for a program that only copied the file, such as
    /// `cp`. Its copy must not postpone the emptying of the WAL, so that a later copy finds the file complete.
    pub(super) fn schedule_idle_check(&self, state: &mut State) {
        let is_gone = state.gate.life == LifeStage::Deleted;
        if !is_gone && state.handles.is_empty() && state.idle.arm() {
            self.after(IDLE_TIME, Self::close_if_idle);
        }
    }

    /// Runs when the idle timer fires. It starts closing the database, or waits again if there was a use meanwhile.
    fn close_if_idle(self: &Arc<Self>) {
        let mut state = self.state.lock();
        // Either the database is in use, and the end of that use schedules the next check, or it is closed already.
        if !state.is_idle() || self.file_upkeep().is_at_rest() {
            state.idle.disarm();
            return;
        }
        let left = state.idle.remaining();
        if !left.is_zero() {
            return self.after(left, Self::close_if_idle);
        }
        drop(state);
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || database.close_idle());
    }

    /// Empties the WAL, closes the files and releases the cluster's write lock. It blocks the thread.
    fn close_idle(self: &Arc<Self>) {
        // `bring_to_rest` empties the WAL and closes the files. `is_at_rest` says whether that is done.
        if let Err(error) = self.file_upkeep().bring_to_rest() {
            checkpoint::log_failure(&self.storage, &error);
            if !matches!(error, StoreError::Busy { .. }) {
                return self.after(CLOSE_RETRY_DELAY, Self::close_if_idle);
            }
        }
        self.with_state(|state, deferred| {
            state.idle.disarm();
            if !state.is_idle() {
                return;
            }
            // This event releases the cluster-wide write lock. Idle locks cost the leader time, because it goes through all
            // held locks whenever it grants one.
            self.step_locked(state, Event::Idle, deferred);
            // If the database could not be closed, this schedules another attempt.
            if !self.file_upkeep().is_at_rest() {
                self.note_use(state);
            }
        });
    }

    /// Switches a new database to WAL mode while nobody uses it ([`super::journal_mode`]). The daemon changes the
    /// header in a transaction of its own, which is replicated like an application's. The gate calls the switch a
    /// *conversion*.
    pub(super) fn switch_to_wal(self: &Arc<Self>) {
        // An SQLite extension that reserves bytes in each page may keep a checksum there, which the change would break.
        if self.storage.check_reserved_bytes() {
            return self.step(Event::ConversionEnds);
        }
        self.with_state(|state, deferred| {
            // Begin the transaction as an application with a rollback journal would, with the daemon as its writer.
            let pid = std::process::id();
            // The flag forbids the commit of an application that was replaced, and may be left over from such a writer.
            self.is_writer_fenced.store(false, Ordering::SeqCst);
            self.step_locked(state, Event::ConversionBegins { pid }, deferred);
            let tracker = WriteTracker::journal(&self.storage);
            state.transaction = Some(OpenTransaction::new(self.store.head(), tracker));
            // Write the new header into the overlay, where uncommitted pages wait, and commit it.
            match self.wal_switch.begin(&self.store) {
                Ok(commit) => {
                    let this = Arc::clone(self);
                    let answer = JournalAnswer::Done(Box::new(move |result| {
                        let runtime = this.shared.runtime.clone();
                        runtime.spawn_blocking(move || this.end_wal_switch(result.is_ok()));
                    }));
                    // `commit` expects the file operation that completes the transaction. The daemon has no journal to end.
                    let withheld = Withheld::Journal { end: JournalEnd::None, commit, answer };
                    self.commit(state, withheld, deferred);
                }
                Err(error) => {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot switch the database to WAL mode"
                    );
                    self.store.overlay().discard();
                    state.transaction = None;
                    self.step_locked(state, Event::ChangesRemoved, deferred);
                    self.step_locked(state, Event::ConversionEnds, deferred);
                }
            }
        });
    }

    /// Finishes the switch when the log has decided its transaction, or the wait for that has timed out.
    fn end_wal_switch(self: &Arc<Self>, is_committed: bool) {
        self.wal_switch.end(&self.storage, is_committed);
        self.step(Event::ConversionEnds);
        if is_committed {
            tracing::info!(database = %self.name, "the database was switched to WAL mode");
        } else {
            tracing::info!(
                database = %self.name,
                "the database was not switched to WAL mode; that is retried after its next use"
            );
        }
    }
}

/// How long after its last use a database is closed.
pub const IDLE_TIME: Duration = Duration::from_millis(500);

/// Tracks when a database was last used, to decide when it is closed.
pub struct IdleTimer {
    last_use: Instant,
    /// Whether a check for idleness is scheduled.
    is_armed: bool,
}

impl IdleTimer {
    pub fn new() -> Self {
        Self { last_use: Instant::now(), is_armed: false }
    }

    pub fn note_use(&mut self) {
        self.last_use = Instant::now();
    }

    /// Returns true if the caller has to schedule a check, and false if one is scheduled already.
    pub fn arm(&mut self) -> bool {
        !std::mem::replace(&mut self.is_armed, true)
    }

    pub fn disarm(&mut self) {
        self.is_armed = false;
    }

    /// How much longer the database has to stay unused.
    pub fn remaining(&self) -> Duration {
        IDLE_TIME.saturating_sub(self.last_use.elapsed())
    }
}
