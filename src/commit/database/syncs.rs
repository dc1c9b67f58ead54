//! Handles an application's `fsync` of the WAL or the database file.
//!
//! It syncs no file, because durability comes from the Raft log and the daemon's own syncs. But SQLite reports the
//! result of a sync as that of its COMMIT, so a sync is a place where a COMMIT can wait or fail.
//!
//! That matters with write-behind, where a commit is *pending*: it is written to the WAL before the log has accepted or
//! refused it, which is the *verdict*. The frames of the pending commits are the *tail* of the WAL. The `hold` of the
//! *gate*, the state machine with the database's locks, describes the holder of the write lock.
//!
//! # Rules
//! - **A sync of the WAL waits for the verdict** on the writer's commit, and fails if that is refused. Without this, a
//!   COMMIT with `synchronous=FULL` returns, and is lost with its machine.

use std::sync::Arc;
use std::time::Instant;

use super::lifecycle::Database;
use super::monitor::Deferred;
use super::open_transaction::{OpenTransaction, WriteTracker, changes_anything};
use super::state::State;
use super::storage::{Storage, Wal};
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::{Errno, Handle, Reply};
use litefs_py_logic::capture::JournalEvent;
use litefs_py_logic::gate::{Event, Phase, Tail};

/// Handles a sync of the WAL. With `synchronous=FULL`, SQLite syncs before it makes the transaction visible
/// (`walFrames`, wal.c). So a pending COMMIT that waits here is as safe as any other.
pub fn wal_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    database.with_state(|state, deferred| {
        if let Err(errno) = check_recognised(&database.storage, state, handle) {
            return deferred.answer(reply, Err(errno));
        }
        // No COMMIT of a group commit has returned yet, so a sync has nothing to wait for.
        if database.group_tail().is_some() {
            return deferred.answer(reply, Ok(()));
        }
        // The sync may also come from another connection, which is about to checkpoint.
        let is_writer = |it: &OpenTransaction| it.wal_handle.is_none_or(|own| own == handle);
        let writer = state.gate.hold.filter(|hold| {
            hold.has_pending_commit() && state.transaction.as_ref().is_some_and(is_writer)
        });
        if writer.is_some() && !state.gate.tail.is_refused() {
            database.step_locked(state, Event::WriterSyncs, deferred);
        }
        wait_for_tail(database, state, writer.map_or(0, |hold| hold.pid), reply, deferred);
    });
}

/// Answers when the pending commits of write-behind are committed, or with `EIO` if they are refused or the wait is cut
/// short. `pid` is the caller, or 0 if the daemon cannot see whether the caller is killed.
fn wait_for_tail(
    database: &Arc<Database>,
    state: &State,
    pid: u32,
    reply: Reply<()>,
    deferred: &mut Deferred,
) {
    if state.gate.tail == Tail::Empty || database.group_tail().is_some() {
        return deferred.answer(reply, Ok(()));
    }
    let shared = &database.shared;
    let committed = shared.pending.commit_before(database.name.as_str().as_bytes());
    let committed = match committed {
        Some(committed) if !state.gate.tail.is_refused() => committed,
        _ => return deferred.answer(reply, Err(Errno(libc::EIO))),
    };
    let settings = shared.settings.now();
    let limit = match pid {
        0 => WaitLimit::after(settings.stall_timeout()),
        pid => database.wait_limit(pid, settings.commit_timeout),
    };
    let database = Arc::clone(database);
    let since = Instant::now();
    shared.runtime.spawn(async move {
        let is_committed = tokio::select! {
            biased;
            is_committed = committed => is_committed,
            () = limit.until_reached() => {
                tracing::warn!(
                    database = %database.name, pid,
                    "a sync was answered with an error, the outcome of its commits open (indeterminate)"
                );
                false
            }
        };
        database.note_commit_wait(since.elapsed());
        reply(if is_committed { Ok(()) } else { Err(Errno(libc::EIO)) });
    });
}

/// Fails if the writer has put a commit into the WAL that the daemon did not recognise as one, and so never replicated.
/// SQLite syncs before it updates the wal-index (`walFrames`, wal.c), so its COMMIT then fails and nobody sees it.
fn check_recognised(storage: &Storage, state: &mut State, handle: Handle) -> Result<(), Errno> {
    // Another connection syncs for its checkpoint at any moment, also in the middle of the writer's frame.
    let Some(OpenTransaction { tracker: WriteTracker::Wal(capture), .. }) =
        state.transaction.as_ref().filter(|transaction| transaction.wal_handle == Some(handle))
    else {
        return Ok(());
    };
    let Some(hold) = state.gate.hold.filter(|hold| hold.phase == Phase::Writing) else {
        return Ok(());
    };
    let files = storage.files()?;
    if capture.has_unrecognised_commit(&Wal(files.wal())).is_ok_and(|has_one| !has_one) {
        return Ok(());
    }
    storage.log().refuse(
        "sync of the WAL",
        hold.pid,
        "the program has written a commit that the daemon does not recognise, so its COMMIT fails; \
         please report this with the program's version of SQLite",
    );
    state.gate.doom_writer();
    Err(Errno(libc::EIO))
}

/// Handles a sync of the database file. In WAL mode, it waits for the pending commits.
///
/// A COMMIT with a rollback journal waits here until a quorum answers. Otherwise it would wait in the unlink of its
/// journal, which keeps the directory locked. The sync always succeeds then, because that unlink decides the outcome.
pub fn database_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    if database.is_wal() {
        return database.with_state(|state, deferred| {
            wait_for_tail(database, state, 0, reply, deferred);
        });
    }
    let shared = &database.shared;
    let may_wait = shared.settings.now().commit_timeout.is_none() && !shared.contact().is_fresh();
    let writer = if may_wait { committing_process(database, handle) } else { None };
    let Some(pid) = writer else { return reply(Ok(())) };
    let limit = database.wait_limit(pid, None);
    let waiting = Arc::clone(shared);
    shared.runtime.spawn(async move {
        tokio::select! {
            biased;
            () = waiting.contact().until_confirmed() => {}
            () = limit.until_killed() => {}
        }
        reply(Ok(()));
    });
}

/// The process whose COMMIT syncs this handle. A ROLLBACK syncs too, but needs no quorum. A process that the daemon
/// cannot see is left out, because it could not be killed during the wait.
fn committing_process(database: &Database, handle: Handle) -> Option<u32> {
    let state = database.state.lock();
    let hold = state.gate.hold.filter(|hold| hold.handle == handle && hold.pid != 0)?;
    let WriteTracker::Journal(tracker) = &state.transaction.as_ref()?.tracker else { return None };
    let JournalEvent::CommitPoint(commit) = tracker.capture.event_at_end() else { return None };
    let commits =
        hold.phase == Phase::Writing && changes_anything(&database.store, &commit).ok()?;
    commits.then_some(hold.pid)
}
