//! Tracks the transaction of the application that has a database's write lock.
//!
//! A [`Hold`] lasts from the answer that grants SQLite's write lock to its release. Its [`Phase`] follows the
//! transaction to its *commit point*, the file operation that would complete it. The daemon withholds that operation
//! until the Raft log has given its *verdict*: committed or refused. With write-behind, the operation returns first,
//! and the commit is *pending* until the verdict. So an ordinary commit goes from `Writing` through `Committing` to
//! `Committed`, and then the application unlocks.
//!
//! The second half of the file changes the phase. Those are methods of the [`Gate`], the state machine that decides who
//! may use one database on this node. It has the present `hold`, a `queue` of the transactions that other nodes have
//! committed and that the files here still lack, and the state of the pending commits (`tail`). The gate does no I/O.
//! For each event it gets a [`Step`], which has the time and collects the [`Effect`]s that the caller has to carry out.
//!
//! | Phase | Event | Method | Next phase |
//! |---|---|---|---|
//! | `Writing` | The commit point | `on_commit_point` | `Committing` |
//! | `Writing` | Another node has committed | `doom_if_writing` | `Doomed` |
//! | `Committing` | The log commits | `on_committed` | `Committed` |
//! | `Committing` | Nothing has changed | `on_nothing_changed` | `Writing` |
//! | `Committing` | The log refuses | `on_refused_or_late_verdict` | `Doomed` |
//! | `Committing` | The COMMIT fails before the verdict | `on_failed_before_verdict` | `OutcomeOpen` |
//! | `OutcomeOpen` | Any verdict | `on_refused_or_late_verdict` | `Doomed` |
//! | `Committed`, `Pending` | The writer begins another transaction | `write_again` | `Writing` or `Doomed` |
//!
//! With write-behind, [`super::tail`] leads from `Writing` to `Pending`, and on to `Syncing` if the writer syncs. Both
//! become `Committed` if the log commits. If it refuses, only a writer in `Syncing` can still be told, and is `Doomed`.
//!
//! If an application unlocks or dies while the daemon still needs the lock, as it does until the verdict, the hold is
//! *orphaned*: the daemon keeps it, as the owner [`ORPHAN_HOLDER`]. After each verdict, `end_if_orphaned` releases such
//! a hold if that is possible yet.
//!
//! # Rules
//!
//! - **One transaction in each hold.** Without this, the log does not know the state on which the second transaction
//!   is based. The exception is an application with `locking_mode=EXCLUSIVE`, which never unlocks. There, each
//!   transaction is tracked from the end of the previous one, and none begins while the outcome of another is open.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::request::{Handle, LockOwner, LockRequest, ORPHAN_HOLDER, Owner};
use super::state::Gate;
use super::step::Step;
use litefs_py_base::Incarnation;
use litefs_py_base::ports::LockFile;

/// The phase of the transaction under a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// The transaction has not reached its commit point.
    Writing,
    /// The operation that completes the transaction is withheld until the verdict.
    Committing,
    /// The log has committed the transaction as entry `index`. Its writer makes it visible, or the daemon does if the
    /// writer has gone.
    Committed { index: u64 },
    /// The transaction will not be accepted. Its writes fail with EIO, so that it cannot overwrite another node's
    /// commit.
    Doomed,
    /// The COMMIT has failed with EIO before the verdict, so the transaction may still be committed. An orphaned hold
    /// also has this phase while its changes are being removed.
    OutcomeOpen,
    /// The operation that completes the transaction has returned, and there is no verdict yet.
    Pending,
    /// The commit is pending, and its writer waits for the verdict in a sync before it makes the transaction visible.
    Syncing,
}

/// One owner's possession of the write lock, and the state of its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hold {
    pub owner: LockOwner,
    /// The open file through which the lock was taken.
    pub handle: Handle,
    pub pid: u32,
    /// When the lock was granted, since the node's start.
    pub since: Duration,
    /// The file that has the write lock: the wal-index in WAL mode, or the database file with a rollback journal.
    pub file: LockFile,
    pub phase: Phase,
}

impl Hold {
    /// Creates the hold of an application whose request for the write lock was granted at `since`.
    pub(super) fn from_request(request: LockRequest, since: Duration) -> Self {
        Self {
            owner: LockOwner::App(request.owner),
            handle: request.handle,
            pid: request.pid,
            since,
            file: request.file,
            phase: Phase::Writing,
        }
    }

    /// Creates the hold with which the daemon switches a new database to WAL mode. That is a transaction with a rollback
    /// journal. It has the owner of an orphaned hold, because no application's unlock will end it either.
    pub(super) fn for_daemon(pid: u32, since: Duration) -> Self {
        // No file of the mount is involved, so the handle is a placeholder.
        let handle = Handle(0);
        let file = LockFile::Database;
        Self { owner: ORPHAN_HOLDER, handle, pid, since, file, phase: Phase::Writing }
    }

    /// Whether the transaction uses a rollback journal.
    pub fn has_journal(&self) -> bool {
        self.file == LockFile::Database
    }

    /// The application that has the lock. It is `None` if the daemon holds the lock, as it does when the application
    /// has gone.
    pub fn application(&self) -> Option<Owner> {
        match self.owner {
            LockOwner::App(owner) => Some(owner),
            LockOwner::Daemon(_) => None,
        }
    }

    /// Whether the owner may write to the files. It still may after its commit, because SQLite can pad the WAL then.
    /// The caller checks that such writes begin no second transaction.
    pub fn may_write(&self) -> bool {
        self.phase == Phase::Writing || self.was_told_success()
    }

    /// Whether the writer was told that its transaction is committed.
    pub fn was_told_success(&self) -> bool {
        matches!(self.phase, Phase::Committed { .. } | Phase::Pending)
    }

    /// Whether the transaction is a pending commit, and so the last one in the WAL.
    pub fn has_pending_commit(&self) -> bool {
        matches!(self.phase, Phase::Pending | Phase::Syncing)
    }

    /// Whether the writer has not been told of success, although the transaction may still be committed. The daemon
    /// then keeps the lock if the writer goes.
    pub fn writer_awaits_verdict(&self) -> bool {
        matches!(self.phase, Phase::Committing | Phase::OutcomeOpen | Phase::Syncing)
    }
}

impl Gate {
    /// Records that the writer has reached its commit point, and waits for the verdict.
    pub(super) fn on_commit_point(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committing;
        }
    }

    /// Records that the log has committed the writer's transaction as entry `index`. `incarnation` tells this database
    /// from earlier ones of the same name, and is assigned by its first commit.
    pub(super) fn on_committed(
        &mut self,
        incarnation: Incarnation,
        index: u64,
        step: &mut Step<'_>,
    ) {
        self.incarnation = Some(incarnation);
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committed { index };
            // If local programs write without a pause, this node keeps the cluster-wide write lock a little longer.
            self.continue_turn(step);
            // The node that has written last is the one that switches a new database to WAL mode. For any other
            // database, the flag has no effect.
            self.must_switch_to_wal = true;
            self.end_if_orphaned(step);
        }
    }

    /// Records that the transaction has changed nothing, so that the writer may go on.
    pub(super) fn on_nothing_changed(&mut self, step: &mut Step<'_>) {
        self.end_without_commit(Phase::Writing, step);
    }

    /// Records that the log has refused the transaction, or has given any verdict after the COMMIT had failed. Either
    /// way the writer gets or has got an error, and so must not go on with this transaction.
    pub(super) fn on_refused_or_late_verdict(&mut self, step: &mut Step<'_>) {
        self.end_without_commit(Phase::Doomed, step);
    }

    /// Moves the hold to `next_phase`, after a COMMIT that has added no transaction for its writer.
    fn end_without_commit(&mut self, next_phase: Phase, step: &mut Step<'_>) {
        // The exception is an application that has SQLite's EXCLUSIVE lock (`writes_alone`). It may write its next
        // transaction over the refused one without unlocking, and so goes back to `Writing`. That is not allowed if
        // another node's commit is queued, because the next transaction would build on old data.
        let may_write_again =
            self.queue.is_empty() && self.hold.is_some_and(|hold| self.writes_alone(&hold));
        if let Some(hold) = &mut self.hold {
            hold.phase = if may_write_again { Phase::Writing } else { next_phase };
            self.end_if_orphaned(step);
        }
    }

    /// Records that the COMMIT has failed before its verdict. The hold stays until the log has decided.
    pub(super) fn on_failed_before_verdict(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::OutcomeOpen;
            if hold.owner == ORPHAN_HOLDER && hold.has_journal() {
                // The writer has gone, and readers must not see the pages that it has left in the database file.
                step.effects.push(Effect::HideChanges);
            }
        }
    }

    /// Makes the writer's transaction fail in any phase. The caller does this if it cannot capture what is written.
    pub fn doom_in_any_phase(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Doomed;
        }
    }

    /// Makes a transaction fail that has not reached its commit point, because the state that it builds on is outdated.
    /// A transaction past that point is left to the log's verdict.
    pub(super) fn doom_if_writing(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold
            && hold.phase == Phase::Writing
        {
            hold.phase = Phase::Doomed;
            step.effects.push(Effect::Doomed { pid: hold.pid });
        }
    }

    /// Begins a new hold for a writer that has kept its lock after a commit. Otherwise its next transaction would be
    /// taken for a part of the previous one.
    pub(super) fn write_again(&mut self, step: &mut Step<'_>) {
        let Some(hold) = self.hold.filter(Hold::was_told_success) else { return };
        cov_mark::hit!(kept_lock_begins_a_new_hold);
        // `end_hold` never orphans a hold whose writer was told of success.
        self.end_hold(step);
        // The new transaction would build on old data, or on pending commits that the log has refused.
        let is_outdated = !self.queue.is_empty() || self.tail.needs_undo();
        let phase = if is_outdated { Phase::Doomed } else { Phase::Writing };
        self.hold = Some(Hold { phase, since: step.conditions.now, ..hold });
        step.effects.push(Effect::WakeWaiters);
    }
}
