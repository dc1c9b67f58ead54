//! Defines [`Database`], one replicated SQLite database on this node, with its creation, its start of service and its
//! deletion. The other files of this directory add the methods for locks, commits and background work.
//!
//! At its centre is the *gate*, a pure state machine that has SQLite's lock tables and decides whether a local writer
//! or the queued transactions of other nodes use the files next. Everything that touches the gate runs inside
//! [`Database::with_state`].
//!
//! A *verdict* is the Raft log's decision to accept or refuse a transaction. A *pending* commit is in the WAL before
//! its verdict, and the frames of such commits are the WAL's *tail*. An *incarnation* identifies one life of a
//! database's name, from its first commit to its deletion.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::checkpoint::{Checkpointer, FileUpkeep};
use super::journal_mode::WalSwitch;
use super::leader_calls::LockHolder;
use super::local_copy::LocalCopy;
use super::monitor::{Deferred, StateMonitor};
use super::plain_writes::PlainWrites;
use super::shared::{LogMark, Shared};
use super::state::State;
use super::storage::Storage;
use crate::file_api::Handle;
use crate::visibility::LaggingDatabases;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind, NoKernelCache};
use litefs_py_base::{DatabaseName, EntryId, Incarnation};
use litefs_py_logic::gate::{Event, Gate, Life, Queued};
use litefs_py_store::{self as store, CommitTime, StoreError, off_worker};

/// How long after a deletion the kernel is told to forget the names, and the delay between retries.
const FORGET_DELAY: Duration = Duration::from_secs(1);

/// While the Raft log's syncs take longer than this, even a write to the page cache may have to wait for the file
/// system's journal. Work under the mutex then counts as blocking.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(50);

/// How long the end of a mount waits for a transaction that is being applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the end of a mount checks whether that transaction is done.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// One database on this node. It passes events to its gate, and has its parts carry out what the gate decides.
///
/// # Life cycle
/// The catalog makes one for a database that is in the store at the start, that an application creates, or that the log
/// or a snapshot brings. The gate's [`Life`] says where it is:
///
/// 1. *Replaying*: entries of the log are applied, and applications cannot open it.
/// 2. *Serving*, after [`Self::begin_to_serve`] has checked the files, or at once if it is resumed from the previous
///    daemon. It has no incarnation until its first commit.
/// 3. *Lost*, if its files do not match the log. Opening it fails until another node's copy is installed, which
///    leads back to the replay.
/// 4. *Deleted*, which is final. Its files are closed with the last handle. A later database of the same name is
///    another value.
///
/// # Invariants
/// - The operation that completes a transaction is performed only after this node's applied log has accepted it, unless
///   the transaction is pending. A failure after that stops the process.
/// - Other nodes' transactions are applied in the order of the log, by one thread at a time.
/// - One mutex guards the gate and all that changes with it. Nobody holds it while waiting for another node. A function
///   that needs it held takes the [`State`], and leaves its answers in a [`Deferred`].
/// - After each step of the gate, and before its answers, the open files and locks are recorded for the next daemon.
/// - The [`Checkpointer`]'s lock is never taken under the mutex.
pub struct Database {
    pub name: DatabaseName,
    /// The number of the database's place in the store, which a later database of the same name does not share.
    pub(super) slot: u64,
    /// The files on disk.
    pub(super) store: Arc<store::Database>,
    /// What all databases of the node have in common.
    pub(super) shared: Arc<Shared>,
    /// The files as the mount reads and writes them.
    pub(super) storage: Storage,
    pub(super) state: StateMonitor,
    pub(super) checkpointer: Checkpointer,
    pub(super) wal_switch: WalSwitch,
    /// The write lock was taken through a handle that is fenced, because a newer instance of its application has taken
    /// over. Its transaction must not be proposed.
    pub(super) is_writer_fenced: AtomicBool,
    /// The tail may have been synced to the disk, together with a marker file that has to be removed when the tail
    /// ends.
    pub(super) is_tail_synced: AtomicBool,
    /// The sum for [`Self::commit_wait`], in microseconds.
    commit_wait_us: AtomicU64,
    /// A thread is about to apply the queue, so the further entries of a batch need not wake another one.
    pub(super) is_apply_scheduled: AtomicBool,
    /// The node's list of databases whose readers lag behind the log, in which this one enters itself.
    pub(super) lagging: Arc<LaggingDatabases<Database>>,
    pub(super) weak_self: Weak<Database>,
}

impl Database {
    /// Creates a database in the state *replaying*. `visible` is the index of the last log entry that its files have.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        lagging: &Arc<LaggingDatabases<Database>>,
        store: Arc<store::Database>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        visible: u64,
    ) -> Arc<Self> {
        let database = Arc::new_cyclic(|this| Self {
            storage: Storage::new(shared, &store, &name),
            name,
            slot: store.slot(),
            store,
            shared: Arc::clone(shared),
            state: StateMonitor::new(Gate::new(incarnation, visible)),
            checkpointer: Checkpointer::default(),
            wal_switch: WalSwitch::default(),
            is_apply_scheduled: AtomicBool::new(false),
            is_writer_fenced: AtomicBool::new(false),
            is_tail_synced: AtomicBool::new(false),
            commit_wait_us: AtomicU64::new(0),
            lagging: Arc::clone(lagging),
            weak_self: Weak::clone(this),
        });
        database.store.ports().connect(database.daemon_locks(), Arc::new(NoKernelCache));
        database.store.ports().use_mark(Arc::new(LogMark::new(shared)));
        if database.name.is_tree() {
            lagging.set_tree(&database);
        }
        database
    }

    /// Runs `work` under the database's mutex. The answers and tasks that it leaves in the [`Deferred`] run afterwards.
    pub(super) fn with_state<T>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut State, &mut Deferred) -> T,
    ) -> T {
        let mut deferred = Deferred::default();
        let run = || work(&mut self.state.lock(), &mut deferred);
        let may_hang = self.shared.group.sync_latency() > SYNC_WAIT_MAX;
        let value = if may_hang { off_worker(run) } else { run() };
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
    pub(super) fn after(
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

    /// The database's locks, in the form that `store` needs. They do not keep the database in memory.
    pub fn daemon_locks(&self) -> Arc<dyn DaemonLocks> {
        Arc::new(StoreLocks(Weak::clone(&self.weak_self)))
    }

    /// Ends the replay of the log: checks that the files match the log, so that no damaged page is served, and gives
    /// applications access.
    ///
    /// Returns false until the entries that were queued at the first call are applied. Later entries wait until the
    /// caller starts to apply them.
    ///
    /// # Errors
    /// The files do not match the log, or cannot be read.
    pub fn begin_to_serve(&self) -> Result<bool, store::StoreError> {
        let mut state = self.state.lock();
        match state.gate.life {
            Life::Replaying { .. } => {}
            Life::Serving | Life::Deleted => return Ok(true),
            Life::Lost { .. } => {
                let what = "its files are damaged, and not fetched yet";
                return Err(store::StoreError::Busy { name: self.name.clone(), what });
            }
        }
        if !state.gate.ends_replay() {
            return Ok(false);
        }
        self.store.history().finish_recovery()?;
        self.storage.mode_may_have_changed()?;
        state.gate.serve(self.storage.gate_mode());
        self.note_use(&mut state);
        Ok(true)
    }

    pub fn state(&self) -> &StateMonitor {
        &self.state
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn local_copy(&self) -> LocalCopy<'_> {
        LocalCopy::new(&self.storage, &self.state)
    }

    pub(super) fn plain_writes(&self) -> PlainWrites<'_> {
        PlainWrites::new(&self.storage, &self.state)
    }

    pub(super) fn file_upkeep(&self) -> FileUpkeep<'_> {
        FileUpkeep::new(&self.storage, &self.state, &self.checkpointer)
    }

    pub fn store(&self) -> &Arc<store::Database> {
        &self.store
    }

    pub fn is_wal(&self) -> bool {
        self.storage.is_wal()
    }

    /// The time of the last commit. It is `None` if this node got the last transaction in a snapshot, or from a version
    /// that recorded no time.
    pub fn commit_time(&self) -> Option<CommitTime> {
        self.storage.last_commit().get(&self.store)
    }

    /// How long the oldest entry that the log has applied has been waiting to become visible.
    pub fn delay(&self) -> Duration {
        let since = self.state.lock().gate.behind_since();
        since.map_or_default(|since| self.shared.now().saturating_sub(since))
    }

    /// For how long programs have waited for the verdicts on their commits, since the node's start.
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
        state.holders.current(&self.shared, &state.gate)
    }

    /// Forbids all handles that are open now to write again, so that an old instance of an application cannot overwrite
    /// what a later one has written.
    pub(crate) fn fence_open_handles(&self) {
        let mut state = self.state.lock();
        state.handles.fence_all();
        state.group.is_fenced = self.group_tail().is_some();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        state.record_for_restart(&self.storage);
    }

    /// Queues a transaction from the log without waiting. Returns false if the database was just deleted, so that its
    /// name belongs to another database or to none.
    pub fn enqueue(self: &Arc<Self>, queued: &Queued) -> bool {
        self.with_state(|state, deferred| {
            if state.gate.life == Life::Deleted {
                return false;
            }
            self.step_locked(state, Event::Queued(queued.clone()), deferred);
            true
        })
    }

    /// Copies everything up to the entry `up_to` into the database file, syncs it, and records that. Only then may the
    /// log be purged, or a power loss would lose commits.
    pub fn make_durable(&self, up_to: EntryId) -> Result<(), StoreError> {
        self.file_upkeep().make_durable(up_to)
    }

    /// Closes all handles and releases all locks after the mount has ended, because the kernel sends no release for
    /// them. It blocks the thread.
    // RENAME everybody_left -> close_all_handles
    pub fn everybody_left(self: &Arc<Self>) {
        self.end_lock_caches(|_| true);
        let mut state = self.state.lock();
        let was_open = state.handles.remove_all();
        let owners = state.gate.locks().applications();
        drop(state);
        if was_open && let Err(error) = replace_index(&self.storage, &self.state) {
            tracing::warn!(
                database = %self.name, %error,
                "programs that had the database open may read old rows; restart them"
            );
        }
        for (file, owner) in owners {
            self.unlock_all(file, Handle(0), owner);
        }
    }

    /// Marks the database as deleted. Programs that have it open get errors from now on.
    pub(crate) fn delete(self: &Arc<Self>) {
        self.step(Event::Deleted);
    }

    /// Closes the files as soon as no application has one open. Call it after they were deleted or set aside.
    pub(crate) fn release_files(&self) {
        let mut state = self.state.lock();
        state.note_files_removed();
        state.close_files_if_gone(&self.storage);
        drop(state);
        self.forget_names();
    }

    /// Makes the kernel forget the names of a deleted database, because they keep its inodes in memory.
    fn forget_names(&self) {
        self.after(FORGET_DELAY, |database| {
            let gone = Arc::clone(database);
            database.shared.runtime.spawn_blocking(move || {
                if !gone.storage.kernel_cache().deleted() {
                    gone.forget_names();
                }
            });
        });
    }
}

/// Gives the database a new wal-index, as soon as no transaction is being applied. Programs of an ended mount still
/// have the old one mapped, and get errors from it instead of stale rows.
fn replace_index(storage: &Storage, monitor: &StateMonitor) -> Result<(), StoreError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    let was_ended = || storage.shared().work.was_ended(storage.name());
    let stop_writes =
        || Some(monitor.lock()).filter(|state| !state.gate.is_applying() || was_ended());
    loop {
        match storage.store().replace_index(stop_writes) {
            Err(StoreError::Busy { .. }) if Instant::now() < deadline => {
                std::thread::sleep(RETRY_DELAY);
            }
            replaced => return replaced,
        }
    }
}

/// Lets the store's own SQLite connections take their locks in the gate's tables, where applications see them. The
/// reference is weak, because the database owns the store's files.
struct StoreLocks(Weak<Database>);

impl DaemonLocks for StoreLocks {
    fn lock(&self, slot: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let Some(this) = self.0.upgrade() else { return kind == LockKind::Unlock };
        if kind == LockKind::Unlock {
            this.step(Event::DaemonUnlock { slot, file, range });
            return true;
        }
        this.with_state(|state, deferred| {
            // Idle read locks that programs have cached must not block the daemon, so they are taken back first.
            let excludes_readers = file == LockFile::Shm && kind == LockKind::Exclusive;
            this.recall(state, |_| excludes_readers.then_some(range), deferred);
            state.gate.lock_for_daemon(slot, file, range, kind)
        })
    }

    fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.0
            .upgrade()
            .is_some_and(|this| this.state.lock().gate.locks().is_locked_exclusively(file, range))
    }
}
