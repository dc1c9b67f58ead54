//! [`Shared`], the context that all databases of a node have in common: its access to the Raft cluster, its settings
//! and counters, and what it knows from the applied log. The node creates one at its start.
//!
//! This file has the struct and its accessors. Further methods say whether this node may write
//! ([`super::write_permission`]), and wait for a quorum ([`super::quorum_waits`]).

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::shared_batches::SharedBatches;
use super::write_permission::LostLockCheck;
use crate::closing::Admission;
use crate::consensus::arbiter::Arbiter;
use crate::consensus::caller_watch::{Caller, CallerWatcher};
use crate::consensus::group::{Leadership, SharedGroup};
use crate::consensus::propose::Proposer;
use crate::counters::Counters;
use crate::errors::unavailable;
use crate::long_work::LongWork;
use crate::pending::{NodeContext, PendingQueues};
use crate::settings::{LiveSettings, Settings};
use crate::stop::stop_to_recover;
use crate::transfer::repair::CorruptPages;
use litefs_py_base::procfs::Interruption;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{Boot, EntryId, NodeId, hex};
use litefs_py_logic::cluster::applications::Applications;

/// Looks up the name of a node.
pub type NodeNames = Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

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
    pub staging_directory: std::path::PathBuf,
    pub counters: Counters,
    /// The imports and large transactions that are under way, with their progress.
    pub long_work: LongWork,
    /// Finds out whether a process that waits for a quorum has been killed.
    pub(crate) caller_watcher: CallerWatcher,
    names: OnceLock<NodeNames>,
    /// Says whether a process has lost its lock on an ordinary file.
    pub(super) lost_lock_check: OnceLock<LostLockCheck>,
    /// Pages that reads have found corrupt.
    pub corrupt_pages: CorruptPages,
    /// The origin of [`Self::now`].
    pub(crate) started: Instant,
    /// The number of the next *ticket*, which identifies a request for a cluster-wide write lock. All databases share
    /// the counter, so that a database that was deleted and created again asks with a higher number than before.
    pub(crate) next_ticket_number: AtomicU64,
    /// How many other members there were when this node last asked for a write lock. The more there are, the shorter
    /// this node may keep the lock while they wait.
    pub(crate) other_node_count: AtomicUsize,
    /// Whether new write transactions may begin.
    pub(crate) admission: Admission,
    /// The node has stopped, and applies nothing more.
    pub stopped: AtomicBool,
    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub applied: watch::Sender<EntryId>,
    /// The applications with their grants. This is updated before readers of any database see a later entry of the log.
    /// So a process whose application has moved to another node cannot write on top of that node's commits.
    pub applications: watch::Sender<Arc<Applications>>,
    /// The changes of ordinary files that the log has committed.
    pub(crate) committed_batches: SharedBatches,
    /// The commits and file changes that were answered early, as with write-behind, and that no quorum has yet.
    pub pending: PendingQueues,
    /// While an application runs on this node, the kernel may cache the names in its directory. When that ends, this is
    /// the time at which those cached names have expired ([`crate::sole_writer`]).
    pub(crate) name_cache_expiry: Mutex<Option<std::time::Instant>>,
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
            staging_directory: staged,
            counters: Counters::default(),
            long_work: LongWork::default(),
            caller_watcher: CallerWatcher::default(),
            names: OnceLock::new(),
            lost_lock_check: OnceLock::new(),
            corrupt_pages: CorruptPages::default(),
            started,
            next_ticket_number: AtomicU64::new(1),
            other_node_count: AtomicUsize::new(0),
            admission: Admission::default(),
            stopped: AtomicBool::new(false),
            applied,
            applications,
            committed_batches: SharedBatches::default(),
            pending: PendingQueues::new(context, socket),
            name_cache_expiry: Mutex::default(),
        })
    }

    /// Ends when `caller`, a process or thread that waits for an answer of the mount, gets a fatal signal.
    pub(crate) fn until_killed(&self, caller: Caller) -> BoxFuture<'static, ()> {
        let callers = self.caller_watcher.clone();
        async move { _ = callers.until_interrupted(caller, Interruption::Death).await }.boxed()
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.group.leadership().borrow()
    }

    /// Runs a task on the node's tokio runtime, and blocks until it is done. It fails if the runtime ends first.
    pub(crate) fn wait_for<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, TransferError> {
        futures::executor::block_on(self.runtime.spawn(task))
            .map_err(|_| unavailable("the node is stopping"))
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
        self.staging_directory.join(hex(sha256))
    }

    /// Exits the process if there is no arbiter. That cannot happen while databases are served: the arbiter is set before
    /// the first one is, and lives as long as the node.
    pub fn arbiter(&self) -> Arc<Arbiter> {
        let arbiter = self.arbiter.read();
        arbiter.upgrade().unwrap_or_else(|| stop_to_recover())
    }
}
