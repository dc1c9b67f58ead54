//! Handles an application's `fsync` of the WAL or the database file.
//!
//! It syncs no file, because durability comes from the Raft log and the daemon's own syncs. But SQLite reports the
//! result of a sync as that of its COMMIT, so a sync is a place where a COMMIT can wait or fail.
//!
//! The WAL can have a *tail*: commits that were written before the log's *verdict*, its decision to accept or refuse
//! them. What a sync does depends on where that tail comes from:
//!
//! | Tail | What the sync does |
//! |---|---|
//! | None | It succeeds at once. |
//! | *Group commit*: the writers wait for their verdict after they unlock. | It succeeds at once. |
//! | *Write-behind*: the writers do not wait for their verdict. | It waits for the verdict, and fails at a refusal. |
//!
//! Without that wait, a COMMIT with `synchronous=FULL` would return, and could be lost with its machine.
//!
//! The writer's sync of the WAL is also the last chance to fail a commit that the daemon has missed
//! ([`check_commit_was_recognised`]). A database with a rollback journal is left to [`super::journal_sync`].
//!
//! The *gate* is the state machine with the database's locks, and its `hold` describes the holder of the write lock.
//! Under the database's mutex, replies go into `deferred`, which sends them when the mutex is released.

use std::sync::Arc;
use std::time::Instant;

use super::deferred::Deferred;
use super::error_log::UNKNOWN_PID;
use super::journal_sync;
use super::lifecycle::Database;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::{Storage, Wal};
use super::write_tracker::WriteTracker;
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::{Errno, Handle, Reply};
use litefs_py_logic::gate::{Event, Hold, Phase, Tail};

/// Handles a sync of the WAL. With `synchronous=FULL`, SQLite syncs before it makes the transaction visible
/// (`walFrames`, wal.c). So a pending COMMIT that waits here is as safe as any other.
pub fn wal_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    database.with_state(|state, deferred| {
        if let Err(errno) = check_commit_was_recognised(&database.storage, state, handle) {
            return deferred.answer(reply, Err(errno));
        }
        // This comes first, so that the gate does not make the writer of a group keep its lock.
        if database.has_group_commit() {
            return deferred.answer(reply, Ok(()));
        }
        let writer = writer_of_tail_commit(state, handle);
        let is_tail_refused = state.gate.tail.needs_undo();
        if writer.is_some() && !is_tail_refused {
            // The gate then keeps the write lock until the verdict, even if the writer dies.
            database.step_gate(state, Event::WriterSyncs, deferred);
        }
        let pid = writer.map(|hold| hold.pid).filter(|pid| *pid != UNKNOWN_PID);
        wait_for_tail(database, state, pid, reply, deferred);
    });
}

/// Handles a sync of the database file.
pub fn database_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    if !database.is_wal() {
        return journal_sync::wait_for_quorum(database, handle, reply);
    }
    let unknown_pid = None;
    database.with_state(|state, deferred| {
        wait_for_tail(database, state, unknown_pid, reply, deferred);
    });
}

/// The holder of the write lock, if its commit is in the tail and the sync through `handle` is its own. The sync could
/// also come from another connection that is about to checkpoint.
fn writer_of_tail_commit(state: &State, handle: Handle) -> Option<Hold> {
    let hold = state.gate.hold.filter(Hold::has_pending_commit)?;
    match state.transaction.as_ref()?.wal_handle {
        Some(writer_handle) => (writer_handle == handle).then_some(hold),
        // After a restart of the daemon, the writer's handle is not known, and any sync may be the writer's.
        None => Some(hold),
    }
}

/// Replies as the table above says. It replies `EIO` also if a timeout passes, or if the calling process is killed. `pid`
/// is `None` if the daemon does not know that process.
fn wait_for_tail(
    database: &Arc<Database>,
    state: &State,
    pid: Option<u32>,
    reply: Reply<()>,
    deferred: &mut Deferred,
) {
    if state.gate.tail == Tail::Empty || database.has_group_commit() {
        return deferred.answer(reply, Ok(()));
    }
    let shared = &database.shared;
    // This sends the application's write-behind commits to the log at once, and returns the future of their verdict.
    let Some(verdict) = shared.pending.flush_commits_preceding(database.name.as_str().as_bytes())
    else {
        // No commit is queued, so nothing can confirm the tail.
        return deferred.answer(reply, Err(Errno(libc::EIO)));
    };
    let is_tail_refused = state.gate.tail.needs_undo();
    if is_tail_refused {
        return deferred.answer(reply, Err(Errno(libc::EIO)));
    }
    let settings = shared.settings.current();
    let limit = match pid {
        // The daemon would not notice that an unknown process is killed. So it needs a timeout even if the operator has
        // set no `commit_timeout`, and `stall_timeout` has a default for that.
        None => WaitLimit::after(settings.stall_timeout()),
        Some(pid) => database.wait_limit(pid, settings.commit_timeout),
    };
    let database = Arc::clone(database);
    let since = Instant::now();
    shared.runtime.spawn(async move {
        let is_committed = tokio::select! {
            biased;
            is_committed = verdict => is_committed,
            () = limit.until_reached() => {
                tracing::warn!(
                    database = %database.name, pid = pid.unwrap_or(UNKNOWN_PID),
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
fn check_commit_was_recognised(
    storage: &Storage,
    state: &mut State,
    handle: Handle,
) -> Result<(), Errno> {
    // Only a sync that is certainly the writer's is checked. Another connection may sync for its checkpoint at any time,
    // even while the writer's frame is half written.
    let Some(OpenTransaction { tracker: WriteTracker::Wal(capture), .. }) =
        state.transaction.as_ref().filter(|transaction| transaction.wal_handle == Some(handle))
    else {
        return Ok(());
    };
    let Some(hold) = state.gate.hold.filter(|hold| hold.phase == Phase::Writing) else {
        return Ok(());
    };
    let files = storage.files()?;
    // A WAL that cannot be read is treated like an unrecognised commit.
    if matches!(capture.has_unrecognised_commit(&Wal(files.wal())), Ok(false)) {
        return Ok(());
    }
    storage.error_log().refusal(
        "sync of the WAL",
        hold.pid,
        "the program has written a commit that the daemon does not recognise, so its COMMIT fails; \
         please report this with the program's version of SQLite",
    );
    // All further writes of this transaction fail.
    state.gate.doom_in_any_phase();
    Err(Errno(libc::EIO))
}
