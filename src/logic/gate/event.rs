//! The gate's inputs and outputs.

use std::time::Duration;

use super::request::{LockRequest, RequestId};
use super::state::Queued;
use crate::cluster::Ticket;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::{ByteRange, LockFile};

/// How the database commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Nobody has written to it yet. SQLite begins with a rollback journal.
    Empty,
    /// With a rollback journal, until the daemon switches the database to WAL mode when nobody uses it.
    New,
    /// With a rollback journal.
    Rollback,
    Wal,
}

/// What the gate has to know of its node at the moment of an event.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// Since the node's start.
    pub now: Duration,
    pub mode: Mode,
    /// The term of the leader that this node follows.
    pub term: u64,
    /// This node hears from its leader, or leads with a quorum, so a COMMIT would get its verdict soon.
    pub in_touch: bool,
    /// No write transaction may begin: the node is stopping, is a learner, or lacks the grant.
    pub closed: bool,
    /// The last entry of the log that was applied on this node.
    pub applied: u64,
    /// The writer with a rollback journal has left changes that are not committed.
    pub has_leftovers: bool,
    /// The next ticket that this node has not used.
    pub ticket: Ticket,
    /// How long a lock request of the kernel may wait for its answer.
    pub lock_wait: Duration,
    /// How long programs that write without a pause keep the cluster's lock from other nodes.
    pub turn: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An application asks for a lock; [`Effect::Answer`] or [`Effect::BeginWrite`] follows.
    Lock {
        id: RequestId,
        request: LockRequest,
    },
    /// An application releases locks, or closed the file, or died.
    Unlock(LockRequest),
    /// The writer of [`Effect::BeginWrite`] does not begin after all. The gate need not answer its request.
    WriteFailed(LockRequest),
    /// The request may have waited long enough.
    TimeIsUp {
        id: RequestId,
    },
    /// A program that asks only now and then will soon ask for the write lock again.
    AskAhead,
    /// An application may checkpoint: the daemon has done it, as [`Effect::Checkpoint`] wanted.
    Checkpointed {
        id: RequestId,
        request: LockRequest,
    },
    /// One of the daemon's own connections releases a lock.
    DaemonUnlock {
        slot: u64,
        file: LockFile,
        range: ByteRange,
    },

    /// The leader has not granted the cluster's lock yet.
    NotGranted {
        ticket: Ticket,
    },
    /// The leader of `term` has granted the lock. `index` was the database's last entry at that time.
    Granted {
        ticket: Ticket,
        term: u64,
        index: u64,
    },
    /// The leader of `term` recalls the lock.
    Recalled {
        ticket: Ticket,
        term: u64,
    },
    /// The lock's reservation may have expired.
    ReservationOver,
    /// This node has applied more of its log.
    LogApplied,

    /// The operation that completes the writer's transaction is withheld, and its pages are on their way.
    CommitPoint,
    /// The transaction changes nothing.
    NothingChanged,
    /// The transaction is in the log and in this node's files.
    Committed {
        incarnation: Incarnation,
        index: u64,
    },
    /// The transaction will not be committed.
    Refused,
    /// The writer got an error, and the transaction is indeterminate.
    OutcomeOpen,
    /// The log has decided an indeterminate transaction.
    Settled,
    /// [`Effect::HideChanges`] is done.
    ChangesHidden,
    /// [`Effect::RemoveChanges`] is done.
    ChangesRemoved,
    /// The writer begins its next transaction under a lock that the native library has kept.
    WritesAgain,

    /// The writer's transaction, which ends with this frame, is pending. [`super::Gate::may_pend`] has allowed that.
    Pending {
        last_frame: u32,
    },
    /// The writer syncs the WAL.
    WriterSyncs,
    /// The entry `index` has the pending commits up to this frame.
    TailCommitted {
        last_frame: u32,
        index: u64,
    },
    /// No pending commit will be committed.
    TailRefused,
    /// [`Effect::UndoTail`] is done.
    TailUndone,

    /// Another node committed.
    Queued(Queued),
    /// That transaction is in the files.
    Applied {
        incarnation: Incarnation,
        index: u64,
    },
    /// A snapshot as of this entry is in the files.
    Installed {
        incarnation: Incarnation,
        index: u64,
    },
    /// A snapshot shows that the entry `index` has changed the database, and the files lack it. So a local writer is
    /// doomed, and cannot keep the snapshot waiting (Rules 1 and 102).
    FellBehind {
        index: u64,
    },
    /// The work for which [`super::Gate::lock_for_work`] was called has ended.
    WorkDone,

    /// The daemon begins the transaction that switches the database to WAL mode.
    ConversionBegins {
        pid: u32,
    },
    /// The switch has succeeded, or is left for a later attempt.
    ConversionEnds,
    /// This node does not need the cluster's lock for now, and releases it.
    Idle,
    Deleted,
}

/// The answer to a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Granted,
    /// Another owner has the lock: EAGAIN.
    Busy,
    /// Another program writes, or goes first: EAGAIN.
    Taken,
    /// The write lock was not available in time: EAGAIN.
    NotInTime,
    /// The database was deleted: EIO.
    Deleted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Answer {
        id: RequestId,
        answer: Answer,
    },
    /// The application has the write lock: follow what it writes, then answer its request.
    BeginWrite {
        id: RequestId,
    },
    /// The writer is done. Rule 2: what it committed is visible before the next effect, so the next writer does not
    /// overwrite it.
    EndWrite {
        pid: u32,
        committed: bool,
    },
    /// A writer with a rollback journal has gone. Hide its changes from readers.
    HideChanges,
    /// Remove such a writer's changes, which will never be committed.
    RemoveChanges,
    /// The transaction that this process has begun will be refused.
    Doomed {
        pid: u32,
    },
    /// Somebody waits for the pending commits, so send them now.
    SendTail,
    /// Set the refused commits aside, and go back to the committed state.
    UndoTail,
    /// Checkpoint for an application that asked to.
    Checkpoint {
        id: RequestId,
    },
    /// Something waits to be applied, and nobody is in the way.
    Apply,
    /// Nobody uses the new database: turn it to WAL.
    Convert,
    /// Ask the leader for the cluster's lock.
    CallLeader {
        ticket: Ticket,
    },
    /// Tell the leader, if it is still that of `term`, that this node has done with the lock.
    Release {
        ticket: Ticket,
        term: u64,
    },
    /// Pass this event to the gate after that time.
    After {
        time: Duration,
        event: Event,
    },
    /// Pass [`Event::LogApplied`] to the gate when the log is applied up to this entry.
    WhenApplied {
        index: u64,
    },
    /// Something became free, was applied, or became visible.
    Changed,
}

impl Mode {
    /// Whether many programs may be about to write to the database at once.
    pub(super) fn is_new(self) -> bool {
        matches!(self, Self::Empty | Self::New)
    }
}
