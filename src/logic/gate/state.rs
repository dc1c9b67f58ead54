//! The state of the [`Gate`], which decides who may use one database on this node, and the queries on that state.
//!
//! Two kinds of writers compete for the database's files:
//!
//! - A local application. Its request for SQLite's write lock arrives through the FUSE mount, and waits in
//!   `awaiting_cluster_lock` until the node has the *cluster lock*, the leader's permission for one node to write this
//!   database. The gate then keeps a [`Hold`], which describes that write transaction until it has ended.
//! - The daemon, which is this program. The transactions that other nodes have committed to the Raft log wait in
//!   `queue`, and the daemon writes them into the files whenever there is no hold.
//!
//! The gate is a pure state machine, and the sibling modules have its transitions. Two more terms recur. A *pending*
//! commit is already in the WAL, although the Raft log has neither accepted nor refused it yet. An *incarnation* is one
//! life of a database name, from its creation to its deletion.
//!
//! A gate is serialised so that a restarted daemon can continue it. `serde(rename)` keeps the stored names stable.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::ClusterLock;
use super::deferred_transactions::DeferredTransactions;
use super::fairness::Fairness;
use super::file_locks::FileLocks;
use super::hold::{Hold, Phase};
use super::new_readers::NewReaders;
use super::request::{LockRequest, Owner, RequestId};
use super::retries::RetryQueue;
use super::turn::Turn;
use crate::cluster::{Payload, Ticket};
use litefs_py_base::{EntryId, Incarnation, Position};

/// The state of the WAL's tail: the frames of the pending commits, which follow the last frame that the log has
/// accepted.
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
    pub fn needs_undo(self) -> bool {
        matches!(self, Self::Refused | Self::Undoing)
    }
}

/// The stage of a database's life cycle on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LifeStage {
    /// The node is starting and replays the Raft log into the files, which no application may open yet.
    Replaying {
        /// The index of the replay's last entry. It is `None` until the node wants to begin serving. Later entries are
        /// applied while applications have the database open.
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
    #[serde(rename = "new")]
    pub position_after: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The changed pages, or a reference to them.
    pub payload: Payload,
    /// When the entry reached this node's Raft state machine, counted from the node's start.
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
    /// The queued transaction of the log entry `index`. `since` is its [`Queued::since`].
    Entry { index: u64, since: Duration },
    #[serde(rename = "Work")]
    SnapshotOrMaintenance,
}

/// The result of trying to lock the database, so that the daemon can replace its files by a Raft snapshot.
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
/// These transitions are in [`super::life_stage`].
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
/// - There is at most one hold, and at most one request that waits for the cluster lock.
/// - An application gets a hold only while the node has the cluster lock in the present term, nothing is queued, and
///   the files have every entry from before that lock was granted.
/// - The daemon begins to apply an entry only while there is no hold and no pending commit. If an entry arrives during
///   a hold whose writer has not begun to commit, that writer's transaction must fail.
/// - If an application goes away after its transaction was proposed to the log, its hold stays. The daemon keeps the
///   write lock until the log has accepted or refused the transaction.
/// - The queue is in the order of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Gate {
    #[serde(rename = "life")]
    pub stage: LifeStage,
    /// The incarnation of the last commit. It is `None` while the database is only a file on this node.
    pub incarnation: Option<Incarnation>,
    /// The index of the last log entry of this database that a new reader sees. An entry counts as applied only from
    /// then on, so that a program which has waited for the entry never reads older data.
    #[serde(rename = "visible")]
    pub visible_index: u64,
    /// The write transaction of the local application that has the write lock, if there is one.
    pub hold: Option<Hold>,
    /// The state of the pending commits.
    pub tail: Tail,
    /// Whether this node has the cluster lock.
    #[serde(rename = "cluster")]
    pub cluster_lock: ClusterLock,
    /// The transactions that other nodes have committed, and that are not in the files yet.
    pub queue: VecDeque<Queued>,
    /// The byte-range locks on the database file and on its wal-index, of applications and of the daemon.
    pub(super) locks: FileLocks,
    /// Requests that wait for the daemon to release something, in the order in which they came.
    #[serde(rename = "waiting")]
    pub(super) awaiting_daemon: Vec<WaitingRequest>,
    /// The one request that waits for the cluster lock, or for the files to catch up with the log.
    #[serde(rename = "asking")]
    pub(super) awaiting_cluster_lock: Option<WaitingRequest>,

    // The policies for competing programs and nodes, each of which has a module of its own.
    /// Now and then keeps the write lock free for the local program that has waited longest.
    pub(super) fairness: Fairness,
    /// Limits how often the programs that were refused the write lock can retry.
    pub(super) retry_queue: RetryQueue,
    /// How long this node may keep the cluster lock while another node waits for it.
    pub(super) turn: Turn,
    /// The programs that wait to read a database which is just being created.
    pub(super) new_readers: NewReaders,
    /// Delays readers during a commit, if `BEGIN DEFERRED` transactions have failed with "database is locked".
    pub(super) deferred_transactions: DeferredTransactions,
    /// When an application last asked for the write lock, since the node's start.
    #[serde(rename = "wanted")]
    pub(super) last_write_request_at: Option<Duration>,
    /// Each request for the cluster lock has a [`Ticket`], and the leader *recalls* the lock when another node wants
    /// it. This is the ticket of a recall that has arrived before the lock itself.
    pub(super) recalled_early: Option<Ticket>,

    // The daemon's own work.
    /// What the daemon is writing into the files, or `None` if it is not changing them.
    pub(super) applying: Option<Applying>,
    /// Whether the daemon is switching the database to WAL mode.
    #[serde(rename = "converting")]
    pub(super) is_switching_to_wal: bool,
    /// Whether it falls to this node to switch a new database to WAL mode, usually because it has written last.
    #[serde(rename = "wrote_here")]
    pub(super) must_switch_to_wal: bool,
    /// Whether the daemon has taken its permanent lock on the wal-index. SQLite's last connection removes the WAL when
    /// it closes, and this lock keeps every application from being the last.
    #[serde(rename = "keeps_wal")]
    pub(super) keeps_wal_index_open: bool,
}

impl Gate {
    /// Creates the gate of a database whose files hold the log up to the entry `visible_index`.
    pub fn new(incarnation: Option<Incarnation>, visible_index: u64) -> Self {
        Self {
            stage: LifeStage::Replaying { until: None },
            incarnation,
            visible_index,
            hold: None,
            tail: Tail::Empty,
            cluster_lock: ClusterLock::None,
            queue: VecDeque::new(),
            locks: FileLocks::default(),
            awaiting_daemon: Vec::new(),
            awaiting_cluster_lock: None,
            fairness: Fairness::default(),
            retry_queue: RetryQueue::default(),
            turn: Turn::default(),
            new_readers: NewReaders::default(),
            deferred_transactions: DeferredTransactions::default(),
            last_write_request_at: None,
            recalled_early: None,
            applying: None,
            is_switching_to_wal: false,
            must_switch_to_wal: false,
            keeps_wal_index_open: false,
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
        self.hold.is_some() || self.awaiting_cluster_lock.is_some()
    }

    /// Whether applications may have the database open. A deletion does not close their files.
    pub fn is_open_to_applications(&self) -> bool {
        matches!(self.stage, LifeStage::Serving | LifeStage::Deleted)
    }

    /// Whether nothing is in progress. That can also be true during the replay, which may touch thousands of databases.
    pub fn is_idle(&self) -> bool {
        matches!(self.stage, LifeStage::Replaying { .. } | LifeStage::Serving)
            && !self.has_writer()
            && self.tail == Tail::Empty
            && self.awaiting_daemon.is_empty()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.is_switching_to_wal
    }

    /// Whether this is an empty file that this node created, with no commit that is finished or that the log may still accept.
    pub fn is_local_only(&self) -> bool {
        self.incarnation.is_none()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.hold.as_ref().is_some_and(Hold::writer_awaits_verdict)
    }

    /// Whether a new reader sees everything up to the entry `index`, so that a caller who waits for that entry may go
    /// on. That is always true of a deleted or lost database, which no new reader can open.
    pub fn is_visible_up_to(&self, index: u64) -> bool {
        if matches!(self.stage, LifeStage::Deleted | LifeStage::Lost { .. }) {
            return true;
        }
        let is_queued = self.queue.front().is_some_and(|next| next.entry.index <= index);
        // A local commit is invisible until its writer unlocks. That does not matter if the writer has the database to
        // itself, because nobody else can read it.
        let awaits_unlock = self.hold.as_ref().is_some_and(|hold| {
            matches!(hold.phase, Phase::Committed { index: committed } if committed <= index)
                && !self.writes_alone(hold)
        });
        let is_being_applied = match self.applying {
            Some(Applying::Entry { index: applying, .. }) => applying <= index,
            Some(Applying::SnapshotOrMaintenance) => true,
            None => false,
        };
        // Until refused commits are undone, a reader would see rows that the log does not have.
        !is_queued && !awaits_unlock && !is_being_applied && !self.tail.needs_undo()
    }

    /// Returns the [`Queued::since`] of the oldest transaction that the files still lack, or `None` if they lack none.
    pub fn behind_since(&self) -> Option<Duration> {
        match self.applying {
            Some(Applying::Entry { since, .. }) => Some(since),
            _ => self.queue.front().map(|next| next.since),
        }
    }

    /// Whether the queue is applied up to the end of the replay, or completely if no end is set.
    pub fn is_replayed(&self) -> bool {
        let until = match self.stage {
            LifeStage::Replaying { until } => until.unwrap_or(u64::MAX),
            _ => u64::MAX,
        };
        self.applying.is_none() && self.queue.front().is_none_or(|next| next.entry.index > until)
    }
}
