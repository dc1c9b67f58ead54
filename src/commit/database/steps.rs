//! Drives the gate of a database: passes each event to it, and carries out the effects that it returns.
//!
//! The *gate* ([`litefs_py_logic::gate`]) is a pure state machine. It has SQLite's lock tables, and decides whether a
//! local writer or the queued transactions of other nodes use the files next. It does no I/O, so everything that it
//! decides happens here: answering lock requests, beginning and ending a write transaction, asking the Raft leader for
//! the cluster-wide write lock, and starting background work. The result of such work is the next event.
//!
//! A *step* is the handling of one event, and runs under the database's mutex. Answers and blocking work go into a
//! [`Deferred`], and run when the mutex is released. For example, a write transaction begins like this:
//!
//! 1. The program's lock request is an event, and its effect is `CallLeader`.
//! 2. [`Database::call_leader`] gets the cluster-wide lock, and passes the event `Granted`.
//! 3. The effect of that is `BeginWrite`, and [`Database::begin_write`] answers the program.
//!
//! With write-behind or group commit, commits are written to the WAL before the log has accepted them. They are then
//! *pending*, and their frames are the WAL's *tail*.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::checkpoint::Checkpointer;
use super::leader_calls::{LeaderCalls, LockHolder, send_release};
use super::lifecycle::Database;
use super::lock_caches::{self, READ_LOCKS};
use super::monitor::Deferred;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::state::State;
use super::storage::Storage;
use crate::consensus::group::Leadership;
use crate::consensus::rpc::LockAnswer;
use crate::counters::count;
use crate::file_api::{Errno, Handle, LockRequest, Owner, Reply};
use crate::settings::turn;
use crate::stop::stop_to_recover;
use litefs_py_base::ports::{ByteRange, LockFile};
use litefs_py_logic::capture::WalCapture;
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate;
use litefs_py_logic::gate::{Answer, Conditions, Effect, Event, RequestId, Tail};
use litefs_py_logic::life_cycle::Evidence;
use litefs_py_store::LockCache;

/// The delay before the next call when the leader did not answer.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(15);

impl Database {
    /// Handles one event and all its effects.
    pub(crate) fn step(self: &Arc<Self>, event: Event) {
        self.with_state(|state, deferred| self.step_locked(state, event, deferred));
    }

    /// Like [`Self::step`], for a caller that holds the mutex.
    pub(super) fn step_locked(
        self: &Arc<Self>,
        state: &mut State,
        event: Event,
        deferred: &mut Deferred,
    ) {
        // While a program changes the journal mode, the WAL is hidden. That ends when the program releases SHARED.
        if let Event::Unlock(request) = &event
            && state.journal_choice.is_ended_by(*request)
        {
            state.resume_wal(&self.storage);
        }
        let conditions = conditions(&self.storage, state);
        for effect in state.gate.step(&conditions, event) {
            self.carry_out(state, effect, deferred);
        }
        // The rest updates what depends on the gate's new state. First comes the node's list of the databases whose
        // readers are behind the log.
        if let Some(is_lagging) = state.take_lagging_change() {
            if is_lagging {
                self.lagging.add(self.slot, self);
            } else {
                self.lagging.remove(self.slot);
            }
        }
        // Programs with this project's native library read the current transaction number from shared memory.
        state.lock_caches.share_txids(&self.store, state.gate.life);
        state.record_for_restart(&self.storage);
        // Reads of a group commit's frames wait for the log's decision, which is known once the tail is not pending.
        if !matches!(state.gate.tail, Tail::Pending { .. }) {
            self.answer_group_requests(state, deferred);
        }
        // A COMMIT from before a restart of the daemon is ended here, if the log has decided it and nobody waits for
        // it.
        self.end_inherited_unless_writer_waits(state, deferred);
        self.state.notify_stepped();
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, effect: Effect, deferred: &mut Deferred) {
        match effect {
            Effect::Answer { id, answer } => self.answer(state, id, answer, deferred),
            Effect::BeginWrite { id } => self.begin_write(state, id, deferred),
            Effect::EndWrite { pid, committed } => {
                deferred.checkpoint |=
                    end_transaction(&self.storage, &self.checkpointer, state, pid, committed);
            }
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
            // An application asks for the checkpoint lock, and the daemon normally runs its own checkpoint first. That
            // has to wait until the log has the pending commits, and would stall write-behind. So the request is
            // refused if the checkpoint would gain nothing.
            Effect::Checkpoint { id }
                if state.gate.tail != Tail::Empty && self.checkpointer.is_futile(&self.storage) =>
            {
                self.answer(state, id, Answer::Busy, deferred);
            }
            Effect::Checkpoint { id } => {
                deferred.task(self, move |database| database.checkpoint_for(id));
            }
            Effect::SendTail => {
                // The call alone sends the pending commits now, so its future is not needed.
                drop(self.shared.pending.flush_commits_before(self.name.as_str().as_bytes()));
            }
            Effect::UndoTail => deferred.task(self, Self::undo_tail),
            Effect::Apply => deferred.apply = true,
            // The gate "converts" a new database to WAL mode.
            Effect::Convert => deferred.task(self, Self::switch_to_wal),
            Effect::CallLeader { ticket } => {
                // A ticket identifies one request for the cluster-wide lock. `conditions` reads both values for later
                // steps.
                self.shared.tickets.fetch_max(ticket.number + 1, Ordering::Relaxed);
                self.shared.other_nodes.store(self.shared.group.others().len(), Ordering::Relaxed);
                self.shared.runtime.spawn(Arc::clone(self).call_leader(ticket));
            }
            Effect::Release { ticket, term } => {
                send_release(&self.shared, &self.name, term, ticket);
            }
            Effect::After { time, event } => self.after(time, |database| database.step(event)),
            Effect::WhenApplied { index } => self.step_when_applied(index),
            // A lock has become free, or an entry has been applied.
            Effect::Changed => {
                self.note_use(state);
                self.state.notify_applied();
            }
        }
    }

    /// Gives the gate's answer to the lock request `id`.
    fn answer(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        answer: Answer,
        deferred: &mut Deferred,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        let errno = match answer {
            Answer::Granted if request.is_to_read() => {
                return self.answer_reader(state, request, reply, deferred);
            }
            Answer::Granted => {
                state.lock_caches.note_granted(state.gate.locks(), request);
                return deferred.answer(reply, Ok(()));
            }
            Answer::Busy => libc::EAGAIN,
            // Another local program holds the write lock, or is next in line for it.
            Answer::Taken => {
                state.holders.warn_if_held_long(&self.storage, &state.gate, request.pid);
                libc::EAGAIN
            }
            // The write lock did not become available within `lock_wait`.
            Answer::NotInTime => {
                state.holders.warn_if_held_long(&self.storage, &state.gate, request.pid);
                count(&self.shared.counters.locks_busy);
                libc::EAGAIN
            }
            Answer::Deleted => libc::EIO,
        };
        self.answer_with_delay(state, request, reply, Err(Errno(errno)), deferred);
    }

    /// Answers an unlock or refuses a lock. The gate may delay the answer, to spread the retries of competing programs.
    pub(super) fn answer_with_delay(
        &self,
        state: &mut State,
        request: LockRequest,
        reply: Reply<()>,
        result: Result<(), Errno>,
        deferred: &mut Deferred,
    ) {
        let delay = state.gate.delay_of_answer(request, self.shared.now());
        if delay.is_zero() {
            deferred.answer(reply, result);
        } else {
            self.after(delay, move |_| reply(result));
        }
    }

    /// Begins to track the transaction of the program that the gate has given the write lock, and answers its request.
    fn begin_write(self: &Arc<Self>, state: &mut State, id: RequestId, deferred: &mut Deferred) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        // The daemon may have begun to restart while the request waited for the cluster's lock. A transaction with a
        // rollback journal must not begin then. Its request stays unanswered, and the kernel sends it to the next
        // daemon.
        if self.shared.admission.is_for_next_daemon(request) {
            self.step_locked(state, Event::WriteFailed(request), deferred);
            return self.shared.admission.leave_unanswered(reply);
        }
        // A fenced handle belongs to an earlier run of its application, and must not commit.
        self.is_writer_fenced.store(state.handles.is_fenced(request), Ordering::SeqCst);
        let file = state.gate.hold.as_ref().map_or(request.file, |hold| hold.file);
        // With `locking_mode=EXCLUSIVE`, a program may keep the wal-index in its own memory.
        let has_own_index = state.gate.locks().has_own_index(request.owner);
        let has_group = self.group_tail().is_some();
        let begin = || {
            let transaction = OpenTransaction::begin(&self.storage, file, has_own_index)?;
            if file == LockFile::Shm {
                // This sets the flags in the wal-index that tell the writer whether a group commit is pending.
                let flagged = self.store.wal().begin_writer(has_group);
                flagged.map_err(|error| self.storage.log().errno(&error))?;
            }
            Ok(transaction)
        };
        match begin() {
            Ok(transaction) => {
                state.transaction = Some(transaction);
                count(&self.shared.counters.locks_granted);
                self.allow_caching_write_lock(state);
                deferred.answer(reply, Ok(()));
            }
            Err(errno) => {
                self.step_locked(state, Event::WriteFailed(request), deferred);
                count(&self.shared.counters.locks_busy);
                deferred.answer(reply, Err(errno));
            }
        }
    }

    /// Answers a granted SHARED lock on the database file.
    ///
    /// A process may see the database file without its directory, as when only the file is bound into a container. In
    /// WAL mode, it would then use a WAL outside the mount. So a process is *unproven*, and must not read, until it has
    /// looked into the directory on the mount.
    ///
    /// The mount normally stops an unproven process by refusing it the file's attributes. That does not work for a
    /// process in another PID namespace, whose requests all have the pid 0. For such a process, the first page is
    /// dropped from the kernel's cache before this answer, so that its next read reaches the daemon and can be refused.
    fn answer_reader(
        self: &Arc<Self>,
        state: &mut State,
        request: LockRequest,
        reply: Reply<()>,
        deferred: &mut Deferred,
    ) {
        if !self.is_wal() {
            // With a rollback journal, no proof is needed.
            state.handles.note_evidence(request.handle, Evidence::ReadsWithJournal);
        }
        let unproven_pid = state.handles.unproven_reader(state.gate.locks(), request.handle);
        if unproven_pid != Some(0) {
            return deferred.answer(reply, Ok(()));
        }
        // This must not run on a FUSE worker, or the kernel and the worker would wait for each other.
        deferred.task(self, move |database| {
            // Invalidating the first byte drops the first page.
            database.storage.kernel_cache().invalidate(0, 1);
            reply(Ok(()));
        });
    }

    /// Drops the changed pages of a writer with a rollback journal that has unlocked or died before the log decided its
    /// COMMIT, so that readers can go on. Unlike after [`Self::remove_changes`], writers still wait for that decision.
    /// If the transaction is committed after all, it is applied from the log.
    fn hide_changes(self: &Arc<Self>) {
        if self.state.lock().gate.has_hidden_changes() {
            self.storage.drop_uncommitted();
            self.step(Event::ChangesHidden);
        }
    }

    /// Drops the changed pages and ends the transaction of a writer with a rollback journal that was killed, was
    /// refused, or did not finish its rollback.
    fn remove_changes(self: &Arc<Self>) {
        self.storage.drop_uncommitted();
        self.with_state(|state, deferred| {
            state.transaction = None;
            self.step_locked(state, Event::ChangesRemoved, deferred);
        });
    }

    /// Releases all locks of an owner on one file, as closing the file does.
    pub(super) fn unlock_all(self: &Arc<Self>, file: LockFile, handle: Handle, owner: Owner) {
        let request =
            LockRequest::unlock(handle, owner, file, ByteRange { start: 0, end: u64::MAX });
        self.with_state(|state, deferred| {
            // The owner's cached locks (see `recall`) are released first.
            self.reconcile_cached_write_lock(state, request, deferred);
            self.recall(state, lock_caches::affected_by(request), deferred);
            self.step_locked(state, Event::Unlock(request), deferred);
        });
    }

    /// Removes the lock caches for which `ends` is true, and recalls their locks (see [`Self::recall`]).
    pub(super) fn end_lock_caches(self: &Arc<Self>, ends: impl Fn(&LockCache) -> bool) {
        self.with_state(|state, deferred| {
            if state.lock_caches.of_writer(&state.gate).is_some_and(&ends) {
                self.notice_next_transaction(state, deferred);
                self.recall_write_lock(state, deferred);
            }
            for cache in state.lock_caches.take_matching(ends) {
                self.recall_from(state, &cache, READ_LOCKS, deferred);
                if let Err(error) = self.store.lock_cache_files().remove(&cache) {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot remove a lock cache; the next start removes it"
                    );
                }
            }
        });
    }

    /// Takes back ("recalls") cached read locks. A *lock cache* is shared memory in which a program keeps its locks
    /// between transactions, without unlocking ([`super::lock_caches`]). `bytes_of` maps each lock owner to the bytes
    /// of the wal-index that are to be recalled from it.
    pub(super) fn recall(
        self: &Arc<Self>,
        state: &mut State,
        bytes_of: impl Fn(Owner) -> Option<ByteRange>,
        deferred: &mut Deferred,
    ) {
        for (bytes, cache) in state.lock_caches.select(bytes_of) {
            self.recall_from(state, &cache, bytes, deferred);
        }
    }

    /// Recalls the read locks within `bytes` from one cache, and gives the gate an unlock for each that was idle.
    fn recall_from(
        self: &Arc<Self>,
        state: &mut State,
        cache: &LockCache,
        bytes: ByteRange,
        deferred: &mut Deferred,
    ) {
        for byte in bytes.start..=bytes.end {
            let Some(lock) = lock_caches::read_lock_at(cache, byte) else { continue };
            // If the program is using the lock, the recall makes it send its next unlock to the daemon.
            let was_idle = lock.recall();
            if !was_idle {
                continue;
            }
            let range = ByteRange { start: byte, end: byte };
            let unlock =
                LockRequest::unlock(Handle(cache.handle), Owner(cache.owner), LockFile::Shm, range);
            self.step_locked(state, Event::Unlock(unlock), deferred);
            lock.clear();
        }
    }

    /// Asks the current leader once for the cluster's write lock, and tells the gate the result.
    async fn call_leader(self: Arc<Self>, ticket: Ticket) {
        let mut leadership = self.shared.group.leadership();
        let current = *leadership.borrow_and_update();
        let calls = LeaderCalls::new(&self.shared, &self.name);
        let answer = match current.leader {
            Some(leader) => {
                // If the previous leader never answered, its daemon may be restarting while a program on its node holds
                // the lock. The new leader is told first, so that it reserves the lock for that node.
                let silent_leader = self.state.lock().unresponsive_leader.other_than(leader);
                if let Some(silent_leader) = silent_leader
                    && !calls.report_unresponsive_leader(current.term, leader, silent_leader).await
                {
                    // The new leader is not ready yet.
                    LockAnswer::NotLeader
                } else {
                    calls.request_lock(&mut leadership, current.term, leader, ticket).await
                }
            }
            None => LockAnswer::NotLeader,
        };
        self.state.lock().unresponsive_leader.note_answer(current.leader, answer);
        match answer {
            LockAnswer::Granted { index } => {
                return self.step(Event::Granted { ticket, term: current.term, index });
            }
            LockAnswer::Waiting => self.refresh_lock_holder(current),
            LockAnswer::NotLeader => {
                // Pause until the leader changes, but only briefly.
                let _either = tokio::time::timeout(LEADER_RETRY_DELAY, leadership.changed()).await;
            }
        }
        // The gate calls again if it still wants the lock.
        self.step(Event::NotGranted { ticket });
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

    /// Finds out in the background which program on which other node holds the lock.
    fn refresh_lock_holder(self: &Arc<Self>, leadership: Leadership) {
        let Some(leader) = leadership.leader else { return };
        let database = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            let answer =
                LeaderCalls::new(&database.shared, &database.name).ask_lock_holder(leader).await;
            let holder = answer.map(|(node, program)| LockHolder::from_program(node, program));
            database.state.lock().holders.set_remote(holder);
        });
    }
}

/// What the gate has to know about the node for its next step.
fn conditions(storage: &Storage, state: &State) -> Conditions {
    let shared = storage.shared();
    let ticket =
        Ticket { boot: shared.proposer.boot(), number: shared.tickets.load(Ordering::Relaxed) };
    Conditions {
        now: shared.now(),
        mode: storage.gate_mode(),
        term: shared.leadership().term,
        reaches_quorum: shared.group.in_touch(),
        is_closed_to_writers: state.are_writers_paused
            || shared.admission.is_closed()
            || !shared.is_granted(storage.name()),
        applied: shared.applied.borrow().index,
        has_uncommitted_changes: state.has_uncommitted_journal_changes(storage),
        ticket,
        lock_wait: shared.settings.current().lock_wait,
        // How long this node may keep the cluster-wide lock while other nodes wait for it.
        turn: turn(shared.other_nodes.load(Ordering::Relaxed)),
    }
}

/// Ends the open transaction when its write lock is released, and returns whether a checkpoint is due.
///
/// In WAL mode, it also *publishes* the commit, that is, enters it into the wal-index, unless the writer has done that.
/// A writer may have been killed first. Its commit would then stay invisible, and the next writer would overwrite it.
pub fn end_transaction(
    storage: &Storage,
    checkpointer: &Checkpointer,
    state: &mut State,
    pid: u32,
    committed: bool,
) -> bool {
    let Some(transaction) = state.transaction.take() else { return false };
    let WriteTracker::Wal(capture) = &transaction.tracker else { return false };
    if state.gate.life == gate::LifeStage::Deleted {
        // Its files may be closed, and nobody reads it any more.
        return false;
    }
    // This also repairs a header of the wal-index that a dying writer left half-written.
    let published = if transaction.has_own_index {
        storage.store().exclusive_use().index_for_application(capture.tip())
    } else {
        storage.store().history().publish_if_needed()
    };
    if let Err(error) = published {
        storage.log().stop_after_quorum("publishing a committed transaction", &error);
    }
    stop_if_uncommitted_is_visible(storage, pid, capture);
    if !committed {
        return false;
    }
    let is_checkpoint_due = checkpointer.is_due(storage);
    // This sets a read mark for the new end of the WAL, which saves the next reader two lock requests.
    state.lock_caches.offer_read_mark(storage, state.gate.locks(), None);
    is_checkpoint_due
}

/// Stops the process if the writer has put a transaction into the wal-index that was not committed. Otherwise the
/// writer would rely on a transaction that no other node will ever have. It is too late to fail its COMMIT, which only
/// [`super::syncs::wal_sync`] can do.
fn stop_if_uncommitted_is_visible(storage: &Storage, pid: u32, capture: &WalCapture) {
    let missed = storage.store().wal_tip().map(|live| capture.has_missed_commit(live));
    if !matches!(missed, Ok(false)) {
        tracing::error!(
            database = %storage.name(), pid, ?missed,
            "a transaction was made visible here that the cluster has not committed: please report \
             this with the program's version of SQLite; stopping, the next start takes it back"
        );
        stop_to_recover();
    }
}
