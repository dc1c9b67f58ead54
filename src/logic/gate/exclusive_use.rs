//! Handles *exclusive use*: an application wants a database in WAL mode to itself.
//!
//! SQLite then asks for an exclusive lock on the whole SHARED range of the database file. It has one of two purposes:
//!
//! - **To end the WAL,** because the last connection closes or the journal mode changes. That concerns only this node.
//! - **To write** with `locking_mode=EXCLUSIVE`. The application then needs the *cluster lock* like any writer, which is
//!   the leader's permission for this node to write. It never unlocks, so all its transactions run in one *hold*, the
//!   [`Gate`]'s record of who has the write lock.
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
        // RESERVED is the write lock of a rollback journal, and nobody takes it in WAL mode. So its holder began before the
        // database had a WAL, and another connection of its process has written to one since.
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
            // The daemon is writing another node's transaction into the files.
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

    /// Ends exclusive use, and with it the application's hold if it has one for writing to the WAL.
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

    /// Begins another transaction of exclusive use under the same hold. `file` is the one with the write lock: `Shm` in
    /// WAL mode, and otherwise the database file.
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
        if file == LockFile::Shm
            && let LockOwner::App(owner) = hold.owner
        {
            self.locks.extend_exclusive_use_to_index(owner, hold.pid);
        }
    }

    /// Whether `hold` belongs to an application that has the database to itself. Unlike exclusive use, that includes one
    /// that has SQLite's EXCLUSIVE lock with a rollback journal.
    pub fn writes_alone(&self, hold: &Hold) -> bool {
        hold.application().is_some_and(|owner: Owner| self.locks.holds_exclusive_lock(owner))
    }
}
