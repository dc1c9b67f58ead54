//! One database on this node: its gate, what its writer has written, and its files.
//!
//! Every file operation of the mount comes through here. What an operation means is decided by the gate;
//! [`super::steps`] carries that out. Answers are given, and long work is begun, after the database's mutex was let go
//! ([`Later`]).

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::corrupt_pages::CorruptPages;
use super::requests::Requests;
use super::writer::Writer;
use super::writing::Writing;
use crate::cluster::applications::Applications;
use crate::commit::consensus::arbiter::Arbiter;
use crate::commit::consensus::group::{Leadership, SharedGroup};
use crate::commit::consensus::propose::Proposer;
use crate::commit::counters::Counters;
use crate::commit::file_api::{Errno, FileKind, Handle, Owner, Reply};
use crate::commit::gate::{ClusterLock, Event, Gate, Life};
use crate::commit::notice::Notices;
use crate::commit::settings::{LiveSettings, Settings};
use crate::commit::stop::stop_to_recover;
use crate::core::ports::{
    ByteRange, CommittedMark, DaemonLocks, KernelCache, LockFile, LockKind, NoKernelCache,
};
use crate::core::{Boot, DatabaseName, EntryId, Incarnation, NodeId, hex};
use crate::store::{self, JournalMode};

/// How often a database is looked at whose log is replayed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a node is called.
pub type Names = Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// What all databases of a node share.
pub struct Shared {
    pub group: SharedGroup,
    pub runtime: Runtime,
    pub settings: LiveSettings,
    pub proposer: Arc<Proposer>,
    pub arbiter: RwLock<Weak<Arbiter>>,
    /// Large transactions are staged here.
    pub staged: std::path::PathBuf,
    pub counters: Counters,
    names: OnceLock<Names>,
    /// Databases, by their slots, that may not show yet all that the log has applied (Rule 18).
    pub unshown: Mutex<HashMap<u64, Arc<Database>>>,
    /// Pages that reads found changed by the disk.
    pub corrupt: CorruptPages,
    /// When this was made. The gates count time from here.
    pub started: Instant,
    /// The number of the next ticket for a cluster's write lock. It rises over all databases: one that was deleted
    /// and made anew asks with a later one than the old had.
    pub tickets: AtomicU64,
    /// The node is stopping: nobody begins to write any more.
    pub closing: AtomicBool,
    /// The node has stopped: nothing more is applied.
    pub stopped: AtomicBool,
    /// Another daemon is about to follow this one.
    pub making_way: AtomicBool,
    /// Requests for that daemon: they are not answered here, and the kernel asks again.
    pub left_requests: Mutex<Vec<Reply<()>>>,
    /// The node is a learner: it replicates, and its applications only read.
    pub read_only: AtomicBool,
    /// How far the log has been applied here; the databases follow.
    pub applied: watch::Sender<EntryId>,
    /// They are set before any database shows a later entry of the log (Rule 55).
    pub applications: watch::Sender<Arc<Applications>>,
}

pub struct Database {
    pub name: DatabaseName,
    pub(in crate::commit) slot: u64,
    pub(in crate::commit) store: Arc<store::Database>,
    pub(in crate::commit) shared: Arc<Shared>,
    pub(in crate::commit) state: Mutex<State>,
    /// Something was applied, or became visible.
    pub(in crate::commit) applied: Notify,
    /// What applications wait for before they are let in was applied.
    pub(in crate::commit) replayed: Condvar,
    /// The gate has taken a step.
    pub(in crate::commit) stepped: Condvar,
    pub(in crate::commit) cache: RwLock<Arc<dyn KernelCache>>,
    pub(in crate::commit) notices: Notices,
    /// One checkpoint at a time.
    pub(in crate::commit) checkpointing: Mutex<()>,
    /// How many frames the WAL had at the last checkpoint.
    pub(in crate::commit) tried_frames: AtomicU32,
    /// How often applications have read from the WAL since then.
    pub(in crate::commit) wal_reads: AtomicU32,
    pub(in crate::commit) last_commit: Mutex<LastCommit>,
    /// The transaction that is being made only turns the database to WAL.
    pub(in crate::commit) is_converting: AtomicBool,
    /// Rule 54: the write lock was taken through a handle that is fenced now.
    pub(in crate::commit) is_writer_fenced: AtomicBool,
    /// In WAL mode.
    wal: AtomicBool,
    pub(in crate::commit) me: Weak<Database>,
}

pub(in crate::commit) struct State {
    pub gate: Gate,
    /// What the holder of the write lock has written.
    pub writing: Option<Writing>,
    pub requests: Requests,
    /// The program that writes on another node, as this one last heard while it waited.
    pub writer_elsewhere: Option<Writer>,
    /// The leader that did not answer the last request for the write lock.
    pub unanswered_by: Option<NodeId>,
    pub open: HashMap<Handle, Opened>,
    /// Rule 54: the open handles that stem from an earlier epoch of an application.
    pub fenced: BTreeSet<Handle>,
    pub lock_caches: Vec<store::LockCache>,
    pub last_use: LastUse,
    /// It is deleted, and its files are removed, or moved away.
    pub gone: bool,
    /// It is among [`Shared::unshown`].
    pub is_unshown: bool,
    /// Rule 10, for the application that checkpoints: the log's mark was synced when the database was at this entry.
    pub marked_at: Option<EntryId>,
    /// The application that reads the file without the WAL, though the file says WAL ([`super::journal_choice`]).
    pub reads_without_wal: Option<Owner>,
    /// The number by which the kernel knows the wal-index.
    pub backing_id: Option<u32>,
    /// What the next daemon was left last of the applications ([`super::succession`]).
    pub kept_users: Vec<u8>,
    /// The buffer for what is left next.
    pub next_users: Vec<u8>,
}

/// When the database was used last.
pub(in crate::commit) struct LastUse {
    pub at: Instant,
    /// Somebody looks soon whether it can be put away.
    pub is_watched: bool,
}

/// What this node knows of the time of the last commit ([`super::commit_time`]).
#[derive(Default)]
pub(in crate::commit) struct LastCommit {
    pub time: Option<store::CommitTime>,
    pub is_loaded: bool,
    pub is_unsaved: bool,
}

/// An open file.
#[derive(Serialize, Deserialize)]
pub(in crate::commit) struct Opened {
    pub kind: FileKind,
    /// The owners that took locks through it. A process (POSIX locks) is removed when it closes the file (FLUSH).
    /// What is left at the last close is the open file description itself (open-file locks).
    pub lockers: Vec<Owner>,
    /// Some of them while the database had a rollback journal.
    pub before_wal: bool,
    /// It was not opened by its name in the folder.
    pub elsewhere: bool,
    /// One of them has used the wal-index of this mount and closed it again ([`super::bound_file`]).
    #[serde(skip)]
    pub has_used_index: bool,
}

impl Opened {
    pub fn new(kind: FileKind) -> Self {
        Self {
            kind,
            lockers: Vec::new(),
            before_wal: false,
            elsewhere: false,
            has_used_index: false,
        }
    }
}

/// What is done after a database's mutex was let go: answers, and work for other threads.
#[derive(Default)]
pub(in crate::commit) struct Later {
    answers: Vec<Box<dyn FnOnce() + Send>>,
    tasks: Vec<Box<dyn FnOnce() + Send>>,
    pub apply: bool,
    pub checkpoint: bool,
}

impl Later {
    pub fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Errno>) {
        self.answers.push(Box::new(move || reply(result)));
    }

    /// On a thread that may wait.
    pub fn task(
        &mut self,
        database: &Arc<Database>,
        work: impl FnOnce(&Arc<Database>) + Send + 'static,
    ) {
        let database = Arc::clone(database);
        self.tasks.push(Box::new(move || work(&database)));
    }

    pub fn run(mut self, database: &Arc<Database>) {
        if self.apply {
            self.task(database, Database::apply_queued);
        }
        if self.checkpoint {
            self.task(database, Database::checkpoint_now);
        }
        for answer in self.answers {
            answer();
        }
        for task in self.tasks {
            database.shared.runtime.spawn_blocking(task);
        }
    }
}

impl Database {
    pub fn new(
        shared: &Arc<Shared>,
        store: Arc<store::Database>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        visible: u64,
    ) -> Arc<Self> {
        let database = Arc::new_cyclic(|me| Self {
            name,
            slot: store.slot(),
            store,
            shared: Arc::clone(shared),
            state: Mutex::new(State {
                gate: Gate::new(incarnation, visible),
                writing: None,
                requests: Requests::default(),
                writer_elsewhere: None,
                unanswered_by: None,
                open: HashMap::new(),
                fenced: BTreeSet::new(),
                lock_caches: Vec::new(),
                last_use: LastUse { at: Instant::now(), is_watched: false },
                gone: false,
                is_unshown: false,
                marked_at: None,
                reads_without_wal: None,
                backing_id: None,
                kept_users: Vec::new(),
                next_users: Vec::new(),
            }),
            applied: Notify::new(),
            replayed: Condvar::new(),
            stepped: Condvar::new(),
            cache: RwLock::new(Arc::new(NoKernelCache)),
            notices: Notices::default(),
            checkpointing: Mutex::new(()),
            tried_frames: AtomicU32::new(0),
            wal_reads: AtomicU32::new(0),
            last_commit: Mutex::default(),
            is_converting: AtomicBool::new(false),
            is_writer_fenced: AtomicBool::new(false),
            wal: AtomicBool::new(false),
            me: Weak::clone(me),
        });
        database.store.connect(database.daemon_locks(), Arc::new(NoKernelCache));
        let mark = Mark { shared: Arc::clone(shared), covered: AtomicU64::new(0) };
        database.store.use_mark(Arc::new(mark));
        database
    }

    /// Its locks, as `store` takes them. They do not keep the database in memory.
    pub(in crate::commit) fn daemon_locks(&self) -> Arc<dyn DaemonLocks> {
        Arc::new(Weak::clone(&self.me))
    }

    /// The log up to the start was replayed: what it says must be what the files hold (Rule 13),
    /// and then applications may come. Returns whether that is so yet: what was queued when this was
    /// asked first has to be applied, and what comes after that waits until the caller has it applied.
    ///
    /// # Errors
    /// The files hold something else, or cannot be read.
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
        self.mode_may_have_changed()?;
        state.gate.serve(self.gate_mode());
        self.put_away_later(&mut state);
        Ok(true)
    }

    /// Waits, for a moment at most, until applications may be let in.
    pub(in crate::commit) fn wait_until_replayed(&self) {
        let mut state = self.state.lock();
        // It may also be deleted or lost meanwhile, which is told nobody: hence the end of the wait.
        let waits = |state: &mut State| !state.gate.is_replayed();
        let _over = self.replayed.wait_while_for(&mut state, waits, POLL_INTERVAL);
    }

    /// How the database commits now.
    pub(in crate::commit) fn mode(&self) -> JournalMode {
        if self.wal.load(Ordering::Acquire) { JournalMode::Wal } else { JournalMode::Rollback }
    }

    /// Reads it from the file again. To be called after the first page was changed in place.
    pub(in crate::commit) fn mode_may_have_changed(&self) -> Result<(), store::StoreError> {
        let wal = self.store.journal_mode()? == JournalMode::Wal;
        self.wal.store(wal, Ordering::Release);
        Ok(())
    }

    pub(in crate::commit) fn leadership(&self) -> Leadership {
        *self.shared.group.leadership().borrow()
    }

    /// Runs something on this database after some time, if it still exists.
    pub(in crate::commit) fn after(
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

    /// An error of the store on an operation that has promised nothing yet.
    pub(in crate::commit) fn failed(&self, what: &str, error: &dyn fmt::Display) -> Errno {
        tracing::error!(database = %self.name, %error, "{what} failed");
        Errno(libc::EIO)
    }

    /// Rule 7: what fails after the quorum cannot be taken back, and cannot be told to anybody. The
    /// process stops; the next start recovers from the log.
    pub(in crate::commit) fn stop_after_quorum(&self, what: &str, error: &dyn fmt::Display) -> ! {
        tracing::error!(
            database = %self.name, %error,
            "{what} failed after the cluster committed it; stopping to recover from the log"
        );
        stop_to_recover()
    }

    /// Of its last commit; `None` while it is only a file on this node.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state.lock().gate.incarnation
    }

    pub fn is_deleted(&self) -> bool {
        self.state.lock().gate.life == Life::Deleted
    }

    /// Committed entries that no reader here sees yet.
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

    pub(in crate::commit) fn table_file(kind: FileKind) -> Option<LockFile> {
        match kind {
            FileKind::Database => Some(LockFile::Database),
            FileKind::Shm => Some(LockFile::Shm),
            FileKind::Journal | FileKind::Wal => None,
        }
    }
}

impl Shared {
    /// Nothing is proposed yet, and nothing applied. `staged`: the folder of large transactions.
    pub fn new(
        group: SharedGroup,
        runtime: Runtime,
        boot: Boot,
        settings: Settings,
        staged: std::path::PathBuf,
    ) -> Arc<Self> {
        Arc::new(Self {
            proposer: Arc::new(Proposer::new(Arc::clone(&group), runtime.clone(), boot)),
            group,
            runtime,
            settings: LiveSettings::new(settings),
            arbiter: RwLock::new(Weak::new()),
            staged,
            counters: Counters::default(),
            names: OnceLock::new(),
            unshown: Mutex::default(),
            corrupt: CorruptPages::default(),
            started: Instant::now(),
            tickets: AtomicU64::new(1),
            closing: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            making_way: AtomicBool::new(false),
            left_requests: Mutex::default(),
            read_only: AtomicBool::new(false),
            applied: watch::Sender::new(EntryId::default()),
            applications: watch::Sender::default(),
        })
    }

    /// Rule 53: whether the grants of applications let this node change the database.
    pub fn is_granted(&self, name: &DatabaseName) -> bool {
        self.applications.borrow().may_write(self.group.me(), name.as_str().as_bytes())
    }

    /// Whether programs on this node can neither create, delete nor open the database for writing.
    pub fn is_read_only_for(&self, name: &DatabaseName) -> bool {
        self.is_read_only() || !self.is_granted(name)
    }

    /// Since the start: the time that the gates count in.
    pub(in crate::commit) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// The leader's side of the write locks. Set once, before anything is served.
    pub fn set_arbiter(&self, arbiter: &Arc<Arbiter>) {
        *self.arbiter.write() = Arc::downgrade(arbiter);
        self.proposer.set_arbiter(arbiter);
    }

    /// Set once, before anything is served.
    pub(in crate::commit) fn name_nodes_by(&self, names: Names) {
        let _ = self.names.set(names);
    }

    /// What a node is called.
    pub(in crate::commit) fn name_of(&self, node: NodeId) -> Option<String> {
        self.names.get().and_then(|names| names(node))
    }

    /// Where a staged transaction's file lies.
    pub fn staged_path(&self, sha256: &[u8; 32]) -> std::path::PathBuf {
        self.staged.join(hex(sha256))
    }

    pub fn arbiter(&self) -> Arc<Arbiter> {
        let arbiter = self.arbiter.read();
        // Set before the first database is served and alive as long as the node.
        arbiter.upgrade().unwrap_or_else(|| stop_to_recover())
    }
}

/// The log's mark, as `store` asks for it (Rule 10).
struct Mark {
    shared: Arc<Shared>,
    /// Up to here it is durable.
    covered: AtomicU64,
}

impl CommittedMark for Mark {
    fn sync(&self) -> std::io::Result<()> {
        let applied = self.shared.applied.borrow().index;
        self.shared.group.sync_committed_mark()?;
        self.covered.fetch_max(applied, Ordering::AcqRel);
        Ok(())
    }

    fn covers(&self, index: u64) -> bool {
        index <= self.covered.load(Ordering::Acquire)
    }
}

impl DaemonLocks for Weak<Database> {
    fn lock(&self, slot: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let Some(me) = self.upgrade() else { return kind == LockKind::Unlock };
        if kind == LockKind::Unlock {
            me.step(Event::DaemonUnlock { slot, file, range });
            return true;
        }
        me.with_state(|state, later| {
            let excludes_readers = file == LockFile::Shm && kind == LockKind::Exclusive;
            me.recall(state, |_| excludes_readers.then_some(range), later);
            state.gate.lock_for_daemon(slot, file, range, kind)
        })
    }

    fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.upgrade()
            .is_some_and(|me| me.state.lock().gate.locks().is_locked_exclusively(file, range))
    }
}
