//! The state of the [`Gate`], which decides who may use one database on this node, and the queries on that state.
//!
//! Two kinds of writers compete for the database's files: local applications, whose SQLite locks arrive through the
//! FUSE mount, and the daemon, which applies the transactions that other nodes have committed to the Raft log. The
//! gate is a pure state machine, and the sibling modules have its transitions. These terms recur:
//!
//! - A *hold* is the time for which one application has the local write lock. It is *doomed* if its transaction must
//!   fail.
//! - The *cluster lock* is the leader's permission for this node to write the database.
//! - A *pending* commit has returned to its writer before the log has accepted it (write-behind).
//! - An *incarnation* is one life of a database name, from its creation to its deletion.
//! - A *barrier* is a call that waits until readers on this node see everything that was committed before it.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::{ClusterLock, Turn};
use super::deferred_transactions::DeferredTransactions;
use super::fairness::{Fairness, RetryQueue};
use super::file_locks::FileLocks;
use super::hold::Hold;
use super::new_readers::NewReaders;
use super::request::{LockRequest, Owner, RequestId};
use crate::cluster::{Payload, Ticket};
use litefs_py_base::{EntryId, Incarnation, Position};

/// The state of the pending commits, whose frames follow the last committed one in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Tail {
    /// There are no pending commits.
    Empty,
    /// The commits up to this frame wait for the log to accept or refuse them.
    Pending { last_frame: u32 },
    /// The log has refused them. They are undone as soon as no application holds the write lock.
    Refused,
    /// The daemon holds the write lock, and undoes them.
    Undoing,
}

impl Tail {
    pub fn is_refused(self) -> bool {
        matches!(self, Self::Refused | Self::Undoing)
    }
}

/// The stage of a database's life cycle on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LifeStage {
    /// The log is being replayed into the files, and no application may open them. Once the node wants to serve, only
    /// the entries up to `until` are replayed. Later ones are applied beneath the applications.
    Replaying {
        until: Option<u64>,
    },
    /// Applications may open the database.
    Serving,
    /// The files were damaged, and have not been fetched from another node yet. Nobody can read them meanwhile, so no
    /// damaged page is served. `bytes` is their former size.
    Lost {
        bytes: u64,
    },
    Deleted,
}

/// A committed transaction of another node that the files do not hold yet.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Queued {
    pub entry: EntryId,
    pub incarnation: Incarnation,
    /// The transaction number and checksum of the database after this transaction.
    pub new: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The changed pages, or a reference to them.
    pub payload: Payload,
    /// When this node applied the log entry, counted from the node's start.
    pub since: Duration,
}

/// A lock request that waits for its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct WaitingRequest {
    pub id: RequestId,
    pub request: LockRequest,
    /// When the request times out, counted from the node's start.
    pub deadline: Duration,
}

/// The change that the daemon is making to the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Applying {
    /// The entry `index`, which the log applied at `since`, counted from the node's start.
    Entry { index: u64, since: Duration },
    /// A snapshot, or other work that is not an entry.
    Work,
}

/// The result of trying to lock the database for a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotLock {
    /// The lock is taken. `serving` says that applications may have the database open.
    Taken { serving: bool },
    /// An application holds the write lock, or the daemon is at work.
    Busy { pid: Option<u32> },
    /// The database was deleted, or the queued transactions have begun another incarnation.
    Gone,
}

/// Decides who may use one database on this node next: a local application, or the daemon with the transactions of
/// other nodes.
///
/// Other modules only read the `pub` fields.
///
/// # Life cycle
///
/// 1. A new gate is [`LifeStage::Replaying`]. Entries pass through its queue, and no application may open the database.
/// 2. [`Self::serve`] makes it [`LifeStage::Serving`], and so does [`Self::resume`] with the locks of the previous
///    daemon. From then on, holds of local writers alternate with the application of queued entries.
/// 3. During the replay, [`Self::mark_lost`] makes it [`LifeStage::Lost`] if the files are damaged. An installed
///    snapshot leads back to the replay.
/// 4. [`LifeStage::Deleted`] is the end. Applications keep their open files, but none gets the write lock again.
///
/// # Invariants
///
/// - There is at most one hold, and at most one request that waits for the cluster's lock.
/// - An application gets a hold only while the node has the cluster's lock in the present term, nothing is queued, and
///   the files have every entry from before that lock was granted.
/// - The daemon begins to apply an entry only while there is no hold and no pending commit. An entry that arrives
///   earlier dooms a writer that has not begun to commit.
/// - A hold whose transaction is undecided outlives its application. The daemon keeps it until the log has decided.
/// - The queue is in the order of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Gate {
    pub life: LifeStage,
    /// The incarnation of the last commit. It is `None` while the database is only a file on this node.
    pub incarnation: Option<Incarnation>,
    /// The index of the last log entry of this database that a new reader sees. Only that counts as applied, so that no
    /// read after a barrier is stale.
    pub visible: u64,
    pub hold: Option<Hold>,
    pub tail: Tail,
    pub cluster: ClusterLock,
    /// The transactions that other nodes have committed, and that are not in the files yet.
    pub queue: VecDeque<Queued>,
    pub(super) locks: FileLocks,
    /// Requests that wait for the daemon to release something, in the order in which they came.
    pub(super) waiting: Vec<WaitingRequest>,
    /// The one request that waits for the cluster lock, or for the files to catch up with the log.
    pub(super) asking: Option<WaitingRequest>,
    pub(super) fairness: Fairness,
    pub(super) retry_queue: RetryQueue,
    pub(super) turn: Turn,
    pub(super) new_readers: NewReaders,
    pub(super) deferred_transactions: DeferredTransactions,
    /// When an application last asked for the write lock, since the node's start.
    pub(super) wanted: Option<Duration>,
    /// The ticket of a request for the cluster lock whose recall has arrived before the lock itself.
    pub(super) recalled_early: Option<Ticket>,
    pub(super) applying: Option<Applying>,
    /// Whether the daemon is switching the database to WAL mode.
    pub(super) converting: bool,
    /// Whether the last transaction was made on this node, which is then the one to switch a new database to WAL mode.
    pub(super) wrote_here: bool,
    /// Whether the daemon has its permanent lock on the wal-index, with which no application is the last user and
    /// removes it.
    pub(super) keeps_wal: bool,
}

impl Gate {
    /// Creates the gate of a database whose files hold the log up to the entry `visible`.
    pub fn new(incarnation: Option<Incarnation>, visible: u64) -> Self {
        Self {
            life: LifeStage::Replaying { until: None },
            incarnation,
            visible,
            hold: None,
            tail: Tail::Empty,
            cluster: ClusterLock::None,
            queue: VecDeque::new(),
            locks: FileLocks::default(),
            waiting: Vec::new(),
            asking: None,
            fairness: Fairness::default(),
            retry_queue: RetryQueue::default(),
            turn: Turn::default(),
            new_readers: NewReaders::default(),
            deferred_transactions: DeferredTransactions::default(),
            wanted: None,
            recalled_early: None,
            applying: None,
            converting: false,
            wrote_here: false,
            keeps_wal: false,
        }
    }

    pub fn locks(&self) -> &FileLocks {
        &self.locks
    }

    /// Returns the applications whose locks have changed since the last call.
    pub fn take_changed_owners(&mut self) -> BTreeSet<Owner> {
        self.locks.take_changed_owners()
    }

    /// Whether the daemon is changing the files.
    pub fn is_applying(&self) -> bool {
        self.applying.is_some()
    }

    /// Whether there is a hold, or a request that waits for the cluster lock.
    pub fn has_writer(&self) -> bool {
        self.hold.is_some() || self.asking.is_some()
    }

    /// Whether applications may have the database open. A deletion does not close their files.
    pub fn is_open_to_applications(&self) -> bool {
        matches!(self.life, LifeStage::Serving | LifeStage::Deleted)
    }

    /// Whether nothing is in progress. That can also be true during the replay, which may touch thousands of databases.
    pub fn is_idle(&self) -> bool {
        matches!(self.life, LifeStage::Replaying { .. } | LifeStage::Serving)
            && !self.has_writer()
            && self.tail == Tail::Empty
            && self.waiting.is_empty()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.converting
    }

    /// Whether this is an empty file that this node created, with no commit finished or in progress.
    pub fn is_local_only(&self) -> bool {
        self.incarnation.is_none()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.hold.as_ref().is_some_and(Hold::is_undecided)
    }

    /// Whether a new reader sees everything up to the entry `index`, so that a barrier may return. That is always true
    /// of a deleted or lost database, which no new reader can open.
    pub fn is_visible_up_to(&self, index: u64) -> bool {
        if matches!(self.life, LifeStage::Deleted | LifeStage::Lost { .. }) {
            return true;
        }
        let is_queued = self.queue.front().is_some_and(|next| next.entry.index <= index);
        // A commit is invisible until its writer unlocks. That does not matter if the writer has the database to
        // itself, because nobody else can read it.
        let is_unpublished = self.hold.as_ref().is_some_and(|hold| {
            matches!(hold.phase, super::hold::Phase::Committed { index: at } if at <= index)
                && !self.writes_alone(hold)
        });
        let is_applied_now = match self.applying {
            Some(Applying::Entry { index: at, .. }) => at <= index,
            Some(Applying::Work) => true,
            None => false,
        };
        !is_queued && !is_unpublished && !is_applied_now && !self.tail.is_refused()
    }

    /// Returns when this node applied the oldest log entry that the files still lack, counted from the node's start, or
    /// `None` if they lack none.
    pub fn behind_since(&self) -> Option<Duration> {
        match self.applying {
            Some(Applying::Entry { since, .. }) => Some(since),
            _ => self.queue.front().map(|next| next.since),
        }
    }

    /// Whether the queue is applied up to the end of the replay, or completely if no end is set.
    pub fn is_replayed(&self) -> bool {
        let until = match self.life {
            LifeStage::Replaying { until } => until.unwrap_or(u64::MAX),
            _ => u64::MAX,
        };
        self.applying.is_none() && self.queue.front().is_none_or(|next| next.entry.index > until)
    }
}
