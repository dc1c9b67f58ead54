//! Lock requests of applications, on their way from the mount to the gate. [`super::steps`] answers them.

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
use litefs_py_logic::gate::Event;
use litefs_py_logic::life_cycle::{Evidence, is_of_sqlite};

/// The delay between two attempts of a blocking lock request.
const BLOCKING_RETRY_DELAY: Duration = Duration::from_millis(20);

pub fn lock_request(database: &Arc<Database>, request: LockRequest, reply: Reply<()>) {
    if database.shared.admission.leaves(request) {
        return database.shared.admission.leave(reply);
    }
    database.with_state(|state, deferred| {
        database.update_hold_for(state, request, deferred);
        database.recall(state, lock_caches::affected_by(request), deferred);
        if request.kind == LockKind::Unlock {
            database.step_in(state, Event::Unlock(request), deferred);
            database.answer_in_turn(state, request, (reply, Ok(())), deferred);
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
                state.handles.note_evidence(request.handle, Evidence::BeginsToRead);
            }
            let id = state.requests.add(request, reply);
            database.step_in(state, Event::Lock { id, request }, deferred);
        }
    });
}

/// Whether SQLite asks for SHARED, and does not merely give up a stronger lock.
fn begins_to_read(state: &State, request: LockRequest) -> bool {
    request.is_to_read()
        && is_of_sqlite(request.range)
        && !state.gate.locks().reads_database(request.owner)
}

/// `F_SETLKW`: retries until the lock is free. Answers `EAGAIN` after
/// [`stall_timeout`](crate::Settings::stall_timeout) (bounded-answer).
///
/// SQLite does not use it, but programs that lock a database file themselves do. The kernel does not tell us that
/// the waiting process got a signal (`fuse` answers INTERRUPT with ENOSYS), and cannot end the process before we
/// answer. So we poll the process. `EINTR` lets the kernel deliver the signal, and repeat the request if the
/// program wants that (`fuse_setlk`, fs/fuse/file.c).
pub fn lock_when_free(database: &Arc<Database>, request: LockRequest, reply: Reply<()>) {
    let deadline = Instant::now() + database.shared.settings.now().stall_timeout();
    try_until(database, deadline, request, reply);
}

fn try_until(database: &Arc<Database>, deadline: Instant, request: LockRequest, reply: Reply<()>) {
    let me = Arc::clone(database);
    let answered = move |result| {
        if result != Err(Errno(libc::EAGAIN)) || Instant::now() >= deadline {
            return reply(result);
        }
        me.after(BLOCKING_RETRY_DELAY, move |me| {
            let database = Arc::clone(me);
            me.shared.runtime.spawn_blocking(move || {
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

/// Rule 54: whether this is a request for the write lock through a handle that must not write, because it belongs
/// to an instance whose data is outdated.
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

/// Rule 142: whether a process must not write, because it has lost the lock of a file.
pub fn has_lost_lock(storage: &Storage, pid: u32) -> bool {
    let has_lost_lock = storage.shared().has_lost_lock(pid);
    if has_lost_lock {
        storage.log().refuse("lost lock", pid, LOST_LOCK);
    }
    has_lost_lock
}

pub fn begin_lock_cache(database: &Arc<Database>, request: LockRequest) -> Option<File> {
    // A cache exists already if the kernel has repeated the request, or the program has loaded the library twice.
    database.end_lock_caches(|cache| lock_caches::is_of(cache, request));
    let state = &mut *database.state.lock();
    state.lock_caches.create(&database.storage, state.gate.locks(), request)
}
