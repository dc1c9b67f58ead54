//! The loop that applies other nodes' committed transactions to one database.
//!
//! They wait in the queue of the *gate*, the state machine that has the database's locks. The loop takes one after the
//! other, and hands it to the [`Applier`]. The gate gives out only one at a time, so several loops do no harm. The loop
//! never waits. It ends when it cannot go on, and is started again:
//!
//! | Why it ends | What starts it again |
//! |---|---|
//! | The queue is empty, or a lock is in the way. | The gate, through [`Database::with_state`] |
//! | The tree is behind (see the rule). | A task that waits for the tree |
//! | The kernel still caches names that the entry may change. | A timer |
//!
//! `is_apply_scheduled` is true while a start of one of the first two kinds is on its way, so that many entries cause
//! only one start.
//!
//! # Rules
//! - **The tree goes first.** The *tree* is the internal database that stores the mount's directories and ordinary files.
//!   A node applies another node's transaction only when readers of its tree see all earlier entries of the log. In a
//!   snapshot, the tree is sent last and installed first. For example, an application saves an uploaded file, and then
//!   inserts a row with the file's name. Without this rule, a reader on another node could find the row, and get ENOENT
//!   for the file.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::applier::Applier;
use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use super::state::State;
use crate::counters::count;
use litefs_py_logic::gate::{Event, Queued};

impl Database {
    /// Starts to apply the queue on another thread, if it is not empty.
    pub(crate) fn apply_in_background(self: &Arc<Self>) {
        if self.monitor.behind() > 0 {
            let database = Arc::clone(self);
            self.shared.runtime.spawn_blocking(move || database.apply_queued());
        }
    }

    /// Makes the start that `is_apply_scheduled` stands for. The flag is cleared before the queue is read, so no entry is
    /// missed: one that arrives later schedules a new start.
    pub(super) fn apply_as_scheduled(self: &Arc<Self>) {
        self.is_apply_scheduled.store(false, Ordering::SeqCst);
        self.apply_queued();
    }

    /// Applies the queue as far as the locks allow.
    fn apply_queued(self: &Arc<Self>) {
        let applier = Applier::new(&self.storage, &self.monitor);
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
                self.step_gate(state, Event::TransactionApplied { incarnation, index }, deferred);
                // At the start, a thread waits for the end of the log's replay before it lets applications in.
                if !state.gate.is_open_to_applications() && state.gate.is_replayed() {
                    self.monitor.notify_replayed();
                }
                deferred.checkpoint |= self.checkpointer.is_due(&self.storage);
                // This loop goes on to the next entry itself, so the gate's request for a new start is withdrawn.
                deferred.apply = false;
            });
        }
    }

    /// Locks the files for the first transaction of the queue, and returns it. Returns `None` if the queue is empty,
    /// something is in the way, or the node has stopped.
    fn next_to_apply(self: &Arc<Self>) -> Option<Queued> {
        let first_of = |state: &State| state.gate.queue.front().map(|next| next.entry.index);
        // The tree is asked while this database's mutex is free, because this database's readers need that mutex.
        let first = first_of(&self.monitor.lock());
        if first.is_some_and(|index| self.defer_for_tree(index) || self.defer_for_name_cache()) {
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
            let resizes = state.gate.next_changes_page_size(page_size);
            // Programs with this project's SQLite library keep their read locks between transactions. A change of the
            // page size excludes all readers, so those locks are taken back from every owner.
            let locks_to_recall = resizes.then_some(READ_LOCKS);
            self.recall_read_locks(state, |_owner| locks_to_recall, deferred);
            let next = state.gate.begin_to_apply(self.storage.gate_mode(), page_size);
            if next.is_none() {
                Applier::new(&self.storage, &self.monitor).warn_of_blocking_readers(state);
            }
            next
        })
    }

    /// Returns true if readers of the tree do not see all entries before `index` yet, and schedules a start of the loop
    /// for when they do. No thread waits meanwhile, because a node may have thousands of databases.
    fn defer_for_tree(self: &Arc<Self>, index: u64) -> bool {
        // `lagging` lists the databases whose readers are behind the log. If the tree is not among them, nothing waits.
        let Some(tree) = self.lagging.tree() else { return false };
        if self.name.is_tree() || tree.monitor.is_visible(index) {
            return false;
        }
        if !self.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            let database = Arc::clone(self);
            self.shared.runtime.spawn(async move {
                tree.monitor.until_visible(index).await;
                tokio::task::spawn_blocking(move || database.apply_as_scheduled());
            });
        }
        true
    }

    /// Returns true if this is the tree and the kernel's cached names have not expired yet, and schedules a start of the
    /// loop for when they have. The kernel caches the names in a directory that only this node may change
    /// ([`crate::sole_writer`]). Once that right has ended, another node's change would make those names stale.
    fn defer_for_name_cache(self: &Arc<Self>) -> bool {
        let time_to_expiry =
            if self.name.is_tree() { self.shared.sole_writer_cache_time_left() } else { None };
        let Some(time_to_expiry) = time_to_expiry else { return false };
        self.run_after(time_to_expiry, Self::apply_in_background);
        true
    }
}
