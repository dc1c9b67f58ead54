//! Handles an application that wants a database in WAL mode to itself.
//!
//! SQLite then asks for an exclusive lock on the whole SHARED range of the database file. The other locks that it holds
//! at that moment show its purpose ([`ExclusiveUse`]). Either it wants to write with `locking_mode=EXCLUSIVE`, or it
//! wants to end the WAL, because the last connection closes or the journal mode changes.
//!
//! A writer also needs the *cluster lock*, the leader's permission for this node to write, and keeps it throughout. All
//! its transactions run in one *hold*, which is the [`Gate`]'s record of who has the write lock. Ending the WAL
//! concerns only this node.
//!
//! # Rules
//!
//! - **Exclusive use takes every lock.** An application that uses a database exclusively in WAL mode holds every lock
//!   that SQLite could take, until it shares the database again. Its checkpoints fail while the daemon reads the
//!   database. SQLite does not ask for those locks in that mode. So without this, the daemon would append another
//!   node's transaction where the application writes its next frame, or to a WAL that the application removes.

use std::time::Duration;

use super::effect::{Answer, Effect};
use super::file_locks::ExclusiveUse;
use super::hold::{Hold, Phase};
use super::orphan::HoldEnd;
use super::request::{CHECKPOINTER, LockOwner, LockRequest, Owner, RequestId, TAIL_KEEPER};
use super::state::{Gate, LifeStage};
use super::step::{Mode, Step};
use crate::locks::Lock;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

/// How long an application that ends the WAL waits for the daemon's checkpoint, which syncs the disk. On a local disk
/// the application would run that checkpoint itself.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the request is for exclusive use in WAL mode.
pub(super) fn is_for_exclusive_use(request: LockRequest, mode: Mode) -> bool {
    mode == Mode::Wal && request.is_for_whole_database()
}

impl Gate {
    /// Handles a request for exclusive use.
    pub(super) fn ask_for_exclusive_use(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        if self.locks.is_exclusive_user(request.owner) {
            return step.answer(id, Answer::Granted);
        }
        if self.locks.is_reserved() {
            // The application began without a WAL, and another connection of its process has written to one since.
            return step.answer(id, Answer::Busy);
        }
        if self.locks.exclusive_use_purpose(request) == ExclusiveUse::ToWrite {
            return self.ask_to_write(id, request, step);
        }
        if self.stage == LifeStage::Deleted || self.has_writer() {
            return step.answer(id, Answer::Busy);
        }
        // SQLite asks only once, whatever its busy timeout (`sqlite3PagerCloseWal`, pager.c). So the request waits for
        // the daemon's locks, except for its read locks: a backup may take hours, and each last close comes here too.
        match self.locks.use_exclusively(request) {
            Ok(()) => step.answer(id, Answer::Granted),
            Err(CHECKPOINTER) => self.wait_for_daemon_up_to(CHECKPOINT_TIMEOUT, id, request, step),
            Err(TAIL_KEEPER) => {
                step.effects.push(Effect::SendTail);
                self.wait_for_daemon_up_to(CHECKPOINT_TIMEOUT, id, request, step);
            }
            Err(LockOwner::Daemon(_)) if self.applying.is_some() => {
                self.wait_for_daemon(id, request, step);
            }
            Err(_) => step.answer(id, Answer::Busy),
        }
    }

    /// Whether this request ends exclusive use, by falling back to a SHARED lock.
    pub(super) fn ends_exclusive_use(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.locks.is_exclusive_user(request.owner)
    }

    /// Ends exclusive use, and with it the application's hold.
    pub(super) fn downgrade_to_shared(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let ends_hold = self.hold.as_ref().is_some_and(|hold| {
            hold.owner == LockOwner::App(request.owner) && hold.file == LockFile::Shm
        });
        let is_orphaned = ends_hold && self.end_hold(step) == HoldEnd::Orphaned;
        self.locks.downgrade_to_shared(request);
        if is_orphaned {
            self.locks.take_over_write_lock(LockFile::Shm);
        }
        step.answer(id, Answer::Granted);
        self.after_release(step);
    }

    /// Begins another transaction of exclusive use under the same hold. `file` is the file that the application would
    /// lock in its current journal mode if it shared the database.
    pub fn next_transaction(&mut self, file: LockFile) {
        let Some(hold) = &mut self.hold else { return };
        if let Phase::Committed { index } = hold.phase {
            self.visible_index = index;
            // SQLite's page cache is stale if another node has committed, so the transaction must fail.
            hold.phase = if self.queue.is_empty() { Phase::Writing } else { Phase::Doomed };
        }
        hold.file = file;
        if file == LockFile::Shm
            && let LockOwner::App(owner) = hold.owner
        {
            self.locks.extend_exclusive_use_to_index(owner, hold.pid);
        }
    }

    /// Takes a lock for the daemon's own SQLite connection number `slot`, and returns whether that succeeded.
    /// [`super::Event::DaemonUnlock`] releases it.
    pub fn lock_for_daemon(
        &mut self,
        slot: u64,
        file: LockFile,
        range: ByteRange,
        kind: LockKind,
    ) -> bool {
        let lock = Lock { owner: LockOwner::Daemon(slot), pid: 0, range, kind };
        // An application with `locking_mode=EXCLUSIVE` holds every lock. The daemon may read in spite of that, but not
        // checkpoint: its checkpoint could copy nothing, and would make the application's own checkpoint fail.
        let is_used_exclusively = self.hold.is_some() && self.locks.exclusive_user().is_some();
        if is_used_exclusively && lock.owner != CHECKPOINTER {
            self.locks.lock_despite_exclusive_use(file, lock)
        } else {
            self.locks.try_lock_for_daemon(file, lock)
        }
    }

    /// Whether `hold` belongs to an application that has the database to itself.
    pub fn writes_alone(&self, hold: &Hold) -> bool {
        hold.application().is_some_and(|owner: Owner| self.locks.holds_exclusive_lock(owner))
    }
}
