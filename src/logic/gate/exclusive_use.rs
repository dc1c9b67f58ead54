//! Grants and ends *exclusive use*: an application has a database in WAL mode to itself.
//!
//! The [`Gate`] is the state machine that decides the lock requests for one database on this node. It does no I/O: a
//! handler puts its answer and any other work for the daemon into a [`Step`]. This file uses these fields of the gate:
//!
//! - `locks` has the byte-range locks of the applications and of the daemon.
//! - `hold` says who has the write lock, and in which [`Phase`] that writer's transaction is.
//! - `queue` has the transactions of other nodes that are not in the files yet. `applying` is set while the daemon
//!   writes to the files.
//! - `visible_index` is the last Raft log entry of this database that a new reader sees.
//!
//! SQLite asks for exclusive use with an exclusive lock on the whole SHARED range of the database file.
//! [`Gate::handle_exclusive_use_request`] tells its two purposes apart:
//!
//! - **To end the WAL,** because the last connection closes or the journal mode changes. That concerns only this node
//!   ([`Gate::handle_request_to_end_wal`]).
//! - **To write** with `locking_mode=EXCLUSIVE`. Like any writer, the application then needs the *cluster lock*, which
//!   is the leader's permission for this node to write.
//!
//! [`Gate::downgrade_to_shared`] ends exclusive use. Until then, a writer does not unlock, so no lock request marks the
//! start of its next transaction. The daemon calls [`Gate::next_transaction`] instead. That function and
//! [`Gate::writes_alone`] also serve a rollback journal, with which SQLite can keep its EXCLUSIVE lock in the same way.
//!
//! # Rules
//!
//! - **Exclusive use takes every lock.** The application holds every lock that SQLite could take, until it shares the
//!   database again, although SQLite does not ask for them in that mode. Without this, the daemon would append another
//!   node's transaction where the application writes its next frame, or to a WAL that the application removes. The
//!   daemon may still read, and the application's checkpoints fail while it does.

use std::time::Duration;

use super::effect::{Answer, Effect};
use super::file_locks::ExclusiveUsePurpose;
use super::hold::{Hold, Phase};
use super::orphan::HoldEnd;
use super::request::{CHECKPOINTER, LockOwner, LockRequest, Owner, RequestId, TAIL_KEEPER};
use super::state::{Gate, LifeStage};
use super::step::{Mode, Step};
use litefs_py_base::ports::LockFile;

/// How long an application that ends the WAL waits for the daemon's checkpoint, which syncs the disk, or for the Raft log
/// to take the last commits. On a local disk the application would run that checkpoint itself.
const END_WAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the request is for exclusive use in WAL mode.
pub(super) fn is_for_exclusive_use(request: LockRequest, mode: Mode) -> bool {
    mode == Mode::Wal && request.is_for_whole_database()
}

impl Gate {
    /// Handles a request for exclusive use.
    pub(super) fn handle_exclusive_use_request(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.locks.is_exclusive_user(request.owner) {
            return step.answer(id, Answer::Granted);
        }
        // RESERVED is the write lock of a rollback journal, and nobody takes it in WAL mode. So its holder began a
        // transaction before the database had a WAL, and another connection of its process has written to a WAL since.
        // While that transaction with a journal is open, nobody may have the WAL to itself.
        if self.locks.is_reserved() {
            return step.answer(id, Answer::Busy);
        }
        match self.locks.exclusive_use_purpose(request) {
            ExclusiveUsePurpose::ToWrite => self.handle_write_request(id, request, step),
            ExclusiveUsePurpose::ToEndWal => self.handle_request_to_end_wal(id, request, step),
        }
    }

    /// Grants exclusive use for ending the WAL. SQLite asks only once, whatever its busy timeout (`sqlite3PagerCloseWal`,
    /// pager.c), so the request waits for the daemon's brief jobs.
    fn handle_request_to_end_wal(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.stage == LifeStage::Deleted || self.has_writer() {
            return step.answer(id, Answer::Busy);
        }
        let Err(conflicting_owner) = self.locks.use_exclusively(request) else {
            return step.answer(id, Answer::Granted);
        };
        match conflicting_owner {
            // The daemon is checkpointing.
            CHECKPOINTER => self.wait_for_daemon_up_to(END_WAL_TIMEOUT, id, request, step),
            // The daemon protects the WAL's *tail*, the commits that the Raft log does not have yet. Send them now.
            TAIL_KEEPER => {
                step.effects.push(Effect::SendTail);
                self.wait_for_daemon_up_to(END_WAL_TIMEOUT, id, request, step);
            }
            // The daemon is writing another node's transaction into the files. This wait has the usual limit of a lock
            // request (`step.conditions.lock_wait`).
            LockOwner::Daemon(_) if self.applying.is_some() => {
                self.wait_for_daemon(id, request, step);
            }
            // Another application uses the database, or the daemon reads it. That is not waited for, because a backup may
            // take hours, and each last close comes here.
            _ => step.answer(id, Answer::Busy),
        }
    }

    /// Whether this request ends exclusive use, by falling back to a SHARED lock.
    pub(super) fn ends_exclusive_use(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.locks.is_exclusive_user(request.owner)
    }

    /// Ends exclusive use. If the application has the write lock of the WAL, its `hold` ends too.
    pub(super) fn downgrade_to_shared(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let ends_hold = self.hold.as_ref().is_some_and(|hold| {
            hold.owner == LockOwner::App(request.owner) && hold.file == LockFile::Shm
        });
        // A hold is *orphaned* if the log has not decided its transaction yet. The daemon then keeps the write lock, so that
        // nobody writes before that decision.
        let is_orphaned = ends_hold && self.end_hold(step) == HoldEnd::Orphaned;
        self.locks.downgrade_to_shared(request);
        if is_orphaned {
            self.locks.take_over_write_lock(LockFile::Shm);
        }
        step.answer(id, Answer::Granted);
        self.after_release(step);
    }

    /// Begins the next transaction of a writer that has kept the write lock. If its previous transaction is committed,
    /// the phase goes back to `Writing`. Any other phase stays.
    ///
    /// `file` has the write lock from now on: `Shm` (the wal-index) in WAL mode, and otherwise the database file. It
    /// differs from `hold.file` if the writer has changed the journal mode.
    pub fn next_transaction(&mut self, file: LockFile) {
        let Some(hold) = &mut self.hold else { return };
        if let Phase::Committed { index } = hold.phase {
            // The previous transaction is complete, so its log entry counts as visible.
            self.visible_index = index;
            // Another node's transaction is queued only if this node has lost the cluster lock, as in a partition. SQLite's
            // page cache is stale then, so the new transaction is *doomed* to fail.
            hold.phase = if self.queue.is_empty() { Phase::Writing } else { Phase::Doomed };
        }
        hold.file = file;
        // A writer that has just switched to WAL mode has locked only the database file. It gets the locks of the
        // wal-index too, and so has exclusive use.
        if file == LockFile::Shm
            && let LockOwner::App(owner) = hold.owner
        {
            self.locks.extend_exclusive_use_to_index(owner, hold.pid);
        }
    }

    /// Whether the writer in `hold` is an application with SQLite's EXCLUSIVE lock on the database file. In WAL mode,
    /// that is exclusive use. The result is also true for that lock with a rollback journal.
    pub fn writes_alone(&self, hold: &Hold) -> bool {
        hold.application().is_some_and(|owner: Owner| self.locks.holds_exclusive_lock(owner))
    }
}
