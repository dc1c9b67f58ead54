//! Takes the POSIX lock requests of applications from the FUSE mount to the database's gate.
//!
//! The *gate* is the state machine that has SQLite's lock tables. It grants the write lock only while this node has the
//! cluster's lock, so its answer may come later. This file refuses the requests that must not reach the gate at all,
//! and keeps the others in [`Requests`] until [`super::steps`] answers them. `EAGAIN` means "busy" to SQLite.
//!
//! # Rules
//! A lock on an ordinary file of the mount is a cluster-wide lease. If its node cannot renew it, the lock is *lost*.
//!
//! - **A process that has lost a file lock changes nothing.** It gets no write lock, commits nothing, and changes no
//!   name or attribute. A change of the directory tree looks for the lock in its own transaction, and a COMMIT that
//!   waits for a quorum is abandoned. The node kills the holder of a lost lock. Without this, a job bills a customer
//!   whom the next holder has billed, and removes that holder's file.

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
use litefs_py_logic::life_cycle::{Evidence, is_of_sqlite};

/// The delay between two attempts of a blocking lock request.
const BLOCKING_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Handles a lock or an unlock that does not block (`F_SETLK`).
pub fn lock_request(database: &Arc<Database>, request: LockRequest, reply: Reply<()>) {
    // During a restart, some requests stay unanswered, so that the kernel sends them to the next daemon.
    if database.shared.admission.leaves(request) {
        return database.shared.admission.leave(reply);
    }
    database.with_state(|state, deferred| {
        // Locks that programs only keep cached between transactions are taken back if they concern this request.
        database.update_hold_for(state, request, deferred);
        database.recall(state, lock_caches::affected_by(request), deferred);
        if request.kind == LockKind::Unlock {
            database.step_locked(state, Event::Unlock(request), deferred);
            database.answer_with_delay(state, request, reply, Ok(()), deferred);
        } else if let Err(errno) = state.refuse_other_history(&database.storage) {
            deferred.answer(reply, Err(errno));
        } else if state.journal_choice.locks_out(request)
            || is_fenced_off(&database.storage, state, request)
            || (request.is_to_write() && has_lost_lock(&database.storage, request.pid))
        {
            deferred.answer(reply, Err(Errno(libc::EAGAIN)));
        } else {
            state.suspend_wal_for_writer(&database.storage, request);
            exclusive_use::note_shared_index(state, request);
            state.handles.note_locker(request);
            if begins_to_read(state, request) {
                // From each SHARED lock on, the process has to prove again that it sees the database's directory.
                state.handles.note_evidence(request.handle, Evidence::BeginsToRead);
            }
            let id = state.requests.add(request, reply);
            database.step_locked(state, Event::Lock { id, request }, deferred);
        }
    });
}

/// Whether SQLite asks for SHARED, and does not merely give up a stronger lock.
fn begins_to_read(state: &State, request: LockRequest) -> bool {
    request.is_to_read()
        && is_of_sqlite(request.range)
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
    let deadline = Instant::now() + database.shared.settings.now().stall_timeout();
    try_until(database, deadline, request, reply);
}

fn try_until(database: &Arc<Database>, deadline: Instant, request: LockRequest, reply: Reply<()>) {
    let this = Arc::clone(database);
    let answered = move |result| {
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
    lock_request(database, request, Box::new(answered));
}

/// Whether this asks for the write lock of a database that belongs to an application which runs on another node, or has
/// done so since the handle was opened. Such a writer's data is outdated. The refusal is logged.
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
    database.end_lock_caches(|cache| lock_caches::is_of(cache, request));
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
