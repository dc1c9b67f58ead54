//! The [`Database`] type, from its creation to its deletion, and the work that it defers until its mutex is released.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::checkpoint::Checkpointer;
use super::open_transaction::{JournalAnswer, Withheld};
use super::shared::{LogMark, Shared};
use super::state::State;
use super::storage::Storage;
use super::wal_switch::WalSwitch;
use crate::consensus::group::Leadership;
use crate::file_api::{Errno, Reply};
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind, NoKernelCache};
use litefs_py_base::{DatabaseName, Incarnation, panics};
use litefs_py_logic::gate::{ClusterLock, Event, Gate, Life};
use litefs_py_store::{self as store, CommitTime, DiskMutex, off_worker};

/// How often a database is checked while its log is replayed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long after a deletion the kernel is told to forget the names, and the delay between retries.
const FORGET_DELAY: Duration = Duration::from_secs(1);

/// While syncs take longer, even a write to the page cache may have to wait for the file system's journal.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(50);

/// One database on this node. It coordinates its parts, and carries out what its gate decides.
pub struct Database {
    pub name: DatabaseName,
    pub(super) slot: u64,
    pub(super) store: Arc<store::Database>,
    pub(super) shared: Arc<Shared>,
    pub(crate) storage: Storage,
    pub(crate) state: DiskMutex<State>,
    pub(super) checkpointer: Checkpointer,
    pub(super) wal_switch: WalSwitch,
    /// Notified when a transaction was applied or became visible.
    pub(crate) applied: Notify,
    /// Notified when the entries that must be applied before applications get access are applied.
    pub(super) replayed: Condvar,
    /// Notified after each step of the gate.
    pub(crate) stepped: Condvar,
    /// Rule 54: the write lock was taken through a handle that is fenced now.
    pub(super) is_writer_fenced: AtomicBool,
    /// A thread is about to apply the queue, so the further entries of a batch need not wake another one.
    pub(super) is_apply_scheduled: AtomicBool,
    pub(super) unshown: Arc<Unshown>,
    pub(super) me: Weak<Database>,
}

/// Finds the databases that may not yet show everything that the log has applied.
#[derive(Default)]
pub(crate) struct Unshown {
    /// Rule 18: barriers wait for these. The key is the slot.
    databases: Mutex<HashMap<u64, Arc<Database>>>,
    /// Rule 73: the other databases wait for this one.
    tree: Mutex<Weak<Database>>,
}

impl Unshown {
    pub fn lock(&self) -> MutexGuard<'_, HashMap<u64, Arc<Database>>> {
        self.databases.lock()
    }

    pub fn tree(&self) -> Option<Arc<Database>> {
        self.tree.lock().upgrade()
    }
}

/// Answers and background work that have to wait until the database's mutex is released.
#[derive(Default)]
pub(super) struct Deferred {
    answers: Vec<Box<dyn FnOnce() + Send>>,
    tasks: Vec<Box<dyn FnOnce() + Send>>,
    pub apply: bool,
    pub checkpoint: bool,
}

impl Deferred {
    pub fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Errno>) {
        self.answers.push(Box::new(move || reply(result)));
    }

    pub fn reply(&mut self, answer: JournalAnswer, result: Result<(), Errno>) {
        match answer {
            JournalAnswer::Done(reply) => self.answer(reply, result),
            JournalAnswer::Written(reply, len) => self.answer(reply, result.map(|()| len)),
        }
    }

    /// Fails the withheld operation, which makes SQLite roll back.
    pub fn fail(&mut self, withheld: Withheld, errno: Errno) {
        match withheld {
            Withheld::WalWrite { reply, .. } => self.answer(reply, Err(errno)),
            Withheld::Journal { answer, .. } => self.reply(answer, Err(errno)),
        }
    }

    /// Runs `work` on a thread that may block.
    pub fn task(
        &mut self,
        database: &Arc<Database>,
        work: impl FnOnce(&Arc<Database>) + Send + 'static,
    ) {
        let database = Arc::clone(database);
        self.tasks.push(Box::new(move || work(&database)));
    }

    fn run(mut self, database: &Arc<Database>) {
        if self.apply && !database.is_apply_scheduled.swap(true, Ordering::SeqCst) {
            self.task(database, Database::apply_as_scheduled);
        }
        if self.checkpoint {
            self.task(database, Database::checkpoint_now);
        }
        for answer in self.answers {
            answer();
        }
        for task in self.tasks {
            database.shared.runtime.spawn_blocking(panics::watch(task));
        }
    }
}

impl Database {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        unshown: &Arc<Unshown>,
        store: Arc<store::Database>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        visible: u64,
    ) -> Arc<Self> {
        let database = Arc::new_cyclic(|me| Self {
            storage: Storage::new(shared, &store, &name),
            name,
            slot: store.slot(),
            store,
            shared: Arc::clone(shared),
            state: DiskMutex::new(State::new(Gate::new(incarnation, visible))),
            checkpointer: Checkpointer::default(),
            wal_switch: WalSwitch::default(),
            applied: Notify::new(),
            replayed: Condvar::new(),
            stepped: Condvar::new(),
            is_apply_scheduled: AtomicBool::new(false),
            is_writer_fenced: AtomicBool::new(false),
            unshown: Arc::clone(unshown),
            me: Weak::clone(me),
        });
        database.store.connect(database.daemon_locks(), Arc::new(NoKernelCache));
        database.store.use_mark(Arc::new(LogMark::new(shared)));
        if database.name.is_tree() {
            *unshown.tree.lock() = Arc::downgrade(&database);
        }
        database
    }

    /// Runs `work` under the database's mutex, and afterwards whatever it has deferred.
    pub(super) fn with_state<T>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut State, &mut Deferred) -> T,
    ) -> T {
        let mut deferred = Deferred::default();
        let run = || work(&mut self.state.lock(), &mut deferred);
        let may_hang = self.shared.group.sync_latency() > SYNC_WAIT_MAX;
        let value = if may_hang { off_worker(run) } else { run() };
        deferred.run(self);
        value
    }

    /// Runs `action` after a delay, if the database still exists then.
    pub(super) fn after(
        &self,
        time: Duration,
        action: impl FnOnce(&Arc<Database>) + Send + 'static,
    ) {
        let me = Weak::clone(&self.me);
        self.shared.runtime.spawn(async move {
            tokio::time::sleep(time).await;
            if let Some(database) = me.upgrade() {
                action(&database);
            }
        });
    }

    /// The database's locks, in the form that `store` needs. They do not keep the database in memory.
    pub fn daemon_locks(&self) -> Arc<dyn DaemonLocks> {
        Arc::new(StoreLocks(Weak::clone(&self.me)))
    }

    /// Ends the replay of the log: checks that the files match the log (Rule 13), and gives applications access.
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
        self.store.finish_recovery()?;
        self.storage.mode_may_have_changed()?;
        state.gate.serve(self.storage.gate_mode());
        self.note_use(&mut state);
        Ok(true)
    }

    /// Waits briefly for the end of the replay.
    pub(crate) fn wait_until_replayed(&self) {
        let mut state = self.state.lock();
        // The wait has a timeout, because nothing notifies it if the database is deleted or lost meanwhile.
        let waits = |state: &mut State| !state.gate.is_replayed();
        let _over = self.replayed.wait_while_for(&mut state, waits, POLL_INTERVAL);
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.shared.group.leadership().borrow()
    }

    /// Returns `None` until the first commit, while the database is only a file on this node.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state.lock().gate.incarnation
    }

    pub fn is_deleted(&self) -> bool {
        self.state.lock().gate.life == Life::Deleted
    }

    /// Whether the files were damaged and are not replaced yet.
    pub fn is_lost(&self) -> bool {
        self.lost_bytes().is_some()
    }

    /// The size that a lost database had.
    pub(super) fn lost_bytes(&self) -> Option<u64> {
        match self.state.lock().gate.life {
            Life::Lost { bytes } => Some(bytes),
            _ => None,
        }
    }

    /// The number of committed entries that readers on this node do not see yet.
    pub fn behind(&self) -> usize {
        self.state.lock().gate.queue.len()
    }

    /// Whether this node has the cluster's write lock.
    pub fn holds_cluster_lock(&self) -> bool {
        matches!(self.state.lock().gate.cluster, ClusterLock::Held(_))
    }

    pub fn store(&self) -> &Arc<store::Database> {
        &self.store
    }

    pub fn is_wal(&self) -> bool {
        self.storage.is_wal()
    }

    /// Returns `None` if this node got the last transaction in a snapshot, or from a version that recorded no time.
    pub fn commit_time(&self) -> Option<CommitTime> {
        self.storage.last_commit.get(&self.store)
    }

    /// Whether no other node can know of this database.
    pub(crate) fn is_nowhere_else(&self) -> bool {
        self.state.lock().gate.is_only_here()
    }

    /// Whether only this process has connections on this node, and none of them writes. That is known only in WAL mode,
    /// where each connection keeps a lock.
    pub(crate) fn is_idle_in(&self, pid: u32) -> bool {
        let is_wal = self.is_wal();
        let gate = &self.state.lock().gate;
        is_wal && !gate.is_written() && gate.locks().pids().into_iter().eq([pid])
    }

    /// Whether an application holds the write lock with exclusive use.
    pub(crate) fn has_lone_writer(&self) -> bool {
        let gate = &self.state.lock().gate;
        gate.hold.as_ref().is_some_and(|hold| gate.writes_alone(hold))
    }

    /// Marks the database as deleted if no other node knows of it. The caller then removes its files.
    pub(crate) fn delete_if_only_here(&self) -> bool {
        self.state.lock().gate.delete_if_only_here()
    }

    /// Marks the database as deleted. Programs that have it open get errors from now on.
    pub(crate) fn delete(self: &Arc<Self>) {
        self.step(Event::Deleted);
    }

    /// Call it after the files were deleted or set aside. They are closed as soon as no application has one open.
    pub(crate) fn let_go(&self) {
        let mut state = self.state.lock();
        state.gone = true;
        self.close_files_if_gone(&state);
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

    pub(super) fn close_files_if_gone(&self, state: &State) {
        if state.gone && state.handles.open.is_empty() {
            self.store.let_go_of_files();
        }
    }
}

/// The locks that the store takes on a database, which they do not keep alive.
struct StoreLocks(Weak<Database>);

impl DaemonLocks for StoreLocks {
    fn lock(&self, slot: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let Some(me) = self.0.upgrade() else { return kind == LockKind::Unlock };
        if kind == LockKind::Unlock {
            me.step(Event::DaemonUnlock { slot, file, range });
            return true;
        }
        me.with_state(|state, deferred| {
            let excludes_readers = file == LockFile::Shm && kind == LockKind::Exclusive;
            me.recall(state, |_| excludes_readers.then_some(range), deferred);
            state.gate.lock_for_daemon(slot, file, range, kind)
        })
    }

    fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.0
            .upgrade()
            .is_some_and(|me| me.state.lock().gate.locks().is_locked_exclusively(file, range))
    }
}
