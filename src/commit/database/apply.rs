//! Applies other nodes' transactions and snapshots to this node's files, when the gate allows it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use super::state::State;
use crate::counters::count;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::cluster;
use litefs_py_logic::gate::{Event, Hold, Life, Queued, SnapshotLock};
use litefs_py_raft::{Content, IncomingDatabase};
use litefs_py_store::{JournalMode, StoreError};

/// How often the log warns that an application delays a snapshot.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The log warns if transactions of other nodes wait longer than this for a reader.
const LONG_READ: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Proof that the daemon holds the write lock to install a snapshot.
pub struct Installing {
    /// Applications may have the database open.
    pub serving: bool,
}

impl Database {
    /// Queues a transaction from the log without waiting. Returns false if the database was just deleted, so that its
    /// name belongs to another database or to none.
    pub fn enqueue(self: &Arc<Self>, queued: &Queued) -> bool {
        self.with_state(|state, deferred| {
            if state.gate.life == Life::Deleted {
                return false;
            }
            self.step_in(state, Event::Queued(queued.clone()), deferred);
            true
        })
    }

    /// Starts to apply the queue on another thread, if it is not empty.
    pub(crate) fn apply_in_background(self: &Arc<Self>) {
        if self.behind() > 0 {
            let database = Arc::clone(self);
            self.shared.runtime.spawn_blocking(move || database.apply_queued());
        }
    }

    pub(super) fn apply_as_scheduled(self: &Arc<Self>) {
        self.is_apply_scheduled.store(false, Ordering::SeqCst);
        self.apply_queued();
    }

    /// Applies the queue as far as the locks allow, on one thread at a time. The gate asks for another call when a
    /// blocking lock is released.
    pub(super) fn apply_queued(self: &Arc<Self>) {
        while let Some(queued) = self.next_to_apply() {
            if let Err(error) = self.apply_one(&queued) {
                return self.failed_to_apply(&queued, &error);
            }
            count(&self.shared.counters.applied);
            self.with_state(|state, deferred| {
                state.lock_caches.offer_read_mark(&self.storage, state.gate.locks());
                let incarnation = queued.incarnation;
                let index = queued.entry.index;
                self.step_in(state, Event::Applied { incarnation, index }, deferred);
                if !state.gate.is_open_to_applications() && state.gate.is_replayed() {
                    self.replayed.notify_all();
                }
                deferred.checkpoint |= self.checkpointer.is_due(&self.storage);
                // This thread goes on with the queue.
                deferred.apply = false;
            });
        }
    }

    /// Rule 73 (file-before-row): returns true if the tree does not yet show what the log has before this entry.
    /// Applying then continues when it does. No thread waits meanwhile, because a node may have thousands of databases.
    fn waits_for_tree(self: &Arc<Self>, index: u64) -> bool {
        let tree = self.unshown.tree().filter(|tree| !self.name.is_tree() && !tree.shows(index));
        let Some(tree) = tree else { return false };
        if !self.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            let database = Arc::clone(self);
            self.shared.runtime.spawn(async move {
                tree.until_shown(index).await;
                tokio::task::spawn_blocking(move || database.apply_as_scheduled());
            });
        }
        true
    }

    /// Rule 87: returns true if this is the tree, and the kernel may still have names that it is about to change.
    /// Applying then continues when those have run out.
    fn waits_for_kernel(self: &Arc<Self>) -> bool {
        let left = if self.name.is_tree() { self.shared.cache_time_left() } else { None };
        left.inspect(|left| self.after(*left, Self::apply_in_background)).is_some()
    }

    fn next_to_apply(self: &Arc<Self>) -> Option<Queued> {
        let first_of = |state: &State| state.gate.queue.front().map(|next| next.entry.index);
        // The tree is asked without this database's mutex, which its readers need.
        let first = first_of(&self.state.lock());
        if first.is_some_and(|index| self.waits_for_tree(index) || self.waits_for_kernel()) {
            return None;
        }
        self.with_state(|state, deferred| {
            if self.shared.stopped.load(Ordering::Acquire) {
                return None;
            }
            if first_of(state) != first {
                deferred.apply = true;
                return None;
            }
            let page_size = self.store.page_size();
            let resizes = state.gate.next_resizes(page_size);
            self.recall(state, |_| resizes.then_some(READ_LOCKS), deferred);
            let next = state.gate.begin_to_apply(self.storage.gate_mode(), page_size);
            if next.is_none() {
                self.warn_of_blocking_readers(state);
            }
            next
        })
    }

    /// With a rollback journal, this node lags for as long as programs read.
    fn warn_of_blocking_readers(&self, state: &State) {
        let behind = state.gate.behind_since().map(|since| self.shared.now().saturating_sub(since));
        let Some(behind) = behind.filter(|behind| *behind >= LONG_READ) else { return };
        let behind_ms = behind.as_millis();
        let resizes = state.gate.next_resizes(self.store.page_size());
        if (self.is_wal() && !resizes)
            || !self.storage.notices.is_due("a read transaction that is in the way")
        {
            return;
        }
        if self.is_wal() {
            tracing::warn!(
                database = %self.name, pids = ?state.gate.locks().reader_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the page size changes; end their \
                 read transactions"
            );
        } else {
            tracing::warn!(
                database = %self.name, pids = ?state.gate.locks().database_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the database has a rollback \
                 journal on this node; use WAL mode, or read in short transactions"
            );
        }
    }

    /// Rule 13: if an entry does not fit a database that is not served yet, the database is lost and fetched again.
    /// Otherwise Rule 7 applies.
    fn failed_to_apply(&self, queued: &Queued, error: &StoreError) {
        let mut state = self.state.lock();
        if state.gate.life == Life::Deleted {
            // The files were removed while the entry was being applied.
            state.gate.stop_applying();
            return tracing::debug!(database = %self.name, %error, "the database was deleted while a transaction was being applied");
        }
        if state.gate.life == Life::Serving || !error.is_damage() {
            drop(state);
            self.storage.stop_after_quorum("applying", error);
        }
        tracing::error!(database = %self.name, %error, "its files are not what the log says");
        // The entry may be the database's first, so the incarnation may be unknown so far.
        state.gate.incarnation = Some(queued.incarnation);
        state.gate.lose(u64::from(self.store.pages()) * u64::from(self.store.page_size()));
        self.applied.notify_waiters();
    }

    fn apply_one(&self, queued: &Queued) -> Result<(), StoreError> {
        let reader = self.storage.open_payload(&queued.payload)?;
        let serving = self.state.lock().gate.is_open_to_applications();
        let appends = serving && self.storage.mode() == JournalMode::Wal;
        if appends && queued.page_size == self.store.page_size() {
            // No application can begin a checkpoint during the append, but one may have begun earlier. Its SQLite
            // may have the WAL-reset bug, so the WAL is not restarted beneath it. We cannot wait for it either: it may
            // be waiting for the very lock that this node has to catch up for.
            let may_restart = !self.state.lock().gate.locks().app_checkpoints();
            self.store.append(reader, queued.entry, may_restart)?;
        } else {
            if appends {
                // A WAL has pages of one size.
                self.store.end_wal()?;
            }
            self.store.apply_in_place(reader, queued.entry)?;
            self.storage.mode_may_have_changed()?;
        }
        let found = self.store.head();
        if found != queued.new {
            return Err(StoreError::Diverged {
                name: self.name.clone(),
                what: "what an entry of the log leads to",
                expected: queued.new,
                found,
            });
        }
        Ok(())
    }

    /// Takes the daemon's write lock for a snapshot, as soon as applications release theirs. There is no timeout:
    /// readers go on meanwhile, and the node is not ready.
    ///
    /// `page_size` is the snapshot's, if known. `is_needed` is asked before each attempt. Returns `None` if it says no,
    /// if the database was deleted, or if the queue has begun another incarnation than the snapshot's.
    pub(crate) fn hold_to_apply(
        self: &Arc<Self>,
        incarnation: Incarnation,
        page_size: Option<u32>,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<Installing> {
        let mut told = Instant::now();
        while is_needed() {
            let taken = self.with_state(|state, deferred| {
                let resizes = page_size.is_some_and(|size| size != self.store.page_size());
                self.recall(state, |_| resizes.then_some(READ_LOCKS), deferred);
                state.gate.lock_for_snapshot(incarnation, self.storage.gate_mode(), resizes)
            });
            let pid = match taken {
                SnapshotLock::Gone => return None,
                SnapshotLock::Taken { serving } => return Some(Installing { serving }),
                SnapshotLock::Busy { pid } => pid,
            };
            if told.elapsed() >= WARNING_INTERVAL {
                told = Instant::now();
                tracing::warn!(
                    database = %self.name, pid,
                    "this node cannot catch up: an application keeps the database's lock; end it"
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        None
    }

    /// Replaces the content with a snapshot, beneath open applications if there are any.
    pub(crate) fn install(
        self: &Arc<Self>,
        held: Installing,
        incoming: IncomingDatabase,
        entry: EntryId,
    ) -> Result<(), StoreError> {
        let IncomingDatabase { incarnation, index, content, .. } = incoming;
        if !self.holds_entry(incarnation, index) {
            let store = self.store();
            let has_wal = held.serving && self.is_wal();
            let resizes = content.page_size().is_some_and(|size| size != store.page_size());
            let appends = has_wal && !resizes;
            if has_wal && resizes {
                store.end_wal()?;
            }
            match content {
                Content::Ltx(reader) => {
                    let reader = io::BufReader::with_capacity(1 << 20, reader);
                    if appends {
                        store.append_snapshot(reader, entry, incarnation)?;
                    } else {
                        store.install_in_place(reader, entry, incarnation)?;
                    }
                }
                // Later entries have only advanced the database from there.
                Content::Here(at) if store.head().txid >= at.txid => {}
                Content::Here(_) => return Err(store.gone_back()),
                Content::Pages(pages) if appends => {
                    store.append_pages(pages.file(), entry, incarnation)?;
                }
                Content::Pages(pages) => {
                    store.install_pages_in_place(pages.file(), entry, incarnation)?;
                }
            }
            if !appends {
                self.storage.mode_may_have_changed()?;
            }
        }
        self.installed(held, incarnation, entry);
        Ok(())
    }

    /// Tells the gate that the snapshot is in the files, so that the entries that it covers are not applied again.
    fn installed(self: &Arc<Self>, _held: Installing, incarnation: Incarnation, entry: EntryId) {
        self.step(Event::Installed { incarnation, index: entry.index });
    }

    /// Whether a transaction waits for its verdict, or is indeterminate.
    pub(crate) fn awaits_verdict(&self) -> bool {
        self.state.lock().gate.hold.as_ref().is_some_and(Hold::is_undecided)
    }

    /// Whether the files hold everything that a snapshot's state says of this database. They may hold more, because
    /// each database is sent as it is at its turn.
    pub(crate) fn has_reached(&self, snapshot: &cluster::State) -> bool {
        let Some(at) = snapshot.database(&self.name) else { return self.incarnation().is_none() };
        self.is_at(at.position, at.incarnation)
            || self.holds_entry(at.incarnation, snapshot.applied().index)
    }

    /// Whether the files hold this incarnation as of the entry `index`, or of a later one.
    fn holds_entry(&self, incarnation: Incarnation, index: u64) -> bool {
        let state = self.state.lock();
        !matches!(state.gate.life, Life::Lost { .. })
            && state.gate.incarnation == Some(incarnation)
            && self.store().applied().index >= index
    }

    /// Drops the queue up to a snapshot that has no database of this name. Returns whether the files hold a committed
    /// database. If they do not, an application here has just created it, and it stays.
    pub(crate) fn ends_before(&self, snapshot: EntryId) -> bool {
        loop {
            let mut state = self.state.lock();
            if !state.gate.is_applying() {
                state.gate.forget_queued(snapshot.index);
                self.applied.notify_waiters();
                return state.gate.incarnation.is_some();
            }
            drop(state);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether the files hold this incarnation at this position, and nothing is queued.
    pub(crate) fn is_at(&self, position: Position, incarnation: Incarnation) -> bool {
        let state = self.state.lock();
        !matches!(state.gate.life, Life::Lost { .. })
            && !state.gate.is_applying()
            && state.gate.queue.is_empty()
            && state.gate.incarnation == Some(incarnation)
            && self.store().head() == position
    }

    /// Empties the queue of a lost database, and returns the incarnation to fetch. The caller must then ask for a copy
    /// that covers all entries so far.
    pub(crate) fn begin_fetch(&self) -> Option<Incarnation> {
        let mut state = self.state.lock();
        if !matches!(state.gate.life, Life::Lost { .. }) {
            return None;
        }
        state.gate.queue.clear();
        state.gate.incarnation
    }

    /// Runs `work` while the daemon does not write to the wal-index: it applies no transaction and runs no checkpoint.
    /// No application has the wal-index open yet.
    ///
    /// # Errors
    /// `Busy` if the transaction that is being applied does not end within `timeout`, or the error of `work`.
    pub(super) fn while_quiescent(
        self: &Arc<Self>,
        timeout: Duration,
        work: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.checkpointer.lock();
        let deadline = Instant::now() + timeout;
        while !self.state.lock().gate.lock_for_work(self.storage.gate_mode()) {
            if Instant::now() >= deadline {
                let what = "a transaction that is being applied did not finish in time";
                return Err(StoreError::Busy { name: self.name.clone(), what });
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let done = work();
        self.step(Event::WorkDone);
        done
    }

    /// Updates this database's entry in [`super::lifecycle::Unshown`].
    pub(super) fn note_if_shown(self: &Arc<Self>, state: &mut State) {
        let is_unshown = !state.gate.shows(u64::MAX);
        if is_unshown != state.is_unshown {
            state.is_unshown = is_unshown;
            let mut unshown = self.unshown.lock();
            if is_unshown {
                unshown.insert(self.slot, Arc::clone(self));
            } else {
                unshown.remove(&self.slot);
            }
        }
    }

    /// Whether a new reader sees everything up to the entry of this index (Rule 18).
    pub fn shows(&self, index: u64) -> bool {
        self.state.lock().gate.shows(index)
    }

    pub async fn until_shown(&self, index: u64) {
        loop {
            let changed = self.applied.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.shows(index) {
                return;
            }
            changed.await;
        }
    }

    /// How long the oldest entry that the log has applied has been waiting to become visible.
    pub fn delay(&self) -> Duration {
        let since = self.state.lock().gate.behind_since();
        since.map(|since| self.shared.now().saturating_sub(since)).unwrap_or_default()
    }
}
