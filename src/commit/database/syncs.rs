//! Handles an application's `fsync` of the WAL or the database file.
//!
//! It syncs no file, because durability comes from the Raft log and the daemon's own syncs. But SQLite reports the
//! result of a sync as that of its COMMIT, so a sync is a place where a COMMIT can wait or fail.
//!
//! With write-behind or group commit, a commit is *pending*: it is written to the WAL before the log has accepted or
//! refused it, which is the *verdict*. The frames of the pending commits are the *tail* of the WAL.
//!
//! | Mode | Synced file | What the sync does |
//! |---|---|---|
//! | WAL, without a tail | Either | It succeeds at once. |
//! | WAL, with a group commit | Either | It succeeds at once. Those writers wait for their verdict after they unlock. |
//! | WAL, with write-behind | Either | It waits for the verdict, and fails if that is a refusal. |
//! | Rollback journal | Database | As a part of a COMMIT, it waits until a quorum answers. |
//!
//! Without the wait of the third row, a COMMIT with `synchronous=FULL` would return, and could be lost with its machine.
//!
//! The *gate* is the state machine with the database's locks, and its `hold` describes the holder of the write lock.
//! Replies go into `deferred`, which sends them when the database's mutex is released.

use std::sync::Arc;
use std::time::Instant;

use super::deferred::Deferred;
use super::error_log::UNKNOWN_PID;
use super::lifecycle::Database;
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
        if database.has_group_commit() {
            return deferred.answer(reply, Ok(()));
        }
        // The sync comes either from the writer of a pending commit, or from another connection that is about to
        // checkpoint. It counts as the writer's unless the writer is known to use another handle, which is not known after
        // a restart of the daemon.
        let uses_this_handle = |transaction: &OpenTransaction| {
            transaction.wal_handle.is_none_or(|wal_handle| wal_handle == handle)
        };
        let syncing_writer = state.gate.hold.filter(|hold| {
            hold.has_pending_commit() && state.transaction.as_ref().is_some_and(uses_this_handle)
        });
        if syncing_writer.is_some() && !state.gate.tail.needs_undo() {
            // The gate then keeps the write lock until the verdict, even if the writer dies.
            database.step_gate(state, Event::WriterSyncs, deferred);
        }
        let pid = syncing_writer.map(|hold| hold.pid).filter(|pid| *pid != UNKNOWN_PID);
        wait_for_tail(database, state, pid, reply, deferred);
    });
}

/// Answers when the pending commits of write-behind are committed. It answers `EIO` if they are refused, if a timeout
/// passes, or if the calling process is killed. `pid` is `None` if the daemon does not know that process.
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
    // This sends the pending commits at once. If it finds none although the WAL has a tail, nothing can confirm that tail.
    let verdict = shared.pending.flush_commits_preceding(database.name.as_str().as_bytes());
    let verdict = match verdict {
        Some(verdict) if !state.gate.tail.needs_undo() => verdict,
        _ => return deferred.answer(reply, Err(Errno(libc::EIO))),
    };
    let settings = shared.settings.current();
    let limit = match pid {
        // The daemon would not notice that an unknown process is killed, so it must not wait without a timeout.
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
fn check_recognised(storage: &Storage, state: &mut State, handle: Handle) -> Result<(), Errno> {
    // Only the writer's own sync is checked. Another connection may sync for its checkpoint at any moment, even while
    // the writer's frame is half written.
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

/// Handles a sync of the database file. In WAL mode, it waits for the pending commits.
///
/// With a rollback journal, SQLite syncs the database file and then commits by unlinking the journal. That unlink waits
/// for the verdict, and the kernel keeps the directory locked meanwhile. So during an outage, the COMMIT waits here
/// until a quorum answers again, where it blocks nobody else. The sync then always succeeds, because the unlink decides
/// the outcome.
pub fn database_sync(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
    if database.is_wal() {
        return database.with_state(|state, deferred| {
            wait_for_tail(database, state, None, reply, deferred);
        });
    }
    let shared = &database.shared;
    // With a `commit_timeout`, the unlink has a short timeout and blocks nobody for long. `is_fresh` means that a quorum
    // has answered just now.
    if shared.settings.current().commit_timeout.is_some() || shared.contact().is_fresh() {
        return reply(Ok(()));
    }
    let Some(pid) = committing_process(database, handle) else { return reply(Ok(())) };
    let no_timeout = None;
    let limit = database.wait_limit(pid, no_timeout);
    let shared_for_task = Arc::clone(shared);
    shared.runtime.spawn(async move {
        tokio::select! {
            biased;
            () = shared_for_task.contact().until_confirmed() => {}
            () = limit.until_killed() => {}
        }
        reply(Ok(()));
    });
}

/// The process that syncs this handle as a part of its COMMIT with a rollback journal. It is `None` for a ROLLBACK,
/// which syncs too but needs no quorum, and for an [unknown process](UNKNOWN_PID).
fn committing_process(database: &Database, handle: Handle) -> Option<u32> {
    let state = database.monitor.lock();
    let hold = state.gate.hold.filter(|hold| hold.handle == handle && hold.pid != UNKNOWN_PID)?;
    let WriteTracker::Journal(tracker) = &state.transaction.as_ref()?.tracker else { return None };
    // This asks what the end of the journal would mean if it came now.
    let JournalEvent::CommitPoint(commit) = tracker.capture.event_at_end() else { return None };
    let commits =
        hold.phase == Phase::Writing && changes_anything(&database.store, &commit).ok()?;
    commits.then_some(hold.pid)
}
