//! Drives the gate of a database: passes each event to it, and carries out the effects that it returns.
//!
//! The *gate* ([`litefs_py_logic::gate`]) is a pure state machine. It has SQLite's lock tables, and decides whether a
//! local writer or the queued transactions of other nodes use the files next. It does no I/O, so everything that it
//! decides happens here: answering lock requests, beginning and ending a write transaction, asking the Raft leader for
//! the cluster-wide write lock, and starting background work. The result of such work is the next event.
//!
//! A *step* is the handling of one event, and runs under the database's mutex. An effect may take further steps at once,
//! so [`Database::step_gate`] is re-entrant. For example, a write transaction begins like this:
//!
//! 1. The program's lock request is an event, and its effect is `RequestClusterLock`.
//! 2. [`Database::call_leader`] gets the cluster-wide lock, and passes the event `ClusterLockGranted`.
//! 3. The effect of that is `BeginWrite`, and [`Database::begin_write`] answers the program.
//!
//! [`Database`] is one replicated SQLite database on this node. Its mutex, `state`, holds the gate and the open
//! transaction. `storage` has its files, and `shared` is what all databases of the node share: the Raft `group`, the
//! settings, and the last log entry that the node has `applied`. Replies to the kernel and slow work must wait until
//! the mutex is released, so a step collects them in a [`Deferred`], which [`Database::with_state`] runs afterwards.
//!
//! Some settings let a writer go on before the Raft log has accepted or refused its commit. Such undecided commits at
//! the end of the WAL are its *tail*.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::deferred::Deferred;
use super::leader_calls::send_release;
use super::lifecycle::Database;
use super::state::State;
use super::storage::Storage;
use super::write_transaction::end_transaction;
use crate::counters::count;
use crate::settings::turn;
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate::{Answer, Conditions, Effect, Event, LifeStage, Queued, Tail};
use litefs_py_store::off_worker;

/// While the Raft log's syncs take longer than this, even a write to the page cache may have to wait for the file
/// system's journal. [`Database::with_state`] then treats its work as blocking, so that it does not stall other tasks.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(50);

impl Database {
    /// Runs `work` under the database's mutex. When that is released, it sends the replies to the kernel and starts the
    /// tasks that `work` has put into the [`Deferred`].
    pub(super) fn with_state<T>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut State, &mut Deferred) -> T,
    ) -> T {
        let mut deferred = Deferred::default();
        let run = || work(&mut self.state.lock(), &mut deferred);
        let may_hang = self.shared.group.sync_latency() > SYNC_WAIT_MAX;
        // `off_worker` is tokio's `block_in_place`.
        let value = if may_hang { off_worker(run) } else { run() };
        // One task applies all queued transactions, so no second one is started while the first has yet to run.
        if deferred.apply && !self.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            deferred.task(self, Self::apply_as_scheduled);
        }
        if deferred.checkpoint {
            deferred.task(self, Self::checkpoint_now);
        }
        deferred.run(&self.shared.runtime);
        value
    }

    /// Runs `action` after a delay, if the database still exists then.
    pub(super) fn run_after(
        &self,
        time: Duration,
        action: impl FnOnce(&Arc<Database>) + Send + 'static,
    ) {
        let this = Weak::clone(&self.weak_self);
        self.shared.runtime.spawn(async move {
            tokio::time::sleep(time).await;
            if let Some(database) = this.upgrade() {
                action(&database);
            }
        });
    }

    /// Handles one event and all its effects.
    pub(crate) fn step(self: &Arc<Self>, event: Event) {
        self.with_state(|state, deferred| self.step_gate(state, event, deferred));
    }

    /// Like [`Self::step`], for a caller that holds the mutex.
    pub(super) fn step_gate(
        self: &Arc<Self>,
        state: &mut State,
        event: Event,
        deferred: &mut Deferred,
    ) {
        // While a program changes the journal mode, the WAL is hidden from it. That ends when it releases SHARED.
        if let Event::Unlock(request) = &event
            && state.wal_suspension.is_ended_by(*request)
        {
            state.resume_wal(&self.storage);
        }
        let conditions = conditions(&self.storage, state);
        for effect in state.gate.step(&conditions, event) {
            self.carry_out(state, effect, deferred);
        }
        self.after_step(state, deferred);
    }

    /// Updates what depends on the gate's new state.
    fn after_step(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        // The node has a list of the databases whose readers are behind the log.
        if let Some(is_lagging) = state.take_lagging_change() {
            if is_lagging {
                self.lagging.add(self.runtime_id, self);
            } else {
                self.lagging.remove(self.runtime_id);
            }
        }
        // Programs with this project's native library read the current transaction number from shared memory.
        state.lock_caches.share_txids(&self.store, state.gate.stage);
        // The next daemon takes over the locks from this record, if this one ends.
        state.record_for_restart(&self.storage);
        // Several commits of the tail can share one log entry, as a *group*. Reads of their frames wait for the log's
        // decision, which is known once the tail is not pending.
        if !matches!(state.gate.tail, Tail::Pending { .. }) {
            self.answer_group_requests(state, deferred);
        }
        // The previous daemon may have left a COMMIT unanswered. If the log has decided that transaction, and its
        // writer does not wait for the answer, it is ended here.
        self.end_inherited_unless_writer_waits(state, deferred);
        self.state.notify_stepped();
    }

    /// Performs one effect. An `id` in an effect names the lock request that waits for an answer.
    fn carry_out(self: &Arc<Self>, state: &mut State, effect: Effect, deferred: &mut Deferred) {
        match effect {
            Effect::Answer { id, answer } => self.answer_lock_request(state, id, answer, deferred),
            Effect::BeginWrite { id } => self.begin_write(state, id, deferred),
            Effect::EndWrite { pid, committed } => {
                deferred.checkpoint |=
                    end_transaction(&self.storage, &self.checkpointer, state, pid, committed);
            }
            // A writer with a rollback journal has gone and left changes. They are hidden from readers while the log
            // may still accept them, and removed once they can never be committed.
            Effect::HideChanges => deferred.task(self, Self::hide_changes),
            Effect::RemoveChanges => deferred.task(self, Self::remove_changes),
            Effect::Doomed { pid } => {
                count(&self.shared.counters.doomed);
                tracing::warn!(
                    database = %self.name, pid,
                    "another node committed while this application held the write lock; its \
                     transaction will fail and can be repeated"
                );
            }
            // A program asks for the checkpoint lock. While there is a tail, a checkpoint stalls the writers, so it is
            // refused if it would gain nothing.
            Effect::Checkpoint { id }
                if state.gate.tail != Tail::Empty && self.checkpointer.is_futile(&self.storage) =>
            {
                self.answer_lock_request(state, id, Answer::Busy, deferred);
            }
            Effect::Checkpoint { id } => {
                deferred.task(self, move |database| database.checkpoint_before_granting_lock(id));
            }
            // The gate wants the log's decision on the tail.
            Effect::SendTail => self.shared.start_flush(&self.name),
            // The log has refused the tail.
            Effect::UndoTail => deferred.task(self, Self::undo_tail),
            // Other nodes' transactions can be applied. `with_state` starts that.
            Effect::Apply => deferred.apply = true,
            // A new database is switched to WAL mode while nobody uses it.
            Effect::SwitchToWal => deferred.task(self, Self::switch_to_wal),
            Effect::RequestClusterLock { ticket } => {
                // A ticket identifies one request for the cluster-wide lock. `conditions` needs the next ticket's
                // number and the count of the other nodes at every step, so both are cached here.
                self.shared.next_ticket_number.fetch_max(ticket.number + 1, Ordering::Relaxed);
                self.shared
                    .other_node_count
                    .store(self.shared.group.others().len(), Ordering::Relaxed);
                self.shared.runtime.spawn(Arc::clone(self).call_leader(ticket));
            }
            Effect::ReleaseClusterLock { ticket, term } => {
                send_release(&self.shared, &self.name, term, ticket);
            }
            Effect::After { time, event } => self.run_after(time, |database| database.step(event)),
            Effect::WhenApplied { index } => self.step_when_applied(index),
            // A lock has become free, or an entry has been applied. Either can make a transaction visible to readers.
            Effect::WakeWaiters => {
                self.note_use(state);
                self.state.notify_progress();
            }
        }
    }

    /// Queues a transaction from the log without waiting. Returns false if the database was just deleted, so that its
    /// name belongs to another database or to none.
    pub fn enqueue(self: &Arc<Self>, queued: &Queued) -> bool {
        self.with_state(|state, deferred| {
            if state.gate.stage == LifeStage::Deleted {
                return false;
            }
            self.step_gate(state, Event::RemoteTransaction(queued.clone()), deferred);
            true
        })
    }

    /// Tells the gate when this node has applied the log up to `index`. It gives up silently after `lock_wait`, because
    /// the lock request that waits for this has timed out by then.
    fn step_when_applied(self: &Arc<Self>, index: u64) {
        let database = Arc::clone(self);
        let mut applied = self.shared.applied.subscribe();
        self.shared.runtime.spawn(async move {
            let reached = applied.wait_for(|entry| entry.index >= index);
            let reached =
                tokio::time::timeout(database.shared.settings.current().lock_wait, reached);
            // The result of `wait_for` holds a read lock of the channel. `step` reads the channel again, and would
            // deadlock with a waiting sender on another thread. So the result is consumed before the step.
            if reached.await.is_ok_and(|reached| reached.is_ok()) {
                database.step(Event::LogApplied);
            }
        });
    }
}

/// What the gate has to know about the node for its next step.
fn conditions(storage: &Storage, state: &State) -> Conditions {
    let shared = storage.shared();
    let ticket = Ticket {
        boot: shared.proposer.boot(),
        number: shared.next_ticket_number.load(Ordering::Relaxed),
    };
    Conditions {
        now: shared.now(),
        mode: storage.gate_mode(),
        term: shared.leadership().term,
        reaches_quorum: shared.group.has_quorum_contact(),
        // No writer may begin while a checkpoint is about to restart the WAL, or the node admits no new transactions.
        // And a database of a supervised application may be written only on the node that runs the application.
        is_closed_to_writers: state.are_writers_paused
            || shared.admission.is_closed()
            || !shared.is_granted(storage.name()),
        log_applied_index: shared.applied.borrow().index,
        has_uncommitted_changes: state.has_uncommitted_journal_changes(storage),
        next_ticket: ticket,
        lock_wait: shared.settings.current().lock_wait,
        // How long this node may keep the cluster-wide lock while other nodes wait for it.
        turn_length: turn(shared.other_node_count.load(Ordering::Relaxed)),
    }
}
