//! Takes the POSIX lock requests of applications from the FUSE mount to the database's gate.
//!
//! The *gate* is the state machine that has SQLite's lock tables. It grants the write lock only while this node has the
//! cluster's lock, so its answer may come later. This file refuses the requests that must not reach the gate at all,
//! and keeps the others in [`Requests`] until [`super::steps`] answers them. `EAGAIN` means "busy" to SQLite.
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
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::lifecycle::Database;
use super::shared::LOST_LOCK;
use super::state::State;
use super::storage::Storage;
use super::{exclusive_use, lock_caches};
use crate::file_api::{Errno, LockRequest, Reply};
use litefs_py_base::ports::LockKind;
use litefs_py_base::procfs;
use litefs_py_logic::gate::{Event, RequestId};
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
        // A program can keep ("cache") locks between its transactions. Idle ones that would conflict with this request
        // are released first: the write lock, and then the read locks.
        database.reconcile_cached_write_lock(state, request, deferred);
        database.recall(state, lock_caches::affected_by(request), deferred);
        if request.kind == LockKind::Unlock {
            database.step_locked(state, Event::Unlock(request), deferred);
            database.answer_with_delay(state, request, reply, Ok(()), deferred);
        } else if let Err(errno) = state.refuse_other_history(&database.storage) {
            // The files contradict the Raft log, so nobody may use them.
            deferred.answer(reply, Err(errno));
        } else if state.journal_choice.locks_out(request)
            || is_fenced_off(&database.storage, state, request)
            || (request.is_to_write() && has_lost_lock(&database.storage, request.pid))
        {
            // `locks_out` is true while another process is changing the journal mode.
            deferred.answer(reply, Err(Errno(libc::EAGAIN)));
        } else {
            // The request goes to the gate. The first two calls matter only if it shows that the program is changing
            // the journal mode, or that a program with `locking_mode=EXCLUSIVE` uses the shared wal-index.
            state.suspend_wal_for_writer(&database.storage, request);
            exclusive_use::note_shared_index(state, request);
            state.handles.note_locker(request);
            if begins_to_read(state, request) {
                // A process that sees the file without its directory, as in a container, would use a WAL outside the
                // mount. So after each SHARED lock, the process has to show again that it sees the directory.
                state.handles.note_evidence(request.handle, Evidence::BeginsToRead);
            }
            let id = state.requests.add(request, reply);
            database.step_locked(state, Event::Lock { id, request }, deferred);
        }
    });
}

/// Whether SQLite asks for SHARED to begin a read, and does not merely downgrade a stronger lock to SHARED.
fn begins_to_read(state: &State, request: LockRequest) -> bool {
    request.is_to_read()
        && is_sqlite_lock(request.range)
        && !state.gate.locks().reads_database(request.owner)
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
        this.after(BLOCKING_RETRY_DELAY, move |this| {
            let database = Arc::clone(this);
            this.shared.runtime.spawn_blocking(move || {
                if procfs::has_signal(request.pid) {
                    reply(Err(Errno(libc::EINTR)));
                } else {
                    try_until(&database, deadline, request, reply);
                }
            });
        });
    };
    lock_request(database, request, Box::new(on_answer));
}

/// Whether this is a request for the write lock that must be refused because of an application. Only the node that runs
/// an application may write its databases (`is_granted`). And a handle from an earlier run on this node is *fenced*:
/// its process has outdated data, and never writes again. The refusal is logged.
fn is_fenced_off(storage: &Storage, state: &State, request: LockRequest) -> bool {
    let is_fenced_off = request.is_to_write()
        && (state.handles.is_fenced(request) || !storage.shared().is_granted(storage.name()));
    if is_fenced_off {
        let why = "this database belongs to an application that runs elsewhere, or that has moved since the \
                   program opened it; litefs-py app list shows where it runs";
        storage.log().refuse("no grant", request.pid, why);
    }
    is_fenced_off
}

/// Whether a process must not write, because it has lost its lock on an ordinary file. The refusal is logged.
pub fn has_lost_lock(storage: &Storage, pid: u32) -> bool {
    let has_lost_lock = storage.shared().has_lost_lock(pid);
    if has_lost_lock {
        storage.log().refuse("lost lock", pid, LOST_LOCK);
    }
    has_lost_lock
}

/// Creates the shared memory in which a program keeps its locks between transactions ([`lock_caches`]). Returns `None`
/// if the program gets none.
pub fn begin_lock_cache(database: &Arc<Database>, request: LockRequest) -> Option<File> {
    // A cache exists already if the kernel has repeated the request, or the program has loaded the library twice.
    database.end_lock_caches(|cache| lock_caches::belongs_to(cache, request));
    let state = &mut *database.state.lock();
    state.lock_caches.create(&database.storage, state.gate.locks(), request)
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
