//! Tracks the transaction of the application that has a database's write lock.
//!
//! A [`Hold`] lasts from the answer that grants the write lock to its release. It is part of the [`Gate`], the state
//! machine that decides who may use one database on this node. The hold's [`Phase`] follows the transaction to its
//! *commit point*, the file operation that would complete it. The daemon withholds that operation until the Raft log
//! has given its *verdict*: committed or refused. With write-behind, the operation returns first, and the commit is
//! *pending* until the verdict. The gate's methods in this file handle the events of those steps.
//!
//! ```text
//! Writing --commit point--> Committing --accepted--> Committed
//!    |                          |------refused-----> Doomed
//!    |                          `--COMMIT gave up--> OutcomeOpen --any verdict--> Doomed
//!    |--another node has committed--> Doomed
//!    `--write-behind--> Pending (--fsync--> Syncing) --accepted--> Committed
//! ```
//!
//! An application can unlock or die while its transaction is undecided. The hold is then *orphaned*: the daemon keeps
//! it and the write lock, as the owner [`ORPHAN_HOLDER`], and ends it when the verdict is known and the files are
//! clean. With a rollback journal, the changed pages are already in the database file. So the daemon hides them from
//! readers while the outcome is open, and removes them if the transaction is not committed.
//!
//! The methods do no I/O, and push [`Effect`]s for the gate's caller. They also use the gate's `queue`, which has the
//! transactions of other nodes that wait to be applied, and `visible`, the last log entry that new readers see.
//!
//! # Rules
//!
//! - **One transaction in each hold.** Without this, the log does not know the state on which the second transaction
//!   is based. The exception is an application with `locking_mode=EXCLUSIVE`, which never unlocks. There, each
//!   transaction is tracked from the end of the previous one, each commit frame counts whatever its checksum, and no
//!   transaction begins while the outcome of another is open.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::ClusterLock;
use super::event::{Effect, Step};
use super::request::{Handle, LockOwner, LockRequest, ORPHAN_HOLDER, Owner};
use super::state::Gate;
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

    /// Creates a hold for the daemon, for a change that no application makes.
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
        self.phase == Phase::Writing || self.has_committed()
    }

    /// Whether the writer was told that its transaction is committed.
    pub fn has_committed(&self) -> bool {
        matches!(self.phase, Phase::Committed { .. } | Phase::Pending)
    }

    /// Whether the transaction is a pending commit, and so the last one in the WAL.
    pub fn has_pending_commit(&self) -> bool {
        matches!(self.phase, Phase::Pending | Phase::Syncing)
    }

    /// Whether the writer has not been told of success, although the transaction may still be committed. The daemon
    /// then keeps the lock if the writer goes.
    pub fn is_undecided(&self) -> bool {
        matches!(self.phase, Phase::Committing | Phase::OutcomeOpen | Phase::Syncing)
    }
}

impl Gate {
    /// Records that the writer has reached its commit point, and waits for the verdict.
    pub(super) fn commit_point(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committing;
        }
    }

    /// Records that the log has committed the writer's transaction as entry `index`.
    pub(super) fn committed(&mut self, incarnation: Incarnation, index: u64, step: &mut Step<'_>) {
        self.incarnation = Some(incarnation);
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Committed { index };
            self.continue_turn(step);
            // The node that has written last is the one that switches a new database to WAL mode.
            self.wrote_here = true;
            self.end_if_orphaned(step);
        }
    }

    /// Decides after a commit how long this node may keep the cluster-wide write lock although another node wants it.
    /// The node's turn goes on only if its programs write without a pause.
    pub(super) fn continue_turn(&mut self, step: &Step<'_>) {
        if let ClusterLock::Held(held) = &mut self.cluster {
            held.reserved_until = self.turn.note_commit(step.conditions.now, step.conditions.turn);
        }
    }

    /// Records that the transaction has ended without a commit. `next_phase` is `Writing` if it changed nothing, so
    /// that the writer may go on, and `Doomed` if it has failed.
    pub(super) fn not_committed(&mut self, next_phase: Phase, step: &mut Step<'_>) {
        // An application in exclusive locking mode writes its next transaction over the refused one, without unlocking.
        // So it is doomed only if another node's commit is queued.
        let may_write_again =
            self.queue.is_empty() && self.hold.is_some_and(|hold| self.writes_alone(&hold));
        if let Some(hold) = &mut self.hold {
            hold.phase = if may_write_again { Phase::Writing } else { next_phase };
            self.end_if_orphaned(step);
        }
    }

    /// Records that the COMMIT has failed before its verdict. The hold stays until the log has decided.
    pub(super) fn outcome_open(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::OutcomeOpen;
            if hold.owner == ORPHAN_HOLDER && hold.has_journal() {
                step.effects.push(Effect::HideChanges);
            }
        }
    }

    /// Makes the writer's transaction fail in any phase. The caller does this if it cannot capture what is written.
    pub fn doom_writer(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.phase = Phase::Doomed;
        }
    }

    /// Makes a transaction fail that has not reached its commit point, because the state that it builds on is outdated.
    /// A transaction past that point is left to the log's verdict.
    pub(super) fn doom(&mut self, step: &mut Step<'_>) {
        if let Some(hold) = &mut self.hold
            && hold.phase == Phase::Writing
        {
            hold.phase = Phase::Doomed;
            step.effects.push(Effect::Doomed { pid: hold.pid });
        }
    }

    /// Ends the hold, because the write lock is being released, and returns false. If the transaction is undecided or
    /// the files have to be cleaned first, the hold is orphaned instead. This then returns true, and the caller has to
    /// give the write lock to [`ORPHAN_HOLDER`].
    pub(super) fn end_hold(&mut self, step: &mut Step<'_>) -> bool {
        let Some(hold) = &mut self.hold else { return false };
        if hold.is_undecided() {
            hold.owner = ORPHAN_HOLDER;
            if hold.phase == Phase::OutcomeOpen && hold.has_journal() {
                step.effects.push(Effect::HideChanges);
            }
            return true;
        }
        if let Phase::Committed { index } = hold.phase {
            self.visible = index;
        }
        let committed = hold.has_committed();
        if hold.has_journal() && !committed && step.conditions.has_uncommitted_changes {
            // The writer was killed, was refused or has rolled back half-way. Its journal must go before a reader can
            // play it back over a later commit.
            hold.owner = ORPHAN_HOLDER;
            hold.phase = Phase::OutcomeOpen;
            step.effects.push(Effect::RemoveChanges);
            return true;
        }
        step.effects.push(Effect::EndWrite { pid: hold.pid, committed });
        self.hold = None;
        false
    }

    /// Begins a new hold for a writer that has kept its lock after a commit. Otherwise its next transaction would be
    /// taken for a part of the previous one.
    pub(super) fn write_again(&mut self, step: &mut Step<'_>) {
        let Some(hold) = self.hold.filter(Hold::has_committed) else { return };
        cov_mark::hit!(kept_lock_begins_a_new_hold);
        // A committed hold is never orphaned, so this ends it.
        self.end_hold(step);
        // The new transaction would build on old data, or on pending commits that the log has refused.
        let is_outdated = !self.queue.is_empty() || self.tail.is_refused();
        let phase = if is_outdated { Phase::Doomed } else { Phase::Writing };
        self.hold = Some(Hold { phase, since: step.conditions.now, ..hold });
        step.effects.push(Effect::Changed);
    }

    /// Ends an orphaned hold if it can be ended now, and resumes the requests that waited for its lock.
    pub(super) fn end_if_orphaned(&mut self, step: &mut Step<'_>) {
        let Some(Hold { owner: ORPHAN_HOLDER, file, .. }) = self.hold else { return };
        let is_still_orphaned = self.end_hold(step);
        if !is_still_orphaned {
            self.locks.unlock_inherited(file);
            self.after_release(step);
        }
    }

    /// Whether a writer with a rollback journal has gone, and its changes are neither committed nor removed yet.
    pub fn has_hidden_changes(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| {
            hold.owner == ORPHAN_HOLDER
                && hold.has_journal()
                && matches!(hold.phase, Phase::OutcomeOpen | Phase::Doomed)
        })
    }

    /// Lets readers in after the changes of a departed writer have been hidden. Writers still wait for the verdict.
    pub(super) fn changes_hidden(&mut self, step: &mut Step<'_>) {
        if self.has_hidden_changes() {
            self.locks.let_readers_past_inherited();
            self.serve_waiting(step);
        }
    }

    /// Ends the hold after the changes of a departed writer have been removed.
    pub(super) fn changes_removed(&mut self, step: &mut Step<'_>) {
        self.hold = None;
        self.locks.unlock_inherited(LockFile::Database);
        self.after_release(step);
    }
}
