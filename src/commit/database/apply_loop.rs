//! The loop that applies other nodes' committed transactions to one database.
//!
//! A [`Database`] has its files in `storage`, and its mutable [`State`] behind a mutex. The transactions wait in the
//! queue of that state's *gate*, the state machine that has the database's locks. [`Database::apply_queued`] takes one
//! after the other, and hands it to the [`Applier`], which writes it into the files. The gate gives out only one at a
//! time, so several loops do no harm. The loop never waits. It ends when it cannot go on, and is started again:
//!
//! | Why it ends | What starts it again | Through |
//! |---|---|---|
//! | The queue is empty, or a lock is in the way. | The gate, by setting `deferred.apply` | `apply_as_scheduled` |
//! | The tree lags (see the rule). | The task of `postpone_if_tree_lags` | `apply_as_scheduled` |
//! | The kernel still caches file names. | The timer of `postpone_if_names_are_cached` | `apply_in_background` |
//!
//! `with_state` runs a closure under the database's mutex, and then starts the work that was requested in `deferred`.
//!
//! # Rules
//! - **The tree goes first.** The *tree* is the internal database that stores the mount's directories and ordinary files.
//!   A node applies another node's transaction only when readers of its tree see all earlier entries of the log. For
//!   example, an application saves an uploaded file, and then inserts a row with the file's name. Without this rule, a
//!   reader on another node could find the row, and get ENOENT for the file. For the same reason, a snapshot sends the
//!   tree last and installs it first.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::applier::Applier;
use super::deferred::Deferred;
use super::lifecycle::Database;
use super::state::State;
use crate::counters::count;
use litefs_py_logic::gate::{Event, Queued};

impl Database {
    /// Starts to apply the queue on another thread, if it is not empty.
    pub(crate) fn apply_in_background(self: &Arc<Self>) {
        if self.state.queued_entries() > 0 {
            let database = Arc::clone(self);
            self.shared.runtime.spawn_blocking(move || database.apply_queued());
        }
    }

    /// Runs the loop for a caller that has set `is_apply_scheduled`, the flag that lets many entries cause only one start.
    /// The flag is cleared before the queue is read, so an entry that arrives later schedules a new start.
    pub(super) fn apply_as_scheduled(self: &Arc<Self>) {
        self.is_apply_scheduled.store(false, Ordering::SeqCst);
        self.apply_queued();
    }

    /// Applies the queue as far as the locks allow.
    fn apply_queued(self: &Arc<Self>) {
        let applier = Applier::new(&self.storage, &self.state);
        while let Some(queued) = self.begin_next_or_postpone() {
            if let Err(error) = applier.apply(&queued) {
                return applier.handle_failure(&queued, &error);
            }
            count(&self.shared.counters.applied);
            self.with_state(|state, deferred| self.finish_entry(state, &queued, deferred));
        }
    }

    /// Locks the files for the first transaction of the queue, and returns it. Returns `None` if the node has stopped, or
    /// for one of the reasons in the table above.
    fn begin_next_or_postpone(self: &Arc<Self>) -> Option<Queued> {
        let first_index = |state: &State| state.gate.queue.front().map(|next| next.entry.index);
        // The tree is asked while this database's mutex is free, because this database's readers need that mutex.
        let checked_index = first_index(&self.state.lock());
        if let Some(index) = checked_index
            && (self.postpone_if_tree_lags(index) || self.postpone_if_names_are_cached())
        {
            return None;
        }
        self.with_state(|state, deferred| {
            if self.shared.stopped.load(Ordering::Acquire) {
                return None;
            }
            // If the queue has changed since the checks above, they have to be repeated for its new first entry.
            if first_index(state) != checked_index {
                deferred.apply = true;
                return None;
            }
            let page_size = self.store.page_size();
            if state.gate.next_changes_page_size(page_size) {
                // That excludes all readers. Programs with this project's native library keep their read locks between
                // transactions, so those are taken back.
                self.recall_all_read_locks(state, deferred);
            }
            let journal_mode = self.storage.gate_mode();
            let next = state.gate.begin_to_apply(journal_mode, page_size);
            if next.is_none() {
                Applier::new(&self.storage, &self.state).warn_of_blocking_readers(state);
            }
            next
        })
    }

    /// Tells the gate that `applied` is in the files, which releases the locks that were taken for it.
    fn finish_entry(
        self: &Arc<Self>,
        state: &mut State,
        applied: &Queued,
        deferred: &mut Deferred,
    ) {
        // This moves a free read mark of the wal-index to the new end of the WAL. The next reader then need not move it
        // itself, which saves two lock requests.
        state.lock_caches.preset_read_mark_at_wal_end(&self.storage, state.gate.locks());

        let (incarnation, index) = (applied.incarnation, applied.entry.index);
        self.step_gate(state, Event::TransactionApplied { incarnation, index }, deferred);

        // When the node starts, a thread waits for the end of the log's replay before it lets applications in.
        if !state.gate.is_open_to_applications() && state.gate.is_replayed() {
            self.state.notify_replayed();
        }
        deferred.checkpoint |= self.checkpointer.is_due(&self.storage);
        // The gate may have asked for a new start, but this loop goes on to the next entry itself.
        deferred.apply = false;
    }

    /// Returns true if readers of the tree do not see all entries before `index` yet, and schedules a start of the loop
    /// for when they do. No thread waits meanwhile, because a node may have thousands of databases.
    fn postpone_if_tree_lags(self: &Arc<Self>, index: u64) -> bool {
        // All databases find the tree through `lagging`, which they share. If this node has no tree, nothing waits.
        let Some(tree) = self.lagging.tree() else { return false };
        if self.name.is_tree() || tree.state.is_visible(index) {
            return false;
        }
        // If the flag was set already, a start is on its way, and will repeat this check.
        if !self.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            let database = Arc::clone(self);
            self.shared.runtime.spawn(async move {
                tree.state.until_visible(index).await;
                tokio::task::spawn_blocking(move || database.apply_as_scheduled());
            });
        }
        true
    }

    /// Returns true if this is the tree and the kernel's cached names have not expired yet, and schedules a start of the
    /// loop for when they have. The kernel caches the names in a directory that only this node may change
    /// ([`crate::sole_writer`]). Once that right has ended, another node's change would make those names stale.
    fn postpone_if_names_are_cached(self: &Arc<Self>) -> bool {
        let time_to_expiry =
            if self.name.is_tree() { self.shared.sole_writer_cache_time_left() } else { None };
        let Some(time_to_expiry) = time_to_expiry else { return false };
        self.run_after(time_to_expiry, Self::apply_in_background);
        true
    }
}
