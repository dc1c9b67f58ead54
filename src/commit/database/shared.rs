//! What all databases of a node share.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::corrupt_pages::CorruptPages;
use crate::batches::SharedBatches;
use crate::consensus::arbiter::Arbiter;
use crate::consensus::group::SharedGroup;
use crate::consensus::propose::Proposer;
use crate::counters::Counters;
use crate::file_api::{LockRequest, Reply};
use crate::records::RecordSource;
use crate::settings::{LiveSettings, Settings};
use crate::stop::stop_to_recover;
use litefs_py_base::ports::{CommittedMark, LockFile};
use litefs_py_base::{Boot, DatabaseName, EntryId, NodeId, hex};
use litefs_py_logic::cluster::applications::Applications;

/// Looks up the name of a node.
pub type Names = Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// The node's connection to the cluster, its settings and its counters, as every database needs them.
pub struct Shared {
    pub group: SharedGroup,
    pub runtime: Runtime,
    pub settings: LiveSettings,
    pub proposer: Arc<Proposer>,
    pub arbiter: RwLock<Weak<Arbiter>>,
    /// The directory in which large transactions are staged.
    pub staged: std::path::PathBuf,
    pub counters: Counters,
    names: OnceLock<Names>,
    /// Pages that reads have found corrupt.
    pub corrupt: CorruptPages,
    /// The gates count time from this instant.
    pub started: Instant,
    /// The number of the next ticket for a cluster write lock. All databases share the counter, so that a database that
    /// was deleted and created again asks with a higher number than before.
    pub tickets: AtomicU64,
    /// How many other members there were when this node last asked for a write lock.
    pub other_nodes: AtomicUsize,
    /// The node is stopping, and no new write transaction may begin.
    pub closing: AtomicBool,
    /// The node has stopped, and applies nothing more.
    pub stopped: AtomicBool,
    /// The next daemon is about to replace this one.
    pub restarting: AtomicBool,
    /// Requests that this daemon leaves unanswered. The kernel sends them again to the next daemon.
    pub left_requests: Mutex<Vec<Reply<()>>>,
    /// The node is a learner: it replicates, and its applications only read.
    pub read_only: AtomicBool,
    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub applied: watch::Sender<EntryId>,
    /// The grants of applications. They are updated before any database shows a later entry of the log (Rule 55).
    pub applications: watch::Sender<Arc<Applications>>,
    /// The changes of files that the log has as records.
    pub batches: SharedBatches,
    /// The records that this node has made, which a COMMIT must not overtake (Rule 134).
    pub record_source: OnceLock<Weak<dyn RecordSource>>,
    /// Rule 87: until then the kernel may have names that other nodes can change now.
    pub(crate) cached_until: parking_lot::Mutex<Option<std::time::Instant>>,
}

impl Shared {
    /// `staged` is the directory for large transactions.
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
            corrupt: CorruptPages::default(),
            started: Instant::now(),
            tickets: AtomicU64::new(1),
            other_nodes: AtomicUsize::new(0),
            closing: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            restarting: AtomicBool::new(false),
            left_requests: Mutex::default(),
            read_only: AtomicBool::new(false),
            applied: watch::Sender::new(EntryId::default()),
            applications: watch::Sender::default(),
            batches: SharedBatches::default(),
            record_source: OnceLock::new(),
            cached_until: parking_lot::Mutex::default(),
        })
    }

    /// Rule 53: whether the grants of applications let this node change the database.
    pub fn is_granted(&self, name: &DatabaseName) -> bool {
        self.applications.borrow().may_write(self.group.me(), name.as_str().as_bytes())
    }

    pub fn is_read_only_for(&self, name: &DatabaseName) -> bool {
        self.is_read_only() || !self.is_granted(name)
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire)
    }

    /// Whether no new write transaction may begin on this node.
    pub(super) fn is_closed_to_writers(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.is_read_only()
    }

    /// Whether this request is left for the next daemon to answer. A transaction with a rollback journal must not begin
    /// during a restart, because its changes would be in the memory of the daemon that ends.
    pub(super) fn leaves(&self, request: LockRequest) -> bool {
        self.restarting.load(Ordering::Acquire)
            && request.file == LockFile::Database
            && request.is_to_write()
    }

    /// The time since the start, which is the gates' clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sets the leader's side of the write locks. Call it once, before anything is served.
    pub fn set_arbiter(&self, arbiter: &Arc<Arbiter>) {
        *self.arbiter.write() = Arc::downgrade(arbiter);
        self.proposer.set_arbiter(arbiter);
    }

    /// Call it once, before anything is served.
    pub(crate) fn name_nodes_by(&self, names: Names) {
        let _ = self.names.set(names);
    }

    pub(crate) fn name_of(&self, node: NodeId) -> Option<String> {
        self.names.get().and_then(|names| names(node))
    }

    pub fn staged_path(&self, sha256: &[u8; 32]) -> std::path::PathBuf {
        self.staged.join(hex(sha256))
    }

    pub fn arbiter(&self) -> Arc<Arbiter> {
        let arbiter = self.arbiter.read();
        // Set before the first database is served and alive as long as the node.
        arbiter.upgrade().unwrap_or_else(|| stop_to_recover())
    }
}

/// The log's committed mark, in the form that `store` needs (Rule 10).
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
