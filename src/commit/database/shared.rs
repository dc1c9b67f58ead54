//! What all databases of a node share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, OptionFuture, select};
use parking_lot::RwLock;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::corrupt_pages::CorruptPages;
use crate::admission::Admission;
use crate::batches::SharedBatches;
use crate::consensus::arbiter::Arbiter;
use crate::consensus::callers::{Caller, Callers};
use crate::consensus::contact::{Contact, SILENCE_MAX, SILENCE_POLL_INTERVAL};
use crate::consensus::group::{Leadership, SharedGroup};
use crate::consensus::propose::Proposer;
use crate::counters::Counters;
use crate::long_work::LongWork;
use crate::pending::{AllPending, Surroundings};
use crate::settings::{LiveSettings, Settings};
use crate::stop::stop_to_recover;
use crate::unavailable::unavailable;
use litefs_py_base::ports::CommittedMark;
use litefs_py_base::procfs::Interruption;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{Boot, DatabaseName, EntryId, NodeId, hex};
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::pending::UncommittedRecords;

/// How long a call waits for records while a quorum answers. They may first have to wait for the records before them.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks up the name of a node.
pub type Names = Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// Says whether a process works under a lock of a file that another node may have by now.
pub type LostLocks = Box<dyn Fn(u32) -> bool + Send + Sync>;

/// Why the changes of such a process are refused.
pub const LOST_LOCK: &str = "the program's lock could not be renewed, and another node may have it; close the locked \
                             file, and lock it again";

/// The node's connection to the cluster, its settings and its counters, as every database needs them.
pub struct Shared {
    pub group: SharedGroup,
    pub(crate) runtime: Runtime,
    pub settings: LiveSettings,
    pub proposer: Arc<Proposer>,
    pub arbiter: RwLock<Weak<Arbiter>>,
    /// The directory in which large transactions are staged.
    pub staged: std::path::PathBuf,
    pub counters: Counters,
    pub work: LongWork,
    pub(crate) callers: Callers,
    names: OnceLock<Names>,
    lost_locks: OnceLock<LostLocks>,
    /// Pages that reads have found corrupt.
    pub corrupt: CorruptPages,
    /// The gates count time from this instant.
    pub(crate) started: Instant,
    /// The number of the next ticket for a cluster write lock. All databases share the counter, so that a database that
    /// was deleted and created again asks with a higher number than before.
    pub(crate) tickets: AtomicU64,
    /// How many other members there were when this node last asked for a write lock.
    pub(crate) other_nodes: AtomicUsize,
    pub(crate) admission: Admission,
    /// The node has stopped, and applies nothing more.
    pub stopped: AtomicBool,
    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub applied: watch::Sender<EntryId>,
    /// The grants of applications. They are updated before any database shows a later entry of the log, so that an old
    /// instance cannot write on top of it (Rule 55).
    pub applications: watch::Sender<Arc<Applications>>,
    /// The changes of files that the log has as records.
    pub(crate) batches: SharedBatches,
    pub pending: AllPending,
    /// Rule 87: until then the kernel may have names that other nodes can change now.
    pub(crate) cached_until: parking_lot::Mutex<Option<std::time::Instant>>,
}

impl Shared {
    /// `staged` is the directory for large transactions, and `socket` is that of the API.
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
        let surroundings = Surroundings {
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
            pending: AllPending::new(surroundings, socket),
            cached_until: parking_lot::Mutex::default(),
        })
    }

    /// Rule 53: whether the grants of applications let this node change the database. An instance that has lost its grant
    /// must not commit.
    pub fn is_granted(&self, name: &DatabaseName) -> bool {
        self.applications.borrow().may_write(self.group.me(), name.as_str().as_bytes())
    }

    /// Call it once, before anything is served.
    pub(crate) fn find_lost_locks_by(&self, lost_locks: LostLocks) {
        let _ = self.lost_locks.set(lost_locks);
    }

    /// Rule 142: such a process must not commit, because the next holder of its lock may do the same work.
    pub(crate) fn has_lost_lock(&self, pid: u32) -> bool {
        self.lost_locks.get().is_some_and(|has_lost_lock| has_lost_lock(pid))
    }

    /// Ends when a signal is about to end the caller, which waits for this node.
    pub(crate) fn until_killed(&self, caller: Caller) -> BoxFuture<'static, ()> {
        let callers = self.callers.clone();
        async move { _ = callers.until_interrupted(caller, Interruption::Death).await }.boxed()
    }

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

    /// Makes the mount read-only if this node is one of the learners, and writable otherwise. A connection that is opened
    /// on a read-only mount gets `SQLITE_READONLY` at once. One that was open before finds the database locked.
    pub(crate) fn set_learners(&self, learners: &BTreeSet<NodeId>) {
        let read_only = learners.contains(&self.group.me());
        let before = self.admission.set_read_only(read_only);
        if before != read_only {
            tracing::info!(read_only, "the mount's read-only mode has changed");
        }
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.group.leadership().borrow()
    }

    /// Whether a quorum has answered so recently that a change of the files may be tried.
    pub fn hears_majority(&self) -> bool {
        self.contact().is_heard()
    }

    pub(crate) fn contact(&self) -> &Contact {
        &self.proposer.contact
    }

    /// Rule 145: finds out whether a quorum answers now, and returns `None` if one has just answered.
    pub(crate) fn confirmation(self: &Arc<Self>) -> Option<BoxFuture<'static, bool>> {
        let me = Arc::clone(self);
        (!self.contact().is_fresh()).then(|| async move { me.contact().confirm().await }.boxed())
    }

    /// Rule 145: fails unless a quorum answers now. Works with any executor.
    pub async fn confirm_quorum(self: &Arc<Self>) -> Result<(), TransferError> {
        let Some(confirmation) = self.confirmation() else { return Ok(()) };
        match self.runtime.spawn(confirmation).await {
            Ok(true) => Ok(()),
            _ => Err(unavailable("no quorum answers in time")),
        }
    }

    /// Runs a task on the node's runtime, which may end before this thread does.
    pub(crate) fn wait_for<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, TransferError> {
        futures::executor::block_on(self.runtime.spawn(task))
            .map_err(|_| unavailable("the node is stopping"))
    }

    /// Waits for the verdict on the pending commits that a change at this path must not overtake, and returns whether they
    /// were committed. Works with any executor.
    ///
    /// # Errors
    /// No quorum answers, or it has not decided within `timeout`.
    pub async fn commit_pending(
        &self,
        path: &[u8],
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let Some(committed) = self.pending.commit_before(path) else { return Ok(true) };
        self.while_quorum_answers(committed, timeout).await
    }

    /// Sends these records, and returns whether all of them are committed or set aside. Works with any executor.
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
        self.while_quorum_answers(self.pending.want_records(records), RECORDS_TIMEOUT).await
    }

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
        // Only the timers need tokio, so the verdict wakes the caller directly.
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

    /// Rule 201: extends the preparation of a proposal about this database, so that it does not overtake a pending commit. If
    /// that is refused, the log refuses the proposal too.
    pub(crate) fn after_pending(
        &self,
        database: &DatabaseName,
        timeout: Option<Duration>,
        preparation: Option<BoxFuture<'static, bool>>,
    ) -> Option<BoxFuture<'static, bool>> {
        let Some(decided) = self.pending.commit_before(database.as_str().as_bytes()) else {
            return preparation;
        };
        Some(Box::pin(async move {
            OptionFuture::from(preparation).await != Some(false)
                && tokio::time::timeout(timeout.unwrap_or(Duration::MAX), decided).await.is_ok()
        }))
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

    /// A node's name for a message, or else its number.
    pub(crate) fn name_or_id(&self, node: NodeId) -> String {
        self.name_of(node).unwrap_or_else(|| node.to_string())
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

/// The log's committed mark, in the form that `store` needs. It keeps the files from getting ahead of the log (Rule 10).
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
