//! Handles an application's `fsync` of a database file that has a rollback journal.
//!
//! SQLite syncs the database file, and then commits by unlinking the journal. That unlink waits for the Raft log, and the
//! kernel keeps the directory locked meanwhile. So during an outage, the COMMIT waits in the sync instead, where it blocks
//! nobody else. The sync always succeeds, because the unlink decides the outcome.

use std::sync::Arc;

use super::error_log::UNKNOWN_PID;
use super::first_page::changes_anything;
use super::lifecycle::Database;
use super::write_tracker::WriteTracker;
use crate::file_api::{Handle, Reply};
use litefs_py_logic::capture::JournalEvent;
use litefs_py_logic::gate::Phase;

/// Replies when a quorum answers, if the sync is a part of a COMMIT, and otherwise at once.
pub fn wait_for_quorum(database: &Arc<Database>, handle: Handle, reply: Reply<()>) {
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
    let state = database.state.lock();
    let hold = state.gate.hold.filter(|hold| hold.handle == handle && hold.pid != UNKNOWN_PID)?;
    let WriteTracker::Journal(tracker) = &state.transaction.as_ref()?.tracker else { return None };
    // This asks what the end of the journal would mean if it came now.
    let JournalEvent::CommitPoint(commit) = tracker.capture.event_at_end() else { return None };
    let commits =
        hold.phase == Phase::Writing && changes_anything(&database.store, &commit).ok()?;
    commits.then_some(hold.pid)
}
