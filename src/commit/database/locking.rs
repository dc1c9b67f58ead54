//! Takes the POSIX lock requests of programs from the FUSE mount to the database's gate, and answers them.
//!
//! A [`Database`] is one replicated database on this node. Its [`Storage`] has the files, and its [`State`] is behind a
//! mutex, which `with_state` holds for a closure. Replies go into `deferred`, which sends them once the mutex is free.
//! The state has the open FUSE `handles` and the *gate*, the state machine with SQLite's lock tables.
//!
//! A request goes through these steps:
//!
//! 1. [`lock_request`] *recalls* (takes back) the cached locks that could conflict with it. A program that has loaded
//!    this project's native library keeps its locks between transactions, in a *lock cache*.
//! 2. [`check_request`] refuses what must not reach the gate. Above all, only the node that runs a supervised
//!    application, and so has its *grant*, may write that application's databases.
//! 3. `step_gate` passes the request to the gate. That gives out the write lock only while this node has the cluster's
//!    lock, so its answer may come later, and the request waits in [`Requests`] meanwhile.
//! 4. `answer_lock_request` turns the gate's answer into the reply. `EAGAIN` means "busy" to SQLite.
//!
//! An unlock skips step 2 and is not queued. For a blocking lock, [`lock_when_free`] repeats all steps.
//!
//! # Rules
//! Programs can also lock ordinary files of the mount, for example so that only one node runs a job. Such a lock is a
//! cluster-wide lease. If its node cannot renew the lease, the lock is *lost*, and another node may take it.
//!
//! - **A process that has lost a file lock changes nothing.** It gets no write lock, commits nothing, and changes no
//!   name or attribute. This file refuses the write lock. Elsewhere, a change of a directory checks the lock in its own
//!   transaction, a COMMIT that waits for a quorum is abandoned, and the node kills the process. Without this, a job
//!   bills a customer whom the lock's next holder has billed already, and removes that holder's file.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::state::State;
use super::storage::Storage;
use super::write_permission::LOST_LOCK;
use super::{directory_check, exclusive_use};
use crate::counters::count;
use crate::file_api::{Errno, Handle, LockRequest, Owner, Reply};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::procfs;
use litefs_py_logic::gate::{Answer, Event, RequestId};
use litefs_py_logic::life_cycle::{Evidence, is_sqlite_lock};

/// The delay between two attempts of a blocking lock request.
const BLOCKING_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Handles a lock or an unlock that does not block (`F_SETLK`).
pub fn lock_request(database: &Arc<Database>, request: LockRequest, reply: Reply<()>) {
    // While the daemon restarts, a transaction with a rollback journal must not begin. Its request is left unanswered,
    // so that the kernel sends it again to the next daemon.
    if database.shared.admission.is_for_next_daemon(request) {
        return database.shared.admission.leave_unanswered(reply);
    }
    database.with_state(|state, deferred| {
        database.recall_conflicting_cached_locks(state, request, deferred);
        if request.kind == LockKind::Unlock {
            database.step_gate(state, Event::Unlock(request), deferred);
            database.answer_with_delay(state, request, reply, Ok(()), deferred);
        } else if let Err(errno) = check_request(&database.storage, state, request) {
            deferred.answer(reply, Err(errno));
        } else {
            note_request(&database.storage, state, request);
            let id = state.requests.add(request, reply);
            database.step_gate(state, Event::Lock { id, request }, deferred);
        }
    });
}

/// Fails if the request must not reach the gate.
fn check_request(storage: &Storage, state: &State, request: LockRequest) -> Result<(), Errno> {
    // Nobody may use files that contradict the Raft log.
    state.refuse_if_diverged(storage)?;
    let is_other_changing_journal_mode = state.wal_suspension.locks_out(request);
    if is_other_changing_journal_mode
        || lacks_grant(storage, state, request)
        || (request.is_to_write() && has_lost_file_lock(storage, request.pid))
    {
        return Err(Errno(libc::EAGAIN));
    }
    Ok(())
}

/// Updates the state with what a request shows about its program.
fn note_request(storage: &Storage, state: &mut State, request: LockRequest) {
    // While a program changes the journal mode, the mount hides the WAL. Another connection of the same process can
    // end that by opening the WAL. If the program now goes on to write with its journal, the WAL is hidden again.
    state.suspend_wal_again_for_writer(storage, request);
    // A writer with `locking_mode=EXCLUSIVE` may keep its wal-index in private memory. A lock on the `-shm` file shows
    // that it uses the shared wal-index after all.
    exclusive_use::note_shm_lock(state, request);
    // Closing the handle has to release this owner's locks.
    state.handles.note_locker(request);
    if begins_to_read(state, request) {
        // A process that sees the file without its directory, as in a container, would use a WAL outside the
        // mount. So after each SHARED lock, the process has to show again that it sees the directory. SQLite does that by
        // looking for a journal or a WAL.
        state.handles.note_evidence(request.handle, Evidence::BeginsToRead);
    }
}

/// Whether SQLite asks for SHARED to begin a read, and does not merely downgrade a stronger lock to SHARED.
fn begins_to_read(state: &State, request: LockRequest) -> bool {
    request.is_to_read()
        && is_sqlite_lock(request.range)
        && !state.gate.locks().holds_shared_lock(request.owner)
}

impl Database {
    /// Gives the gate's answer to the lock request `id`.
    pub(super) fn answer_lock_request(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        answer: Answer,
        deferred: &mut Deferred,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        let errno = match answer {
            // A reader in a container may first have to show that it sees the directory, see `note_request`.
            Answer::Granted if request.is_to_read() => {
                return directory_check::answer_reader(self, state, request, reply, deferred);
            }
            Answer::Granted => {
                state.lock_caches.note_granted(state.gate.locks(), request);
                return deferred.answer(reply, Ok(()));
            }
            // Another owner has a conflicting lock, or the request is not allowed at present.
            Answer::Busy => libc::EAGAIN,
            // Another local program holds the write lock, or is next in line for it.
            Answer::Taken => {
                state.holder_tracker.warn_if_held_long(&self.storage, &state.gate, request.pid);
                libc::EAGAIN
            }
            // The write lock did not become available within `lock_wait`.
            Answer::NotInTime => {
                state.holder_tracker.warn_if_held_long(&self.storage, &state.gate, request.pid);
                count(&self.shared.counters.locks_busy);
                libc::EAGAIN
            }
            Answer::Deleted => libc::EIO,
        };
        self.answer_with_delay(state, request, reply, Err(Errno(errno)), deferred);
    }

    /// Answers an unlock or refuses a lock. The gate may delay the answer, to spread the retries of competing programs.
    pub(super) fn answer_with_delay(
        &self,
        state: &mut State,
        request: LockRequest,
        reply: Reply<()>,
        result: Result<(), Errno>,
        deferred: &mut Deferred,
    ) {
        let delay = state.gate.delay_of_answer(request, self.shared.now());
        if delay.is_zero() {
            deferred.answer(reply, result);
        } else {
            self.run_after(delay, move |_| reply(result));
        }
    }

    /// Releases all locks of an owner on one file, as closing the file does.
    pub(super) fn unlock_all(self: &Arc<Self>, file: LockFile, handle: Handle, owner: Owner) {
        let request =
            LockRequest::unlock(handle, owner, file, ByteRange { start: 0, end: u64::MAX });
        self.with_state(|state, deferred| {
            self.recall_conflicting_cached_locks(state, request, deferred);
            self.step_gate(state, Event::Unlock(request), deferred);
        });
    }
}

/// Handles a blocking lock (`F_SETLKW`) by retrying until the lock is free. It answers `EAGAIN` after
/// [`stall_timeout`](crate::Settings::stall_timeout), so that no request hangs for ever.
///
/// SQLite does not use it, but programs that lock a database file themselves do. The daemon does not learn that the
/// waiting process got a signal (`fuse` answers INTERRUPT with ENOSYS), and the kernel cannot end the process before
/// the answer. So the process is polled. `EINTR` lets the kernel deliver the signal, and repeat the request if the
/// program wants that (`fuse_setlk`, fs/fuse/file.c).
pub fn lock_when_free(database: &Arc<Database>, request: LockRequest, reply: Reply<()>) {
    let deadline = Instant::now() + database.shared.settings.current().stall_timeout();
    try_until(database, deadline, request, reply);
}

/// Makes one attempt to lock. If the lock is busy, it schedules the next attempt, until `deadline` or a signal.
fn try_until(database: &Arc<Database>, deadline: Instant, request: LockRequest, reply: Reply<()>) {
    let this = Arc::clone(database);
    let on_answer = move |result| {
        if result != Err(Errno(libc::EAGAIN)) || Instant::now() >= deadline {
            return reply(result);
        }
        this.run_after(BLOCKING_RETRY_DELAY, move |this| {
            let database = Arc::clone(this);
            this.shared.runtime.spawn_blocking(move || {
                if procfs::has_unblocked_signal(request.pid) {
                    reply(Err(Errno(libc::EINTR)));
                } else {
                    try_until(&database, deadline, request, reply);
                }
            });
        });
    };
    lock_request(database, request, Box::new(on_answer));
}

/// Whether this is a request for the write lock on a database of a supervised application that the requester may not
/// write. Only the node that runs the application may (`is_granted`). And a handle from an earlier run on this node is
/// *fenced*: its process has outdated data, and never writes again. The refusal is logged.
fn lacks_grant(storage: &Storage, state: &State, request: LockRequest) -> bool {
    let is_refused = request.is_to_write()
        && (state.handles.is_fenced(request) || !storage.shared().is_granted(storage.name()));
    if is_refused {
        let why = "this database belongs to an application that runs elsewhere, or that has moved since the \
                   program opened it; litefs-py app list shows where it runs";
        storage.error_log().refusal("no grant", request.pid, why);
    }
    is_refused
}

/// Whether a process must not write, because it has lost its lock on an ordinary file. The refusal is logged.
pub fn has_lost_file_lock(storage: &Storage, pid: u32) -> bool {
    let has_lost_lock = storage.shared().has_lost_lock(pid);
    if has_lost_lock {
        storage.error_log().refusal("lost lock", pid, LOST_LOCK);
    }
    has_lost_lock
}

/// The lock requests that are not answered yet, with their replies. The gate refers to them by id.
#[derive(Default)]
pub struct Requests {
    /// The last id that was given out.
    last: u64,
    open: HashMap<RequestId, (LockRequest, Reply<()>)>,
}

impl Requests {
    pub fn add(&mut self, request: LockRequest, reply: Reply<()>) -> RequestId {
        self.last += 1;
        let id = RequestId(self.last);
        self.open.insert(id, (request, reply));
        id
    }

    pub fn find(&self, id: RequestId) -> Option<LockRequest> {
        self.open.get(&id).map(|(request, _)| *request)
    }

    pub fn take(&mut self, id: RequestId) -> Option<(LockRequest, Reply<()>)> {
        self.open.remove(&id)
    }
}
