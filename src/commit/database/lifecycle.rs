//! Defines [`Database`], one replicated SQLite database on this node, with its creation, its start of service and its
//! deletion. The other files of this directory add the methods for locks, commits and background work.
//!
//! Two kinds of writers compete for a database's files: local programs, whose SQLite locks arrive through the FUSE
//! mount, and the daemon, which applies the transactions that other nodes have committed to the Raft log. The *gate*
//! decides between them. It is a pure state machine with SQLite's lock tables and the queue of the other nodes'
//! transactions.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::checkpointer::Checkpointer;
use super::commit_index_sync::CommitIndexSync;
use super::immediate_writes::ImmediateWrites;
use super::local_copy::LocalCopy;
use super::monitor::StateMonitor;
use super::shared::Shared;
use super::storage::Storage;
use super::wal_switch::WalSwitch;
use crate::lagging::LaggingDatabases;
use litefs_py_base::ports::NoKernelCache;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_logic::gate::{Event, Gate, LifeStage};
use litefs_py_store as store;

/// How long after a deletion the kernel is told to forget the names, and the delay between retries.
const FORGET_DELAY: Duration = Duration::from_secs(1);

/// One database on this node.
///
/// # Life cycle
/// One is created for each database that is on disk at the start, that a program creates, or that the log or a snapshot
/// brings. The gate's [`LifeStage`] says where it is:
///
/// 1. *Replaying*: entries of the log are applied, and programs cannot open it.
/// 2. *Serving*, after [`Self::begin_to_serve`] has checked the files, or at once if programs have kept it open across
///    a restart of the daemon.
/// 3. *Lost*, if the [applier](super::applier) finds that its files do not match the log. Opening it fails until another
///    node's copy is installed, which leads back to the replay.
/// 4. *Deleted*, which is final. Its files are closed with the last handle. A later database of the same name is
///    another value, with another [`Incarnation`].
///
/// # Invariants
/// - The file operation that completes a transaction (the write of the commit frame, or the end of the rollback
///   journal) is performed only after the log has accepted the transaction. A failure after that stops the process.
///   The exception is a commit that is allowed to run ahead of the log ([`super::tail`]).
/// - Other nodes' transactions are applied in the order of the log, by one thread at a time.
/// - Nobody holds the mutex while waiting for another node. A function that needs the mutex held takes `&mut State`.
/// - After each event of the gate, and before the replies to the kernel, the open files and locks are stored, so that a
///   restarted daemon can continue with them.
/// - The [`Checkpointer`]'s lock is never taken under the mutex.
pub struct Database {
    pub name: DatabaseName,
    /// A number that identifies this database while the daemon runs. A later database of the same name gets another.
    pub(super) runtime_id: u64,
    /// The files on disk, with their page checksums and their position in the log.
    pub(super) store: Arc<store::Database>,
    /// The node's context, which all databases share: settings, counters and the Raft group (`shared.group`).
    pub(super) shared: Arc<Shared>,
    /// The mount's view of `store`: it reads and writes the files as programs see them, and turns errors into errnos.
    pub(super) storage: Storage,
    /// The mutex with the gate and all other mutable state.
    pub(super) state: StateMonitor,
    /// Decides when a checkpoint is due, and lets only one run at a time.
    pub(super) checkpointer: Checkpointer,
    /// The daemon's own transaction that switches a new database to WAL mode.
    pub(super) wal_switch: WalSwitch,
    /// The holder of the write lock is a leftover process of an application's earlier run, and must not commit.
    pub(super) is_writer_fenced: AtomicBool,
    /// True if a marker file may exist. It records that unreplicated commits were synced to disk ([`super::tail_rescue`]).
    pub(super) may_have_sync_marker: AtomicBool,
    /// The total time for which programs have waited for the log to decide their commits, in microseconds.
    pub(super) commit_wait_us: AtomicU64,
    /// A task that applies the gate's queue is about to run, so further entries need not start another one.
    pub(super) is_apply_scheduled: AtomicBool,
    /// The node's list of databases whose readers do not see all applied entries yet. This database adds and removes
    /// itself.
    pub(super) lagging: Arc<LaggingDatabases<Database>>,
    pub(super) weak_self: Weak<Database>,
}

impl Database {
    /// Creates a database in the stage *replaying*. `incarnation` is `None` if nothing was ever committed to it, and
    /// `applied_index` is the index of the last log entry that its files have.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        lagging: &Arc<LaggingDatabases<Database>>,
        store: Arc<store::Database>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        applied_index: u64,
    ) -> Arc<Self> {
        let database = Arc::new_cyclic(|this| Self {
            storage: Storage::new(shared, &store, &name),
            name,
            runtime_id: store.slot(),
            store,
            shared: Arc::clone(shared),
            state: StateMonitor::new(Gate::new(incarnation, applied_index)),
            checkpointer: Checkpointer::default(),
            wal_switch: WalSwitch::default(),
            is_apply_scheduled: AtomicBool::new(false),
            is_writer_fenced: AtomicBool::new(false),
            may_have_sync_marker: AtomicBool::new(false),
            commit_wait_us: AtomicU64::new(0),
            lagging: Arc::clone(lagging),
            weak_self: Weak::clone(this),
        });
        // The store's "ports" are its callbacks into the daemon. The kernel's cache is connected later, by the mount.
        database.store.services().connect(database.daemon_locks(), Arc::new(NoKernelCache));
        // With this one, the store syncs the Raft log's commit index before it writes pages into the database file.
        database.store.services().use_mark(Arc::new(CommitIndexSync::new(shared)));
        // The tree is the internal database of the mount's directories and files. The other databases find it through
        // `lagging`, because they apply a log entry only when the tree has all earlier ones.
        if database.name.is_tree() {
            lagging.set_tree(&database);
        }
        database
    }

    /// Ends the replay of the log: checks that the files match the log, so that no damaged page is served, and gives
    /// applications access.
    ///
    /// The first call fixes the end of the replay at the last entry that is queued then. Returns false while the
    /// caller has to try again, because that entry is not applied yet. Returns true when there is nothing more to wait
    /// for, which includes a deleted database. The caller then has to start applying the later entries.
    ///
    /// # Errors
    /// The files do not match the log, or cannot be read.
    pub fn begin_to_serve(&self) -> Result<bool, store::StoreError> {
        let mut state = self.state.lock();
        match state.gate.stage {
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

    /// Marks the database as deleted. Programs that have it open get errors from now on.
    pub(crate) fn mark_deleted(self: &Arc<Self>) {
        self.step(Event::Deleted);
    }

    /// Closes the files as soon as no program has one open. Call it after they were deleted or moved away.
    pub(crate) fn release_files(&self) {
        let mut state = self.state.lock();
        state.note_files_removed();
        state.close_files_if_deleted(&self.storage);
        drop(state);
        self.forget_names();
    }

    /// Makes the kernel forget the names of a deleted database, because they keep its inodes in memory.
    fn forget_names(&self) {
        self.run_after(FORGET_DELAY, |database| {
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
    pub(super) fn immediate_writes(&self) -> ImmediateWrites<'_> {
        ImmediateWrites::new(&self.storage, &self.state)
    }

    pub fn store(&self) -> &Arc<store::Database> {
        &self.store
    }
}
