//! Defines [`Database`], one replicated SQLite database on this node, with its creation, its start of service and its
//! deletion. The other files of this directory add the methods for locks, commits and background work.
//!
//! Two kinds of writers compete for a database's files: local programs, whose SQLite locks arrive through the FUSE
//! mount, and the daemon, which applies the transactions that other nodes have committed to the Raft log. The *gate*
//! decides between them. It is a pure state machine with SQLite's lock tables and the queue of the other nodes'
//! transactions.
//!
//! The gate is part of the [`State`], which one mutex guards. There are two ways to take that mutex:
//!
//! - To pass an event to the gate (`step_locked`), use [`Database::with_state`]. An event can lead to replies to the
//!   kernel and to background tasks, which are collected in a [`Deferred`] and run after the mutex is released.
//! - To read the state, or to change it without an event, lock `self.state` directly.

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
use crate::lagging::LaggingDatabases;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind, NoKernelCache};
use litefs_py_base::{DatabaseName, EntryId, Incarnation};
use litefs_py_logic::gate::{Event, Gate, LifeStage, Queued};
use litefs_py_store::{self as store, CommitTime, StoreError, off_worker};

/// How long after a deletion the kernel is told to forget the names, and the delay between retries.
const FORGET_DELAY: Duration = Duration::from_secs(1);

/// While the Raft log's syncs take longer than this, even a write to the page cache may have to wait for the file
/// system's journal. [`Database::with_state`] then treats its work as blocking, so that it does not stall other tasks.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(50);

/// How long the end of a mount waits for a transaction that is being applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the end of a mount checks whether that transaction is done.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// One database on this node.
///
/// # Life cycle
/// One is created for each database that is on disk at the start, that a program creates, or that the log or a snapshot
/// brings. The gate's [`LifeStage`] says where it is:
///
/// 1. *Replaying*: entries of the log are applied, and programs cannot open it.
/// 2. *Serving*, after [`Self::begin_to_serve`] has checked the files, or at once if programs have kept it open across
///    a restart of the daemon.
/// 3. *Lost*, if its files do not match the log. Opening it fails until another node's copy is installed, which
///    leads back to the replay.
/// 4. *Deleted*, which is final. Its files are closed with the last handle. A later database of the same name is
///    another value, with another [`Incarnation`].
///
/// # Invariants
/// - The file operation that completes a transaction (the write of the commit frame, or the end of the rollback
///   journal) is performed only after the log has accepted the transaction. A failure after that stops the process.
///   Write-behind and group commits are the exception: their frames are written first, and are the WAL's *tail* until
///   the log decides.
/// - Other nodes' transactions are applied in the order of the log, by one thread at a time.
/// - Nobody holds the mutex while waiting for another node. A function that needs the mutex held takes `&mut State`.
/// - After each event of the gate, and before the replies to the kernel, the open files and locks are stored, so that a
///   restarted daemon can continue with them.
/// - The [`Checkpointer`]'s lock is never taken under the mutex.
pub struct Database {
    pub name: DatabaseName,
    /// A number that identifies this database while the daemon runs. A later database of the same name gets another.
    pub(super) slot: u64,
    /// The files on disk, with their page checksums and their position in the log.
    pub(super) store: Arc<store::Database>,
    /// The node's context, which all databases share: settings, counters and the Raft group (`shared.group`).
    pub(super) shared: Arc<Shared>,
    /// A wrapper of `store` for the mount's reads and writes, which logs errors and turns them into errnos.
    pub(super) storage: Storage,
    /// The mutex with the gate and all other mutable state.
    pub(super) state: StateMonitor,
    /// Decides when a checkpoint is due, and lets only one run at a time.
    pub(super) checkpointer: Checkpointer,
    /// The daemon's own transaction that switches a new database to WAL mode.
    pub(super) wal_switch: WalSwitch,
    /// The holder of the write lock uses a handle that [`Self::fence_open_handles`] has barred from writing, so its
    /// transaction must not be proposed.
    pub(super) is_writer_fenced: AtomicBool,
    /// The tail may have been synced to the disk because no quorum answered. That leaves a marker file, which has to be
    /// removed when the tail ends.
    pub(super) is_tail_synced: AtomicBool,
    /// The sum for [`Self::commit_wait`], in microseconds.
    commit_wait_us: AtomicU64,
    /// A task that applies the gate's queue is about to run, so further entries need not start another one.
    pub(super) is_apply_scheduled: AtomicBool,
    /// The node's list of databases whose readers do not see all applied entries yet. This database adds and removes
    /// itself.
    pub(super) lagging: Arc<LaggingDatabases<Database>>,
    pub(super) weak_self: Weak<Database>,
}

impl Database {
    /// Creates a database in the stage *replaying*. `incarnation` is `None` if nothing was ever committed to it, and
    /// `visible` is the index of the last log entry that its files have.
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
        // The store's "ports" are its callbacks into the daemon. The kernel's cache is connected later, by the mount.
        database.store.ports().connect(database.daemon_locks(), Arc::new(NoKernelCache));
        // `LogMark` lets the store sync the log's commit index before it changes the database file.
        database.store.ports().use_mark(Arc::new(LogMark::new(shared)));
        // The tree is the internal database of the mount's directories and files. The others must not get ahead of it.
        if database.name.is_tree() {
            lagging.set_tree(&database);
        }
        database
    }

    /// Runs `work` under the database's mutex. When that is released, it sends the replies to the kernel and starts the
    /// tasks that `work` has put into the [`Deferred`].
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

    /// The interface through which the store's own SQLite connections take locks. It does not keep the database alive.
    pub fn daemon_locks(&self) -> Arc<dyn DaemonLocks> {
        Arc::new(StoreLocks(Weak::clone(&self.weak_self)))
    }

    /// Ends the replay of the log: checks that the files match the log, so that no damaged page is served, and gives
    /// applications access.
    ///
    /// The first call fixes the end of the replay at the last entry that is queued then. The result is false until that
    /// entry is applied, and the caller then tries again. After true, the caller has to start applying the later
    /// entries.
    ///
    /// # Errors
    /// The files do not match the log, or cannot be read.
    pub fn begin_to_serve(&self) -> Result<bool, store::StoreError> {
        let mut state = self.state.lock();
        match state.gate.life {
            LifeStage::Replaying { .. } => {}
            LifeStage::Serving | LifeStage::Deleted => return Ok(true),
            LifeStage::Lost { .. } => {
                let what = "its files are damaged, and not fetched yet";
                return Err(store::StoreError::Busy { name: self.name.clone(), what });
            }
        }
        let is_replayed = state.gate.freeze_replay_end();
        if !is_replayed {
            return Ok(false);
        }
        // This compares the checksum of the files with the one in the log.
        self.store.history().finish_recovery()?;
        self.storage.refresh_journal_mode()?;
        state.gate.serve(self.storage.gate_mode());
        // This starts the timer that closes the files of an unused database.
        self.note_use(&mut state);
        Ok(true)
    }

    pub fn state(&self) -> &StateMonitor {
        &self.state
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    /// The operations that compare this node's files with the log or a snapshot.
    pub(crate) fn local_copy(&self) -> LocalCopy<'_> {
        LocalCopy::new(&self.storage, &self.state)
    }

    /// The handlers of those writes and truncations that cannot complete a transaction.
    pub(super) fn plain_writes(&self) -> PlainWrites<'_> {
        PlainWrites::new(&self.storage, &self.state)
    }

    /// The operations that checkpoint, sync and close the files.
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

    /// For how long the oldest committed transaction that is not in the files yet has been waiting. It is zero if there
    /// is none.
    pub fn delay(&self) -> Duration {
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
        state.holders.current(&self.shared, &state.gate)
    }

    /// Forbids all handles that are open now to write again, which is called *fencing* them. The node does this before
    /// it starts an application, so that a leftover process of an earlier run cannot overwrite newer data.
    pub(crate) fn fence_open_handles(&self) {
        let mut state = self.state.lock();
        state.handles.fence_all();
        // `state.group` is the group commit. If one is in the WAL, it comes from the fenced handles too.
        state.group.is_fenced = self.group_tail().is_some();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        state.record_for_restart(&self.storage);
    }

    /// Queues a transaction from the log without waiting. Returns false if the database was just deleted, so that its
    /// name belongs to another database or to none.
    pub fn enqueue(self: &Arc<Self>, queued: &Queued) -> bool {
        self.with_state(|state, deferred| {
            if state.gate.life == LifeStage::Deleted {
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
    pub fn close_all_handles(self: &Arc<Self>) {
        // A lock cache is shared memory in which a program keeps its locks between transactions. All are removed.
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
            // No handle is open any more, so the unlock names none.
            self.unlock_all(file, Handle(0), owner);
        }
    }

    /// Marks the database as deleted. Programs that have it open get errors from now on.
    pub(crate) fn delete(self: &Arc<Self>) {
        self.step(Event::Deleted);
    }

    /// Closes the files as soon as no program has one open. Call it after they were deleted or moved away.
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
            let deleted = Arc::clone(database);
            database.shared.runtime.spawn_blocking(move || {
                // This invalidates the kernel's directory entries, which is not possible at every moment.
                let is_forgotten = deleted.storage.kernel_cache().invalidate_names();
                if !is_forgotten {
                    deleted.forget_names();
                }
            });
        });
    }
}

/// Gives the database a new wal-index, as soon as no transaction is being applied. Programs of an ended mount still
/// have the old one mapped, and get errors from it instead of stale rows.
fn replace_index(storage: &Storage, monitor: &StateMonitor) -> Result<(), StoreError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    // A stop of the node can cancel the applying of a large transaction. Nothing writes then, although the gate still
    // says "applying".
    let is_apply_cancelled = || storage.shared().work.was_ended(storage.name());
    // The store holds the returned guard during the replacement, so that no applying begins. `None` makes it fail with
    // `Busy`.
    let lock_unless_applying = || {
        let state = monitor.lock();
        let is_writing = state.gate.is_applying() && !is_apply_cancelled();
        if is_writing { None } else { Some(state) }
    };
    loop {
        match storage.store().replace_index(lock_unless_applying) {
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
    /// Takes or releases a lock without waiting, and returns whether that succeeded. `slot` numbers the daemon's
    /// connection, and has nothing to do with [`Database::slot`].
    fn lock(&self, slot: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let Some(this) = self.0.upgrade() else { return kind == LockKind::Unlock };
        if kind == LockKind::Unlock {
            this.step(Event::DaemonUnlock { slot, file, range });
            return true;
        }
        this.with_state(|state, deferred| {
            // Programs keep idle read locks between their transactions. Those would block an exclusive lock, so they
            // are taken back from all owners first.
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
