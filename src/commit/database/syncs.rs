//! An application's `fsync`. It syncs no file, because only the daemon's own syncs count (Rule 12). But it waits for
//! the pending commits, and SQLite reports its result as that of the COMMIT.

use std::sync::Arc;
use std::time::Instant;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::open_transaction::{Follow, OpenTransaction, changes_anything};
use super::state::State;
use super::storage::{Storage, Wal};
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::{Errno, Handle, Reply};
use litefs_py_logic::capture::JournalEvent;
use litefs_py_logic::gate::{Event, Phase, Tail};

/// Rule 210: with `synchronous=FULL`, SQLite syncs the WAL before it makes the transaction visible (`walFrames`, wal.c). So a
/// pending COMMIT that waits here keeps the promises of any other.
pub fn wal_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    database.with_state(|state, deferred| {
        if let Err(errno) = check_recognised(&database.storage, state, handle) {
            return deferred.answer(reply, Err(errno));
        }
        if has_group(database) {
            return deferred.answer(reply, Ok(()));
        }
        let is_writer = |it: &OpenTransaction| it.wal_handle.is_none_or(|own| own == handle);
        let writer = state.gate.hold.filter(|hold| {
            hold.has_pending_commit() && state.transaction.as_ref().is_some_and(is_writer)
        });
        if writer.is_some() && !state.gate.tail.is_refused() {
            database.step_in(state, Event::WriterSyncs, deferred);
        }
        wait_for_tail(database, state, (writer.map_or(0, |hold| hold.pid), reply), deferred);
    });
}

/// No COMMIT of a group has returned, so a sync has nothing to wait for.
fn has_group(database: &Database) -> bool {
    database.store.history().tail().is_some_and(|tail| tail.is_group())
}

/// Answers when the pending commits are committed. `pid` is 0 if the daemon cannot see whether the caller is killed.
fn wait_for_tail(
    database: &Arc<Database>,
    state: &State,
    (pid, reply): (u32, Reply<()>),
    deferred: &mut Deferred,
) {
    if state.gate.tail == Tail::Empty || has_group(database) {
        return deferred.answer(reply, Ok(()));
    }
    let shared = &database.shared;
    let committed = shared.pending.commit_before(database.name.as_str().as_bytes());
    let Some(committed) = committed.filter(|_| !state.gate.tail.is_refused()) else {
        return deferred.answer(reply, Err(Errno(libc::EIO)));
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

/// no-lost-ack: fails if the writer has put a commit into the WAL that was not recognised as one. SQLite syncs before it
/// updates the wal-index (`walFrames`, wal.c), so its COMMIT then fails and nobody sees the transaction.
fn check_recognised(storage: &Storage, state: &mut State, handle: Handle) -> Result<(), Errno> {
    // Another connection syncs for its checkpoint at any moment, also in the middle of the writer's frame.
    let Some(OpenTransaction { follow: Follow::Wal(capture), .. }) =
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

/// Rule 145: a COMMIT with a rollback journal waits for a quorum here, and not in the removal of its journal, which would
/// keep the directory locked. The answer is always yes, because the commit point decides.
pub fn database_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    if database.is_wal() {
        return database.with_state(|state, deferred| {
            wait_for_tail(database, state, (0, reply), deferred);
        });
    }
    let shared = &database.shared;
    let may_wait = shared.settings.now().commit_timeout.is_none() && !shared.contact().is_fresh();
    let writer = may_wait.then(|| committing_process(database, handle)).flatten();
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
    let Follow::Journal(follow) = &state.transaction.as_ref()?.follow else { return None };
    let JournalEvent::CommitPoint(commit) = follow.capture.event_at_end() else { return None };
    let commits =
        hold.phase == Phase::Writing && changes_anything(&database.store, &commit).ok()?;
    commits.then_some(hold.pid)
}
