//! Routes the lock requests that applications make on one database, and handles their timeouts and unlocks.
//!
//! The mount passes SQLite's `fcntl` locks on the database file and on the wal-index (`Shm`) to the [`Gate`], the state
//! machine that decides whether a local application or the daemon may use the database next. Its `locks` has the lock
//! tables of both. It does no I/O: a [`Step`] brings the time and the journal mode (`conditions`), and collects the
//! answers and other [`Effect`]s of one event.
//!
//! `lock` passes the requests that have a special meaning to the modules for those. An ordinary one is decided here, in
//! `try_or_wait`:
//!
//! - Without a conflict, it is granted.
//! - In conflict with another application, it is refused.
//! - In conflict with one of the daemon's own locks, which are brief, it waits in `awaiting_daemon`.
//!
//! A request for the write lock also needs the *cluster lock*, the leader's permission for this node to write. At most
//! one request waits for that, in `awaiting_cluster_lock`. It then gets the gate's only `hold`: a [`Hold`] describes
//! the open write transaction, and `unlock` ends it.
//!
//! No request may hang, so a wait normally ends after `lock_wait` with EAGAIN, and SQLite's busy handler does the rest
//! of the waiting. Each kind of EAGAIN is logged and counted separately: `Taken` if another program is the writer,
//! `NotInTime` if a wait for the cluster lock has failed, and otherwise `Busy`.
//!
//! *Exclusive use* means that one application has a WAL database to itself, as with `locking_mode=EXCLUSIVE`.
//! `writes_alone` is wider: it also holds for a writer with SQLite's EXCLUSIVE lock and a rollback journal.

use std::time::Duration;

use super::effect::{Answer, Effect};
use super::event::Event;
use super::exclusive_use::is_for_exclusive_use;
use super::hold::Hold;
use super::new_readers::begins_to_read_new_database;
use super::orphan::HoldEnd;
use super::request::{LockOwner, LockRequest, RequestId, covers, write_byte};
use super::state::{Gate, WaitingRequest};
use super::step::{Mode, Step};
use crate::sqlite::locks;
use litefs_py_base::ports::LockFile;

impl Gate {
    /// Handles a lock request according to what SQLite means by it. The first test that matches wins.
    pub(super) fn lock(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        if request.is_to_write() {
            self.handle_write_request(id, request, step);
        } else if is_for_exclusive_use(request, step.conditions.mode) {
            self.handle_exclusive_use_request(id, request, step);
        } else if self.ends_exclusive_use(request) {
            self.downgrade_to_shared(id, request, step);
        } else if request.is_for_shm(locks::CKPT) {
            self.handle_checkpoint_request(id, request, step);
        } else if request.is_for_shm(locks::RECOVER) {
            // Only the daemon repairs a wal-index. It does so when the lock of the dead writer is released.
            step.answer(id, Answer::Busy);
        } else if begins_to_read_new_database(request, step.conditions.mode) {
            // A database that has just been created is about to be written by its first reader.
            self.handle_new_database_reader(id, request, step);
        } else if request.is_for_read_mark() {
            // A WAL reader may be delayed until the present writer has committed.
            self.handle_read_request(id, request, step);
        } else {
            self.try_or_wait(id, request, step);
        }
    }

    /// Handles a request that needs nothing but the lock tables. It waits only if the daemon holds the conflicting
    /// lock.
    pub(super) fn try_or_wait(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        // SQLite up to 3.51.2 loses frames if a writer restarts the WAL during a checkpoint.
        if self.locks.restarts_beneath_a_checkpoint(request) {
            return step.answer(id, Answer::Busy);
        }
        match self.locks.try_lock(request) {
            Ok(()) => step.answer(id, Answer::Granted),
            // The lock in the way belongs to a writer that has the database to itself.
            Err(LockOwner::App(_)) if self.hold.is_some_and(|hold| self.writes_alone(&hold)) => {
                step.answer(id, Answer::Taken);
            }
            Err(LockOwner::App(_)) => step.answer(id, Answer::Busy),
            // Only the daemon initialises the wal-index, so no application gets the lock with which it would reset it.
            Err(LockOwner::Daemon(_)) if request.is_for_shm(locks::DMS) => {
                step.answer(id, Answer::Busy);
            }
            Err(LockOwner::Daemon(_)) => self.wait_for_daemon(id, request, step),
        }
    }

    /// Queues a request behind a lock of the daemon, for the usual time.
    pub(super) fn wait_for_daemon(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        self.wait_for_daemon_up_to(step.conditions.lock_wait, id, request, step);
    }

    pub(super) fn wait_for_daemon_up_to(
        &mut self,
        time: Duration,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        self.awaiting_daemon.push(WaitingRequest {
            id,
            request,
            deadline: step.conditions.now + time,
        });
        step.effects.push(Effect::After { time, event: Event::RequestTimerFired { id } });
    }

    /// Retries the requests that wait for a lock of the daemon, in the order of their arrival.
    pub(super) fn retry_awaiting_daemon(&mut self, step: &mut Step<'_>) {
        for waiting in std::mem::take(&mut self.awaiting_daemon) {
            if let Some(LockOwner::Daemon(_)) = self.blocker(waiting.request, step.conditions.mode)
            {
                // The request keeps its place and its deadline.
                self.awaiting_daemon.push(waiting);
            } else {
                self.lock(waiting.id, waiting.request, step);
            }
        }
    }

    /// Returns the owner of a lock that conflicts with the request, or `None` if it could be granted.
    pub(super) fn blocker(&self, request: LockRequest, mode: Mode) -> Option<LockOwner> {
        if is_for_exclusive_use(request, mode) {
            self.locks.blocker_of_exclusive_use(request)
        } else {
            self.locks.blocker(request)
        }
    }

    /// Handles the timer of the request `id`, and refuses the request if it is still waiting.
    pub(super) fn on_request_timer(&mut self, id: RequestId, step: &mut Step<'_>) {
        let now = step.conditions.now;
        // Readers that were delayed behind a writer use the same timers.
        self.resume_delayed_readers(step);
        // The deadline is checked because a request that has begun another wait has a later one than this timer.
        let has_timed_out =
            |waiting: &mut WaitingRequest| waiting.id == id && waiting.deadline <= now;
        let timed_out_count = self.awaiting_daemon.extract_if(.., has_timed_out).count();
        if timed_out_count > 0 {
            step.answer(id, Answer::Busy);
        } else if let Some(timed_out) = self.awaiting_cluster_lock.take_if(has_timed_out) {
            // SQLite's busy handler will ask again, and the program keeps its place among the waiting writers.
            self.expect_retry(timed_out.request, step);
            step.answer(id, Answer::NotInTime);
        }
    }

    /// Handles an unlock. Closing a file arrives here too, as `F_UNLCK` of all bytes.
    pub(super) fn unlock(&mut self, request: LockRequest, step: &mut Step<'_>) {
        // The hold ends first, so that what the writer committed becomes visible before the lock is free. But the
        // writer may go away while the Raft log has still to accept or refuse its transaction. The hold is then
        // *orphaned*: it stays, and the daemon takes over the write lock until the log has decided.
        let mut file_to_inherit = None;
        if let Some(hold) = self.hold
            && self.releases_write_lock(request, hold)
            && self.end_hold(step) == HoldEnd::Orphaned
        {
            file_to_inherit = Some(hold.file);
        }
        self.locks.unlock(request);
        // In WAL mode, SQLite gives up SHARED only when it closes the database. `deferred_transactions` is told of
        // that. It watches for `BEGIN DEFERRED` transactions that fail with "database is locked", and then delays
        // readers during commits.
        if request.file == LockFile::Database && !self.locks.holds_shared_lock(request.owner) {
            self.deferred_transactions.note_close(request.owner, step.conditions.now);
        }
        if let Some(file) = file_to_inherit {
            self.locks.take_over_write_lock(file);
        }

        // A program that closes the file or dies no longer waits for the cluster lock.
        let is_close = request.range.end == u64::MAX;
        if let Some(asking) = self
            .awaiting_cluster_lock
            .take_if(|asking| is_close && asking.request.owner == request.owner)
        {
            step.answer(asking.id, Answer::Busy);
        }
        // Whatever has waited for these locks goes on.
        self.after_release(step);
    }

    /// Whether this unlock gives up the write lock of `hold`. In exclusive use, that is the lock on the SHARED range of
    /// the database file.
    fn releases_write_lock(&self, unlock: LockRequest, hold: Hold) -> bool {
        let (file, byte) = if self.locks.is_exclusive_user(unlock.owner) {
            (LockFile::Database, locks::SHARED_FIRST)
        } else {
            (hold.file, write_byte(hold.file))
        };
        hold.owner == LockOwner::App(unlock.owner)
            && unlock.file == file
            && covers(unlock.range, byte)
    }
}
