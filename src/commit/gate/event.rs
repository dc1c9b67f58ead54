//! What the gate is told, and what it wants done.

use std::time::Duration;

use super::request::{LockRequest, RequestId};
use super::state::Queued;
use crate::cluster::Ticket;
use crate::core::Incarnation;
use crate::core::ports::{ByteRange, LockFile};

/// How the database commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Nobody has written to it yet. SQLite begins with a rollback journal.
    Empty,
    /// With a rollback journal, until nobody uses it: then the daemon turns it to WAL.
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
    /// Of the leader that this node follows.
    pub term: u64,
    /// This node hears from its leader, or leads with a majority: a COMMIT would get its verdict soon.
    pub in_touch: bool,
    /// Nobody begins to write: the node is stopping, or a learner.
    pub closed: bool,
    /// The last entry of the log that was applied on this node.
    pub applied: u64,
    /// The writer with a rollback journal has left changes that are not committed.
    pub has_leftovers: bool,
    /// The next one that this node has not used.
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
    /// The leader of `term` granted it. `index`: the last entry of this database then.
    Granted {
        ticket: Ticket,
        term: u64,
        index: u64,
    },
    /// The leader of `term` wants it back.
    Recalled {
        ticket: Ticket,
        term: u64,
    },
    /// The time for which it was reserved may be over.
    ReservationOver,
    /// The log of this node has gone on.
    LogApplied,

    /// The operation that completes the writer's transaction is withheld, and its pages are on their way.
    CommitPoint,
    /// The transaction changes nothing.
    NothingChanged,
    /// The log has it, and this node's files, too.
    Committed {
        incarnation: Incarnation,
        index: u64,
    },
    /// It will not be committed.
    Refused,
    /// Its writer was told an error, and nobody knows yet what becomes of it.
    OutcomeOpen,
    /// The log has said what became of it.
    Settled,
    /// Nobody reads any more what [`Effect::HideChanges`] was about.
    ChangesHidden,
    /// What [`Effect::RemoveChanges`] was about is gone.
    ChangesRemoved,

    /// Another node committed.
    Queued(Queued),
    /// That transaction is in the files.
    Applied {
        incarnation: Incarnation,
        index: u64,
    },
    /// A whole database is, as of this entry.
    Installed {
        incarnation: Incarnation,
        index: u64,
    },
    /// What the application writes was made on a state that is no longer the last one (Rule 1).
    Doom,
    /// The work ended for which [`super::Gate::lock_for_work`] had kept everybody away.
    WorkDone,

    /// The daemon writes what turns the database to WAL.
    ConversionBegins {
        pid: u32,
    },
    /// It is in WAL mode, or will be later.
    ConversionEnds,
    /// Nobody has used the database for a while.
    PutAway,
    Deleted,
}

/// To a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Granted,
    /// Another one has the lock: EAGAIN.
    Busy,
    /// Another program writes, or goes first: EAGAIN.
    Taken,
    /// The write lock was not to be had in time: EAGAIN.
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
    /// The writer is done. Rule 2: what it committed is visible before the next effect.
    EndWrite {
        pid: u32,
        committed: bool,
    },
    /// Of a writer with a rollback journal that has gone: nobody may read what it wrote.
    HideChanges,
    /// The same, and nobody will ever commit it.
    RemoveChanges,
    /// The transaction that this process has begun will be refused.
    Doomed {
        pid: u32,
    },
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
    /// Hand in this event after that time.
    After {
        time: Duration,
        event: Event,
    },
    /// Hand in [`Event::LogApplied`] when the log is applied up to this entry.
    WhenApplied {
        index: u64,
    },
    /// Something became free, was applied, or became visible.
    Changed,
}

impl Mode {
    /// Everybody may want to write to it at once.
    pub(super) fn is_new(self) -> bool {
        matches!(self, Self::Empty | Self::New)
    }
}
