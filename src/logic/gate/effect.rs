//! The outputs of the [gate](super::Gate), which does no I/O and leaves all work to its caller.

use std::time::Duration;

use super::event::Event;
use super::request::RequestId;
use crate::cluster::Ticket;

/// The answer to a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Granted,
    /// Another owner has a conflicting lock, or the request is not allowed at present: EAGAIN.
    Busy,
    /// Another program is writing, or has waited longer for the write lock: EAGAIN. Unlike with `Busy`, the caller
    /// warns if that program has had the lock for long.
    Taken,
    /// The cluster lock did not arrive, or the files did not catch up with the log, in time: EAGAIN.
    NotInTime,
    /// The database was deleted: EIO.
    Deleted,
}

/// Something that the gate's caller has to do. The *cluster lock* is the leader's permission for this node to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Answer a lock request.
    Answer { id: RequestId, answer: Answer },
    /// The application has the write lock. Begin to capture what it writes, then answer its request.
    BeginWrite { id: RequestId },
    /// The writer is done. Make what it has committed visible before the next effect. Otherwise the next writer would
    /// overwrite the commit of one that was killed before it updated the wal-index.
    EndWrite { pid: u32, committed: bool },
    /// A writer with a rollback journal has unlocked or died before its verdict. Hide its changes from readers.
    HideChanges,
    /// A writer with a rollback journal has gone, and its changes will never be committed. Remove them.
    RemoveChanges,
    /// Warn that the transaction which this process has begun will be refused, because it is based on old data.
    Doomed { pid: u32 },
    /// Somebody waits for the pending commits, so send them now.
    SendTail,
    /// Save the refused pending commits elsewhere, and take the WAL back to the committed state.
    UndoTail,
    /// Run a checkpoint for an application that asked to, then pass [`Event::Checkpointed`].
    Checkpoint { id: RequestId },
    /// Transactions of other nodes are queued. Try to apply them, with [`super::Gate::begin_to_apply`].
    Apply,
    /// Nobody uses the new database. Switch it to WAL mode.
    SwitchToWal,
    /// Ask the leader for the cluster lock.
    RequestClusterLock { ticket: Ticket },
    /// Tell the leader, if it is still that of `term`, that this node gives up the cluster lock or its request for it.
    ReleaseClusterLock { ticket: Ticket, term: u64 },
    /// Pass this event to the gate after that time.
    After { time: Duration, event: Event },
    /// Pass [`Event::LogApplied`] to the gate when the log is applied up to this entry.
    WhenApplied { index: u64 },
    /// Wake the threads that wait for a lock to become free, or for an entry to be applied or visible.
    WakeWaiters,
}
