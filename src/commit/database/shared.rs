//! [`Shared`], the context that all databases of a node have in common: its access to the Raft cluster, its settings
//! and counters, and what it knows from the applied log. The node creates one at its start.
//!
//! Its methods answer three questions:
//!
//! - **May this node write?** A read-only node may not. And the directory of an application may be written only by the
//!   node that has the right to run that application, its *grant*.
//! - **Is a quorum reachable?** Calls that would otherwise hang during an outage ask this first.
//! - **Which earlier changes have to reach the log first?** Two kinds of changes return to a program before the log has
//!   accepted or refused them (their *verdict*), and a later change must not overtake them. *Pending commits* are
//!   SQLite transactions under write-behind. A *record* describes one change of ordinary files, such as a rename.
//!
//! The file also has two small parts of the context, [`LogMark`] and [`SharedBatches`].

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, OptionFuture, select};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::closing::Admission;
use crate::consensus::arbiter::Arbiter;
use crate::consensus::caller_watch::{Caller, Callers};
use crate::consensus::contact::{QuorumContact, SILENCE_MAX, SILENCE_POLL_INTERVAL};
use crate::consensus::group::{Leadership, SharedGroup};
use crate::consensus::propose::Proposer;
use crate::counters::Counters;
use crate::errors::unavailable;
use crate::long_work::LongWork;
use crate::pending::{AllPending, NodeContext};
use crate::settings::{LiveSettings, Settings};
use crate::stop::stop_to_recover;
use crate::transfer::repair::CorruptPages;
use litefs_py_base::ports::CommittedMark;
use litefs_py_base::procfs::Interruption;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{Boot, DatabaseName, EntryId, NodeId, hex};
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{Command, ReceivedBatches, State};
use litefs_py_logic::pending::UncommittedRecords;

/// How long [`Shared::commit_records`] waits while a quorum answers. The records may have to wait for earlier ones.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks up the name of a node.
pub type NodeNames = Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// Says whether a process has *lost* a lock on an ordinary file: its lease has run out, so another node may have it.
pub type LostLockCheck = Box<dyn Fn(u32) -> bool + Send + Sync>;

/// Why the changes of such a process are refused.
pub const LOST_LOCK: &str = "the program's lock could not be renewed, and another node may have it; close the locked \
                             file, and lock it again";

/// The node's connection to the cluster, its settings and its counters, as every database needs them.
pub struct Shared {
    /// The Raft group of the cluster.
    pub group: SharedGroup,
    pub(crate) runtime: Runtime,
    pub settings: LiveSettings,
    /// Puts this node's transactions into the log, and waits for their verdicts.
    pub proposer: Arc<Proposer>,
    /// Grants the cluster-wide write locks while this node leads.
    pub arbiter: RwLock<Weak<Arbiter>>,
    /// The directory for the files of transactions that are too large for a log entry.
    pub staged: std::path::PathBuf,
    pub counters: Counters,
    /// The imports and large transactions that are under way, with their progress.
    pub work: LongWork,
    /// Finds out whether a process that waits for a quorum has been killed.
    pub(crate) callers: Callers,
    names: OnceLock<NodeNames>,
    lost_locks: OnceLock<LostLockCheck>,
    /// Pages that reads have found corrupt.
    pub corrupt: CorruptPages,
    /// The origin of [`Self::now`].
    pub(crate) started: Instant,
    /// The number of the next *ticket*, which identifies a request for a cluster-wide write lock. All databases share
    /// the counter, so that a database that was deleted and created again asks with a higher number than before.
    pub(crate) tickets: AtomicU64,
    /// How many other members there were when this node last asked for a write lock. The more there are, the shorter
    /// this node may keep the lock while they wait.
    pub(crate) other_nodes: AtomicUsize,
    /// Whether new write transactions may begin.
    pub(crate) admission: Admission,
    /// The node has stopped, and applies nothing more.
    pub stopped: AtomicBool,
    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub applied: watch::Sender<EntryId>,
    /// The applications with their grants. This is updated before readers of any database see a later entry of the log.
    /// So a process whose application has moved to another node cannot write on top of that node's commits.
    pub applications: watch::Sender<Arc<Applications>>,
    /// The records that the log has committed.
    pub(crate) batches: SharedBatches,
    /// The commits and records that have returned to their applications, and that no quorum has yet.
    pub pending: AllPending,
    /// While an application runs on this node, the kernel may cache the names in its directory. When that ends, this is
    /// the time at which those cached names have expired ([`crate::sole_writer`]).
    pub(crate) cached_until: Mutex<Option<std::time::Instant>>,
}

impl Shared {
    /// Creates the context. `boot` numbers this start of the daemon, `staged` is the directory for large transactions,
    /// and `socket` is the path of the API's socket.
    pub fn new(
        group: SharedGroup,
        runtime: Runtime,
        boot: Boot,
        settings: Settings,
        staged: std::path::PathBuf,
        socket: std::path::PathBuf,
    ) -> Arc<Self> {
        let proposer = Arc::new(Proposer::new(Arc::clone(&group), runtime.clone(), boot));
        let settings = LiveSettings::new(settings);
        let started = Instant::now();
        let applied = watch::Sender::new(EntryId::default());
        let applications = watch::Sender::default();
        let context = NodeContext {
            proposer: Arc::clone(&proposer),
            runtime: runtime.clone(),
            settings: settings.clone(),
            started,
            applied: applied.subscribe(),
            applications: applications.subscribe(),
            record_store: OnceLock::new(),
            draft_source: OnceLock::new(),
        };
        Arc::new(Self {
            proposer,
            group,
            runtime,
            settings,
            arbiter: RwLock::new(Weak::new()),
            staged,
            counters: Counters::default(),
            work: LongWork::default(),
            callers: Callers::default(),
            names: OnceLock::new(),
            lost_locks: OnceLock::new(),
            corrupt: CorruptPages::default(),
            started,
            tickets: AtomicU64::new(1),
            other_nodes: AtomicUsize::new(0),
            admission: Admission::default(),
            stopped: AtomicBool::new(false),
            applied,
            applications,
            batches: SharedBatches::default(),
            pending: AllPending::new(context, socket),
            cached_until: Mutex::default(),
        })
    }

    /// Whether this node may change the database as far as applications are concerned. It may not if the database is in
    /// the directory of an application for which this node has no grant.
    pub fn is_granted(&self, name: &DatabaseName) -> bool {
        self.applications.borrow().may_write(self.group.own_id(), name.as_str().as_bytes())
    }

    /// Sets the function behind [`Self::has_lost_lock`]. Call it once, before anything is served.
    pub(crate) fn set_lost_lock_check(&self, lost_locks: LostLockCheck) {
        let _ = self.lost_locks.set(lost_locks);
    }

    /// Whether the process has lost a lock on an ordinary file. It must not commit then, because the next holder of
    /// that lock may do the same work.
    pub(crate) fn has_lost_lock(&self, pid: u32) -> bool {
        self.lost_locks.get().is_some_and(|has_lost_lock| has_lost_lock(pid))
    }

    /// Ends when `caller`, a process or thread that waits for an answer of the mount, gets a fatal signal.
    pub(crate) fn until_killed(&self, caller: Caller) -> BoxFuture<'static, ()> {
        let callers = self.callers.clone();
        async move { _ = callers.until_interrupted(caller, Interruption::Death).await }.boxed()
    }

    /// Whether the mount is read-only, or the database belongs to an application that another node runs.
    pub fn is_read_only_for(&self, name: &DatabaseName) -> bool {
        self.is_read_only() || !self.is_granted(name)
    }

    pub fn is_read_only(&self) -> bool {
        self.admission.is_read_only()
    }

    /// Makes the mount read-only until [`Self::resume_writes`].
    pub fn suspend_writes(&self) {
        self.admission.suspend();
    }

    pub fn resume_writes(&self) {
        self.admission.resume();
    }

    /// Makes the mount read-only if this node is one of Raft's learners, and writable otherwise. A connection that is
    /// opened on a read-only mount gets `SQLITE_READONLY` for a write. One that was open before finds the database
    /// locked.
    pub(crate) fn set_learners(&self, learners: &BTreeSet<NodeId>) {
        let read_only = learners.contains(&self.group.own_id());
        let was_read_only = self.admission.set_read_only(read_only);
        if was_read_only != read_only {
            tracing::info!(read_only, "the mount's read-only mode has changed");
        }
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.group.leadership().borrow()
    }

    /// Whether a quorum has answered within [`SILENCE_MAX`], so that a change of the files is worth trying.
    pub fn has_recent_quorum(&self) -> bool {
        self.contact().has_recent_quorum()
    }

    /// Tracks when a quorum last answered, and can ask one.
    pub(crate) fn contact(&self) -> &QuorumContact {
        &self.proposer.contact
    }

    /// Returns a future that asks whether a quorum answers now, or `None` if one has just answered.
    ///
    /// The kernel keeps a directory locked while it waits for a call such as `unlink`. Such a call asks this before it
    /// proposes anything, because it can still fail at once then, and does not block the directory during an outage.
    pub(crate) fn confirmation(self: &Arc<Self>) -> Option<BoxFuture<'static, bool>> {
        if self.contact().is_fresh() {
            return None;
        }
        let this = Arc::clone(self);
        Some(async move { this.contact().confirm().await }.boxed())
    }

    /// Fails unless a quorum answers now. It can be awaited on any executor.
    pub async fn confirm_quorum(self: &Arc<Self>) -> Result<(), TransferError> {
        let Some(confirmation) = self.confirmation() else { return Ok(()) };
        match self.runtime.spawn(confirmation).await {
            Ok(true) => Ok(()),
            _ => Err(unavailable("no quorum answers in time")),
        }
    }

    /// Runs a task on the node's tokio runtime, and blocks until it is done. It fails if the runtime ends first.
    pub(crate) fn wait_for<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, TransferError> {
        futures::executor::block_on(self.runtime.spawn(task))
            .map_err(|_| unavailable("the node is stopping"))
    }

    /// Waits for the verdict on the pending commits that a change at this path must not overtake, and returns whether
    /// they were committed. It can be awaited on any executor.
    ///
    /// # Errors
    /// No quorum answers, or it has not decided within `timeout`.
    pub async fn commit_pending(
        &self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let Some(committed) = self.pending.flush_commits_before(path) else { return Ok(true) };
        self.while_quorum_answers(committed, timeout).await
    }

    /// Sends these records to the log. Returns true if each is committed, or has gone to `lost+found` because its
    /// application's grant has ended. False means that the attempt has failed, and is repeated later. It can be awaited
    /// on any executor.
    ///
    /// # Errors
    /// No quorum answers, or it has not decided in time.
    pub async fn commit_records(
        &self,
        records: &[UncommittedRecords],
    ) -> Result<bool, TransferError> {
        if records.is_empty() {
            return Ok(true);
        }
        self.while_quorum_answers(self.pending.flush_records(records), RECORDS_TIMEOUT).await
    }

    /// Waits for `decided`, but fails after `timeout`, or when no quorum has answered for [`SILENCE_MAX`].
    async fn while_quorum_answers(
        &self,
        decided: BoxFuture<'static, bool>,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let group = Arc::clone(&self.group);
        let silence = async move {
            while group.silence() < SILENCE_MAX {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
        };
        // The caller may run on another executor, and only the timers need tokio. So they get a task of their own,
        // which ends at the timeout or the silence, and the verdict wakes the caller directly.
        let given_up =
            self.runtime.spawn(async move { tokio::time::timeout(timeout, silence).await });
        match select(decided, given_up).await {
            Either::Left((is_committed, given_up)) => {
                given_up.abort();
                Ok(is_committed)
            }
            Either::Right(_) => Err(unavailable("no quorum answers in time")),
        }
    }

    /// Makes a proposal for `database` wait for the pending commits that it must not overtake.
    ///
    /// A `preparation` is the work that must return true before a proposal is sent, and `None` means that there is
    /// none. The result is a preparation that first runs the given one, and then waits up to `timeout` for those
    /// commits.
    pub(crate) fn after_pending(
        &self,
        database: &DatabaseName,
        timeout: Option<Duration>,
        preparation: Option<BoxFuture<'static, bool>>,
    ) -> Option<BoxFuture<'static, bool>> {
        let Some(decided) = self.pending.flush_commits_before(database.as_str().as_bytes()) else {
            return preparation;
        };
        Some(Box::pin(async move {
            if OptionFuture::from(preparation).await == Some(false) {
                return false;
            }
            // The verdict itself is ignored. If the log has refused the pending commits, it refuses this proposal too.
            tokio::time::timeout(timeout.unwrap_or(Duration::MAX), decided).await.is_ok()
        }))
    }

    /// The time since the node's start, which is the clock for the timeouts of locks.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sets the leader's side of the write locks. Call it once, before anything is served.
    pub fn set_arbiter(&self, arbiter: &Arc<Arbiter>) {
        *self.arbiter.write() = Arc::downgrade(arbiter);
        self.proposer.set_arbiter(arbiter);
    }

    /// Sets the function behind [`Self::name_of`]. Call it once, before anything is served.
    pub(crate) fn set_node_names(&self, names: NodeNames) {
        let _ = self.names.set(names);
    }

    pub(crate) fn name_of(&self, node: NodeId) -> Option<String> {
        self.names.get().and_then(|names| names(node))
    }

    /// A node's name for a message, or else its number.
    pub(crate) fn name_or_id(&self, node: NodeId) -> String {
        self.name_of(node).unwrap_or_else(|| node.to_string())
    }

    /// The path of the large transaction's file that has this hash.
    pub fn staged_path(&self, sha256: &[u8; 32]) -> std::path::PathBuf {
        self.staged.join(hex(sha256))
    }

    pub fn arbiter(&self) -> Arc<Arbiter> {
        let arbiter = self.arbiter.read();
        // The arbiter is set before the first database is served, and lives as long as the node.
        arbiter.upgrade().unwrap_or_else(|| stop_to_recover())
    }
}

/// Lets the store sync the log's *commit mark*, its commit index on disk. The store does that before it writes pages
/// into a database file, so that the file is never ahead of what the log replays after a power loss.
pub struct LogMark {
    shared: Arc<Shared>,
    /// The mark is durable up to this index.
    covered: AtomicU64,
}

impl LogMark {
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: Arc::clone(shared), covered: AtomicU64::new(0) }
    }
}

impl CommittedMark for LogMark {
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

/// The committed records, which the log carries in *batches*.
///
/// The mount's directories and ordinary files are stored in an internal database, the *tree*. Until a later transaction
/// writes a record into the tree, readers see the record on top of it, and get it from here. The thread that applies
/// the log adds a batch before any database gets that entry or a later one, so that no row appears before its file.
#[derive(Default)]
pub struct SharedBatches {
    received: Mutex<ReceivedBatches>,
    generation: AtomicU64,
}

impl SharedBatches {
    pub fn lock(&self) -> MutexGuard<'_, ReceivedBatches> {
        self.received.lock()
    }

    /// Adds the batch of a command that the log has accepted, if it has one.
    pub(crate) fn apply(&self, index: u64, command: &Command) {
        self.lock().apply(index, command);
        if command.batch().is_some() {
            self.note_change();
        }
    }

    /// Replaces the batches with those in `state`, when a snapshot takes the place of the log so far.
    pub(crate) fn take_state(&self, state: &State) {
        self.lock().continue_from_state(state);
        self.note_change();
    }

    pub(crate) fn note_change(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// A counter that rises after each change of the records that readers see on top of the tree.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }
}
