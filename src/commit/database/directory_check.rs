//! Stops a connection that sees the database file without its directory.
//!
//! If only the file is bound into a container, SQLite there makes a WAL of its own, and its commits reach no node. To
//! detect that, the daemon uses the fact that SQLite looks for a journal or a WAL beside the file after each SHARED lock.
//! In WAL mode, a process is *unproven* from that lock until the mount has seen such a lookup. It is refused as follows:
//!
//! | Call of the unproven process | Answer |
//! |---|---|
//! | `fstat`, with which SQLite begins to read | It waits for the lookup, and gets `EIO` without one ([`await_proof`]). |
//! | `read`, if the process is in another PID namespace | `EPERM` ([`check_read`]) |
//! | `write` and `ftruncate` | `EPERM` ([`check_write`]) |

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::deferred::Deferred;
use super::error_log::UNKNOWN_PID;
use super::lifecycle::Database;
use super::state::State;
use crate::file_api::{DatabaseFiles, Errno, Handle, LockRequest, Reply};
use litefs_py_logic::life_cycle::Evidence;

/// How often [`await_proof`] checks whether a process has looked beside the database file.
const PROOF_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Answers when the process is no longer unproven, or with `EIO` at the deadline.
pub fn await_proof(database: &Database, pid: u32, deadline: Instant, reply: Reply<()>) {
    if !database.unproven_processes().contains(&pid) {
        reply(Ok(()));
    } else if Instant::now() >= deadline {
        database.storage.error_log().missing_directory(pid);
        reply(Err(Errno(libc::EIO)));
    } else {
        database
            .run_after(PROOF_POLL_INTERVAL, move |this| await_proof(this, pid, deadline, reply));
    }
}

/// Refuses a read of the database file by an unproven process whose id the mount cannot see. Any other is stopped at
/// `fstat` instead, because a failed read of a mapping would kill it.
pub fn check_read(database: &Database, handle: Handle) -> Result<(), Errno> {
    match unproven_process(database, handle) {
        Some(UNKNOWN_PID) => Err(refuse(database, UNKNOWN_PID)),
        _ => Ok(()),
    }
}

/// Refuses a change of the database file by an unproven process. Such a connection writes if it finds a journal of its
/// own to roll back (`hasHotJournal`, pager.c).
pub fn check_write(database: &Database, handle: Handle) -> Result<(), Errno> {
    unproven_process(database, handle).map_or(Ok(()), |pid| Err(refuse(database, pid)))
}

/// Answers a granted SHARED lock on the database file.
///
/// For an unproven process in another PID namespace, the first page is dropped from the kernel's cache before the answer,
/// so that its next read reaches [`check_read`].
pub fn answer_reader(
    database: &Arc<Database>,
    state: &mut State,
    request: LockRequest,
    reply: Reply<()>,
    deferred: &mut Deferred,
) {
    if !database.is_wal() {
        // With a rollback journal, no proof is needed.
        state.handles.note_evidence(request.handle, Evidence::ReadsWithJournal);
    }
    let unproven_pid = state.handles.unproven_reader(state.gate.locks(), request.handle);
    if unproven_pid != Some(UNKNOWN_PID) {
        return deferred.answer(reply, Ok(()));
    }
    // This must not run on a FUSE worker, or the kernel and the worker would wait for each other.
    deferred.task(database, move |database| {
        // Invalidating the first byte drops the first page.
        database.storage.kernel_cache().invalidate(0, 1);
        reply(Ok(()));
    });
}

/// The id of the process that reads through this handle, if it is unproven.
fn unproven_process(database: &Database, handle: Handle) -> Option<u32> {
    if !database.is_wal() {
        return None;
    }
    let state = database.state.lock();
    state.handles.unproven_reader(state.gate.locks(), handle)
}

fn refuse(database: &Database, pid: u32) -> Errno {
    database.storage.error_log().missing_directory(pid);
    // After a read that fails with EIO, SQLite would report a malformed database (`unixRead`, `os_unix.c`).
    Errno(libc::EPERM)
}
