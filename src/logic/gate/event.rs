//! The inputs and outputs of the [`Gate`], and the function that dispatches each input to its handler.
//!
//! The gate is the state machine that decides who may use one database on this node: a local application, or the daemon
//! with the transactions of other nodes. It does no I/O. Its caller passes each [`Event`] to [`Gate::step`] with the
//! current [`Conditions`], and carries out the returned [`Effect`]s.
//!
//! A COMMIT on this node typically takes these steps:
//!
//! 1. [`Event::Lock`] asks for SQLite's write lock. The node also needs the *cluster lock*, the leader's permission to
//!    write the database. [`Effect::CallLeader`] requests it with a new [`Ticket`], and [`Event::Granted`] brings it.
//! 2. [`Effect::BeginWrite`] lets the application write.
//! 3. At [`Event::CommitPoint`], the daemon proposes the transaction to the Raft log. The log's *verdict* arrives as
//!    [`Event::Committed`] or [`Event::Refused`].
//! 4. [`Event::Unlock`] ends the write, and [`Effect::EndWrite`] makes the transaction visible.
//!
//! With write-behind, a COMMIT returns before its verdict, and is *pending* until then. The frames of all pending
//! commits are the *tail* of the WAL. Another node's transaction goes through [`Event::Queued`], [`Effect::Apply`] and
//! [`Event::Applied`].
//!
//! An `index` is that of an entry in the Raft log, and an *incarnation* is one life of a database name.

use std::time::Duration;

use super::hold::Phase;
use super::request::{LockRequest, RequestId};
use super::state::{Gate, Queued};
use crate::cluster::Ticket;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::{ByteRange, LockFile};

/// The journal mode of a database, with two extra states for a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Nobody has written to the database yet. SQLite will begin with a rollback journal.
    Empty,
    /// The database has a rollback journal only until nobody uses it. The daemon then switches it to WAL mode.
    New,
    /// The database keeps its rollback journal.
    Rollback,
    Wal,
}

/// What the gate has to know of its node at the moment of an event.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// The time since the node's start.
    pub now: Duration,
    pub mode: Mode,
    /// The term of the leader that this node follows.
    pub term: u64,
    /// Whether this node hears from its leader, or leads with a quorum, so that a COMMIT would get its verdict soon.
    pub reaches_quorum: bool,
    /// Whether no write transaction may begin: the node is stopping, is a learner, or the database belongs to an
    /// application that this node has no grant (no right) to run.
    pub is_closed_to_writers: bool,
    /// The last entry of the log that was applied on this node.
    pub applied: u64,
    /// Whether the writer with a rollback journal has left changes that are not committed.
    pub has_uncommitted_changes: bool,
    /// The next ticket that this node has not used.
    pub ticket: Ticket,
    /// How long a lock request of the kernel may wait for its answer.
    pub lock_wait: Duration,
    /// How long programs that write without a pause may keep the cluster lock from other nodes.
    pub turn: Duration,
}

/// Something that has happened to a database, of which the gate must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An application asks for a lock; [`Effect::Answer`] or [`Effect::BeginWrite`] follows.
    Lock { id: RequestId, request: LockRequest },
    /// An application releases locks, or closed the file, or died.
    Unlock(LockRequest),
    /// The caller could not carry out [`Effect::BeginWrite`], so the write lock is taken back. The caller answers the
    /// lock request itself.
    WriteFailed(LockRequest),
    /// The timer of a waiting request has fired.
    TimeIsUp { id: RequestId },
    /// A program that retries only once a second is about to ask for the write lock again, so the cluster lock should
    /// be requested ahead of it.
    AskAhead,
    /// The daemon has carried out [`Effect::Checkpoint`], so the application may get its checkpoint lock.
    Checkpointed { id: RequestId, request: LockRequest },
    /// The daemon's own SQLite connection with the number `slot` releases a lock.
    DaemonUnlock { slot: u64, file: LockFile, range: ByteRange },

    /// The leader has not granted the cluster lock yet.
    NotGranted { ticket: Ticket },
    /// The leader of `term` has granted the cluster lock. `index` was the database's last entry at that time.
    Granted { ticket: Ticket, term: u64, index: u64 },
    /// The leader of `term` wants the cluster lock back for another node.
    Recalled { ticket: Ticket, term: u64 },
    /// The node has put off a recall of the cluster lock for a short time, which may now be over.
    ReservationOver,
    /// This node has applied more of its log.
    LogApplied,

    /// The writer has made the file operation that completes its transaction. The daemon withholds that operation, and
    /// proposes the transaction to the log.
    CommitPoint,
    /// The transaction changes nothing.
    NothingChanged,
    /// The transaction is in the log and in this node's files.
    Committed { incarnation: Incarnation, index: u64 },
    /// The transaction will not be committed.
    Refused,
    /// The writer's COMMIT has failed before its verdict, so the transaction may still be committed.
    OutcomeOpen,
    /// The verdict has arrived after [`Self::OutcomeOpen`]. If the transaction was accepted, it is applied like that of
    /// another node.
    Settled,
    /// [`Effect::HideChanges`] is done.
    ChangesHidden,
    /// [`Effect::RemoveChanges`] is done.
    ChangesRemoved,
    /// The writer begins its next transaction without having unlocked. The project's native library, which is loaded
    /// into applications, can keep the write lock between transactions.
    WritesAgain,

    /// The writer's transaction, which ends with this frame, has become a pending commit.
    /// [`Gate::may_become_pending`] has allowed that.
    Pending { last_frame: u32 },
    /// The writer syncs the WAL, and so waits for the verdict on its pending commit.
    WriterSyncs,
    /// The entry `index` has committed the pending commits up to this frame.
    TailCommitted { last_frame: u32, index: u64 },
    /// The log has refused the pending commits.
    TailRefused,
    /// [`Effect::UndoTail`] is done.
    TailUndone,

    /// Another node has committed a transaction, which has to be applied here.
    Queued(Queued),
    /// The transaction of entry `index` has been written to the files.
    Applied { incarnation: Incarnation, index: u64 },
    /// A Raft snapshot as of entry `index` has been written to the files.
    Installed { incarnation: Incarnation, index: u64 },
    /// A Raft snapshot shows that the entry `index` has changed the database, and the files lack it. A local writer
    /// therefore works on old data. Its transaction must fail, and must not keep the snapshot waiting.
    FellBehind { index: u64 },
    /// The work for which [`Gate::lock_for_work`] was called has ended.
    WorkDone,

    /// The daemon begins the transaction that switches the database to WAL mode.
    ConversionBegins { pid: u32 },
    /// The switch to WAL mode has succeeded, or is left for a later attempt.
    ConversionEnds,
    /// This node does not need the cluster lock for now, and releases it.
    Idle,
    /// The database has been deleted.
    Deleted,
}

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

/// Something that the gate's caller has to do.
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
    /// The transaction that this process has begun will be refused, because it is based on old data.
    Doomed { pid: u32 },
    /// Somebody waits for the pending commits, so send them now.
    SendTail,
    /// Save the refused pending commits elsewhere, and take the WAL back to the committed state.
    UndoTail,
    /// Run a checkpoint for an application that asked to, then pass [`Event::Checkpointed`].
    Checkpoint { id: RequestId },
    /// Transactions of other nodes are queued. Try to apply them, with [`Gate::begin_to_apply`].
    Apply,
    /// Nobody uses the new database. Switch it to WAL mode.
    Convert,
    /// Ask the leader for the cluster lock.
    CallLeader { ticket: Ticket },
    /// Tell the leader, if it is still that of `term`, that this node gives up the cluster lock or its request for it.
    Release { ticket: Ticket, term: u64 },
    /// Pass this event to the gate after that time.
    After { time: Duration, event: Event },
    /// Pass [`Event::LogApplied`] to the gate when the log is applied up to this entry.
    WhenApplied { index: u64 },
    /// Wake the threads that wait for a lock to become free, or for an entry to be applied or visible.
    Changed,
}

impl Mode {
    /// Whether the database has just been created, so that many programs may be about to write to it at once.
    pub(super) fn is_new(self) -> bool {
        matches!(self, Self::Empty | Self::New)
    }
}

/// The context of the event that is being handled: its conditions, and the effects collected so far.
pub(super) struct Step<'a> {
    pub conditions: &'a Conditions,
    pub effects: Vec<Effect>,
}

impl Step<'_> {
    pub fn answer(&mut self, id: RequestId, answer: Answer) {
        self.effects.push(Effect::Answer { id, answer });
    }
}

impl Gate {
    /// Handles one event. The caller must carry out the effects in their order, before it passes the next event.
    pub fn step(&mut self, conditions: &Conditions, event: Event) -> Vec<Effect> {
        let mut step = Step { conditions, effects: Vec::new() };
        self.handle(event, &mut step);
        step.effects
    }

    fn handle(&mut self, event: Event, step: &mut Step<'_>) {
        match event {
            Event::Lock { id, request } => self.lock(id, request, step),
            Event::Unlock(request) => self.unlock(request, step),
            Event::WriteFailed(request) => self.write_failed(request),
            Event::TimeIsUp { id } => self.time_is_up(id, step),
            Event::AskAhead => self.ask_ahead(step),
            Event::Checkpointed { id, request } => self.checkpointed(id, request, step),
            Event::DaemonUnlock { slot, file, range } => {
                self.locks.unlock_for_daemon(slot, file, range);
                self.after_release(step);
            }
            Event::NotGranted { ticket } => self.not_granted(ticket, step),
            Event::Granted { ticket, term, index } => self.granted(ticket, term, index, step),
            Event::Recalled { ticket, term } => self.recalled(ticket, term, step),
            Event::ReservationOver => self.release_if_recalled(step),
            // An application's request may have been waiting for the log.
            Event::LogApplied => drop(self.try_answer_asking(step)),
            Event::CommitPoint => self.commit_point(),
            Event::NothingChanged => self.not_committed(Phase::Writing, step),
            Event::Committed { incarnation, index } => self.committed(incarnation, index, step),
            // After `Settled`, the writer has been told of a failure, so it must not go on whatever the verdict is.
            Event::Refused | Event::Settled => self.not_committed(Phase::Doomed, step),
            Event::OutcomeOpen => self.outcome_open(step),
            Event::ChangesHidden => self.changes_hidden(step),
            Event::ChangesRemoved => self.changes_removed(step),
            Event::WritesAgain => self.write_again(step),
            Event::Pending { last_frame } => self.add_pending_commit(last_frame, step),
            Event::WriterSyncs => self.writer_syncs(),
            Event::TailCommitted { last_frame, index } => {
                self.tail_committed(last_frame, index, step);
            }
            Event::TailRefused => self.tail_refused(step),
            Event::TailUndone => self.tail_undone(step),
            Event::Queued(queued) => self.enqueue(queued, step),
            Event::Applied { incarnation, index } => self.applied(incarnation, index, step),
            Event::Installed { incarnation, index } => self.installed(incarnation, index, step),
            Event::WorkDone => self.work_done(step),
            Event::FellBehind { index } => self.fell_behind(index, step),
            Event::ConversionBegins { pid } => self.conversion_begins(pid, step),
            Event::ConversionEnds => self.conversion_ends(step),
            Event::Idle => self.release_cluster_lock(step),
            Event::Deleted => self.delete(step),
        }
    }
}
