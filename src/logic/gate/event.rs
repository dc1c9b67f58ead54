//! The inputs of the [`Gate`], and the function that dispatches each to its handler.
//!
//! The gate is the state machine that decides who may use one database on this node: a local application, or the daemon
//! with the transactions of other nodes. It does no I/O. Its caller passes each [`Event`] to [`Gate::step`] with the
//! current [`Conditions`], and carries out the returned [`Effect`]s.
//!
//! The events come in six groups, which [`Event`] and `handle` have in the same order:
//!
//! | Group | Subject |
//! |---|---|
//! | File locks | SQLite's byte-range locks |
//! | Cluster lock | The leader's permission for this node to write. A [`Ticket`] identifies each request for it. |
//! | Local commit | The writer's transaction is proposed to the Raft log, whose *verdict* accepts or refuses it. |
//! | Write-behind | A COMMIT returns before its verdict, and is *pending*. All such commits are the WAL's *tail*. |
//! | Other nodes | Their transactions and snapshots are written into this node's files. |
//! | Whole database | A new database is switched to WAL mode, or a database is deleted. |
//!
//! An `index` is that of an entry in the Raft log, and an *incarnation* is one life of a database name.

use super::effect::Effect;
use super::request::{LockRequest, RequestId};
use super::state::{Gate, Queued};
use super::step::{Conditions, Step};
use crate::cluster::Ticket;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::{ByteRange, LockFile};

/// Something that has happened to a database, of which the gate must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    // File locks
    /// An application asks for a lock; [`Effect::Answer`] or [`Effect::BeginWrite`] follows.
    Lock { id: RequestId, request: LockRequest },
    /// An application releases locks, or closed the file, or died.
    Unlock(LockRequest),
    /// The caller could not carry out [`Effect::BeginWrite`], so the write lock is taken back. The caller answers the
    /// lock request itself.
    BeginWriteFailed(LockRequest),
    /// The timer of a waiting request has fired.
    RequestTimerFired { id: RequestId },
    /// A writer is about to ask for the write lock, so the cluster lock should be requested ahead of it. The daemon sends
    /// this before a transaction of its own. The gate also sets a timer for it if a program retries only once a second,
    /// because the node would not keep the lock from one retry to the next.
    WriterExpected,
    /// The daemon has carried out [`Effect::Checkpoint`], so the application may get its checkpoint lock.
    Checkpointed { id: RequestId, request: LockRequest },
    /// The daemon's own SQLite connection with the number `slot` releases a lock.
    DaemonUnlock { slot: u64, file: LockFile, range: ByteRange },

    // Cluster lock
    /// The leader has answered [`Effect::RequestClusterLock`] with "not yet".
    ClusterLockNotGranted { ticket: Ticket },
    /// The leader of `term` has granted the cluster lock. `index` was the database's last entry at that time.
    ClusterLockGranted { ticket: Ticket, term: u64, index: u64 },
    /// The leader of `term` wants the cluster lock back for another node.
    ClusterLockRecalled { ticket: Ticket, term: u64 },
    /// The timer of a *reservation* has fired: the short time for which the node keeps the lock despite a recall.
    ReservationOver,
    /// The node has applied the Raft log up to the entry that a waiting writer needs ([`Effect::WhenApplied`]).
    LogApplied,
    /// This node does not need the cluster lock for now, and releases it.
    ClusterLockUnneeded,

    // Local commit
    /// The writer has made the file operation that completes its transaction. The daemon withholds that operation, and
    /// proposes the transaction to the log.
    CommitPoint,
    /// The transaction changes nothing.
    NothingChanged,
    /// The transaction is in the log and in this node's files.
    Committed { incarnation: Incarnation, index: u64 },
    /// The transaction will not be committed.
    CommitRefused,
    /// The writer's COMMIT has failed before its verdict, so the transaction may still be committed.
    FailedBeforeVerdict,
    /// The verdict has arrived after [`Self::FailedBeforeVerdict`]. If the transaction was accepted, it is applied like
    /// that of another node.
    LateVerdict,
    /// A writer with a rollback journal has gone before its verdict, and the daemon has hidden its pages from readers.
    ChangesHidden,
    /// Such a writer's pages will never be committed, and the daemon has removed them.
    ChangesRemoved,
    /// The writer begins its next transaction without having unlocked. The project's native library, which is loaded
    /// into applications, can keep the write lock between transactions.
    WritesAgain,

    // Write-behind
    /// The writer's transaction, which ends with this frame, has become a pending commit.
    /// [`Gate::may_become_pending`] has allowed that.
    CommitPending { last_frame: u32 },
    /// The writer syncs the WAL, and so waits for the verdict on its pending commit.
    WriterSyncs,
    /// The entry `index` has committed the pending commits up to this frame.
    TailCommitted { last_frame: u32, index: u64 },
    /// The log has refused the pending commits.
    TailRefused,
    /// The daemon has taken the refused commits out of the WAL.
    TailUndone,

    // Other nodes
    /// Another node has committed a transaction, which has to be applied here.
    RemoteTransaction(Queued),
    /// After [`Effect::Apply`], the transaction of entry `index` has been written to the files.
    TransactionApplied { incarnation: Incarnation, index: u64 },
    /// A Raft snapshot as of entry `index` has been written to the files.
    SnapshotInstalled { incarnation: Incarnation, index: u64 },
    /// A Raft snapshot shows that the entry `index` has changed the database, and the files lack it. A local writer
    /// therefore works on old data. Its transaction must fail, and must not keep the snapshot waiting.
    FellBehind { index: u64 },
    /// The caller has finished working on the files, for which [`Gate::begin_maintenance`] had stopped the applying.
    MaintenanceDone,

    // Whole database
    /// The daemon begins the transaction for [`Effect::SwitchToWal`].
    WalSwitchBegins { pid: u32 },
    /// The switch to WAL mode has succeeded, or is left for a later attempt.
    WalSwitchEnds,
    /// The database has been deleted.
    Deleted,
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
            Event::BeginWriteFailed(request) => self.on_begin_write_failed(request),
            Event::RequestTimerFired { id } => self.on_request_timer(id, step),
            Event::WriterExpected => self.on_writer_expected(step),
            Event::Checkpointed { id, request } => self.on_checkpointed(id, request, step),
            Event::DaemonUnlock { slot, file, range } => {
                self.locks.unlock_for_daemon(slot, file, range);
                self.after_release(step);
            }

            Event::ClusterLockNotGranted { ticket } => self.on_not_granted(ticket, step),
            Event::ClusterLockGranted { ticket, term, index } => {
                self.on_granted(ticket, term, index, step);
            }
            Event::ClusterLockRecalled { ticket, term } => self.on_recalled(ticket, term, step),
            Event::ReservationOver => self.release_if_recalled(step),
            // An application's request may have been waiting for the log.
            Event::LogApplied => self.try_answer_writer(step),
            Event::ClusterLockUnneeded => self.release_cluster_lock(step),

            Event::CommitPoint => self.on_commit_point(),
            Event::NothingChanged => self.on_nothing_changed(step),
            Event::Committed { incarnation, index } => self.on_committed(incarnation, index, step),
            // A late verdict finds a writer whose COMMIT has failed already. So for that writer, even an acceptance is a failure.
            Event::CommitRefused | Event::LateVerdict => self.on_refused_or_late_verdict(step),
            Event::FailedBeforeVerdict => self.on_failed_before_verdict(step),
            Event::ChangesHidden => self.on_changes_hidden(step),
            Event::ChangesRemoved => self.on_changes_removed(step),
            Event::WritesAgain => self.write_again(step),

            Event::CommitPending { last_frame } => self.add_pending_commit(last_frame, step),
            Event::WriterSyncs => self.on_writer_syncs(),
            Event::TailCommitted { last_frame, index } => {
                self.on_tail_committed(last_frame, index, step);
            }
            Event::TailRefused => self.on_tail_refused(step),
            Event::TailUndone => self.on_tail_undone(step),

            Event::RemoteTransaction(queued) => self.enqueue(queued, step),
            Event::TransactionApplied { incarnation, index } => {
                self.on_applied(incarnation, index, step);
            }
            Event::SnapshotInstalled { incarnation, index } => {
                self.on_snapshot_installed(incarnation, index, step);
            }
            Event::MaintenanceDone => self.finish_applying(step),
            Event::FellBehind { index } => self.on_fell_behind(index, step),

            Event::WalSwitchBegins { pid } => self.on_wal_switch_begins(pid, step),
            Event::WalSwitchEnds => self.on_wal_switch_ends(step),
            Event::Deleted => self.delete(step),
        }
    }
}
