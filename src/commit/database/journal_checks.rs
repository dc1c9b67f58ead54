//! Decides whether a program may change the rollback journal or the database file, in a transaction with such a journal.
//!
//! The daemon can replicate only what SQLite writes under its write lock, so any other change is refused. The allowed ones
//! go to the transaction's *capture* ([`litefs_py_logic::capture`]), which finds the changed pages and the operation that
//! commits them. A writer whose changes make no sense is *doomed*: it gets `EIO` until it releases the lock.
//!
//! The caller holds the database's mutex. The *gate* is the state machine with the database's locks, and its `hold`
//! describes the holder of the write lock.

use super::error_log::UNKNOWN_PID;
use super::exclusive_use;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::Storage;
use super::withheld::JournalOperation;
use super::write_tracker::WriteTracker;
use crate::file_api::{Errno, Handle};
use litefs_py_logic::capture::{JournalCapture, JournalEvent, Refusal};
use litefs_py_logic::gate::{Hold, Phase};
use litefs_py_store::JournalMode;

/// Checks that the journal may be changed, and returns the hold. It fails with `EACCES` unless an application has the
/// write lock for a transaction with a rollback journal, and with `EIO` if that transaction is doomed or undecided.
pub fn check_journal_access(state: &State) -> Result<&Hold, Errno> {
    let hold = state.gate.hold.as_ref();
    let hold = hold.filter(|hold| hold.has_journal() && hold.application().is_some());
    match hold {
        None => Err(Errno(libc::EACCES)),
        Some(hold) if hold.may_write() => Ok(hold),
        Some(_) => Err(Errno(libc::EIO)),
    }
}

/// Checks that this handle may change the database file in a transaction with a rollback journal, and returns the phase
/// of that transaction. The handle must be the one through which an application has taken RESERVED.
pub fn check_database_access(
    storage: &Storage,
    state: &State,
    handle: Option<Handle>,
) -> Result<Phase, Errno> {
    let hold = state.gate.hold.as_ref().filter(|hold| {
        state.gate.locks().is_reserved()
            && hold.has_journal()
            && hold.application().is_some()
            && handle == Some(hold.handle)
    });
    let Some(hold) = hold else {
        storage.error_log().refusal(
            "write without the write lock",
            UNKNOWN_PID,
            "only SQLite writes here, and it locks first; cp, dd and mv cannot be followed. \
                 Copy a database in with SQLite's .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    };
    if hold.may_write() { Ok(hold.phase) } else { Err(Errno(libc::EIO)) }
}

/// Checks an operation on the rollback journal, and returns what it means for the transaction.
pub fn track_journal_operation(
    storage: &Storage,
    state: &mut State,
    operation: &JournalOperation,
) -> Result<JournalEvent, Errno> {
    let phase = check_journal_access(state)?.phase;
    if matches!(phase, Phase::Committed { .. }) {
        // After the commit point, an unlink or a truncation only cleans up, and a write begins the next transaction.
        let is_write = matches!(operation, JournalOperation::Write { .. });
        if !is_write {
            return Ok(JournalEvent::Pass);
        }
        exclusive_use::begin_after_commit(storage, state, JournalMode::Rollback)?;
    }
    let Some(OpenTransaction { tracker: WriteTracker::Journal(tracker), .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    Ok(match operation {
        JournalOperation::Write { offset, data } => tracker.capture.journal_write(*offset, data),
        JournalOperation::Truncate(len) => tracker.capture.journal_truncate(*len),
        JournalOperation::Unlink => tracker.capture.journal_unlink(),
        JournalOperation::NoJournal => JournalEvent::Pass,
    })
}

/// Passes a change of the database file to the capture of a transaction with a rollback journal.
pub fn track_database_change(
    storage: &Storage,
    state: &mut State,
    pass_to_capture: impl FnOnce(&mut JournalCapture) -> JournalEvent,
) -> Result<(), Errno> {
    let Some(OpenTransaction { tracker: WriteTracker::Journal(tracker), .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    if let JournalEvent::Refuse(reason) = pass_to_capture(&mut tracker.capture) {
        return Err(refuse_writer(storage, state, &reason));
    }
    tracker.has_changed_pages = true;
    Ok(())
}

/// Logs why the capture has refused an operation, dooms the writer and returns `EIO`. Any further write would be based
/// on pages that no other node has.
pub fn refuse_writer(storage: &Storage, state: &mut State, reason: &Refusal) -> Errno {
    let holder = state.gate.hold.as_ref().map(|hold| hold.pid);
    // The kind is only the label under which the refusal is logged and rate-limited.
    let kind = if holder.is_some() { "rollback journal" } else { "journal" };
    let pid = holder.unwrap_or(UNKNOWN_PID);
    storage.error_log().refusal(kind, pid, &reason.to_string());
    state.gate.doom_in_any_phase();
    Errno(libc::EIO)
}
