//! Decides whether an application may make a write or a truncation, and passes it on to its transaction's capture.
//!
//! The daemon can replicate only what SQLite writes under its locks, so any other write is refused with `EPERM` or
//! `EACCES`. The *capture* ([`litefs_py_logic::capture`]) follows the allowed writes, and finds the changed pages and
//! the *commit point*, the operation that completes the transaction. A writer whose writes make no sense is *doomed*:
//! it gets `EIO` until it releases the lock.
//!
//! `state.gate` is the state machine with the database's locks. Its `hold` describes the holder of the write lock, with
//! the phase of that program's transaction. Normally one lock covers one transaction. But a program *writes alone* if
//! it has the database to itself (`locking_mode=EXCLUSIVE`). It then keeps the lock, so that only its writes show where
//! the next transaction begins. It may also keep its wal-index in its own memory (`has_own_index`), and the daemon then
//! updates the shared wal-index for it.
//!
//! The handlers of writes call these functions with the database's mutex held. Nothing here answers a request or
//! proposes a transaction. `log().refuse` logs why an operation is refused, with the pid 0 for an unknown process.

use super::exclusive_use;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::state::State;
use super::storage::{Storage, Wal};
use super::withheld::JournalEnd;
use crate::file_api::{Errno, FileKind, Handle, Writer};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::{CaptureError, JournalCapture, JournalEvent, Refusal, WalEvent};
use litefs_py_logic::gate::{Hold, Phase};
use litefs_py_logic::sqlite::wal::HEADER_SIZE;

/// Checks a write to the WAL, and says whether it is the commit point.
pub fn track_wal_write(
    storage: &Storage,
    state: &mut State,
    writer: Writer<'_>,
    offset: u64,
    data: &[u8],
) -> Result<WalEvent, Errno> {
    let writes_alone = state.gate.hold.is_some_and(|hold| state.gate.writes_alone(&hold));
    let Some(pid) = wal_writer(state, writer) else {
        storage.log().refuse(
            "write without the write lock",
            0,
            "only SQLite writes here, and it locks first; copy a database in with SQLite's \
                 .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    };
    let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
    let Some(OpenTransaction { tracker: WriteTracker::Wal(capture), stage, has_own_index, .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    let has_own_index = *has_own_index;
    // Check the phase, and find out whether a transaction has already been committed under the same lock.
    let has_committed = match phase {
        Some(Phase::Writing) => false,
        // The previous daemon did not answer this write before it restarted, and the kernel sends it again.
        Some(Phase::Committing) if stage.is_inherited() => false,
        // `Pending` is a commit that has been written ahead of the Raft log, as with write-behind.
        Some(Phase::Committed { .. } | Phase::Pending) => true,
        // A writer whose transaction is undecided or has failed gets errors until it releases the lock.
        _ => return Err(Errno(libc::EIO)),
    };

    // Pass the write to the capture, and act on what it means.
    let files = storage.store().files().map_err(|error| storage.log().errno(&error))?;
    let wal = Wal(files.wal());
    if writes_alone {
        capture.set_exclusive_writer();
    }
    match capture.write(&wal, offset, data) {
        // This write begins the next transaction under the same lock, so it is checked again with a new capture.
        Err(CaptureError::SecondTransaction { .. }) if has_committed && writes_alone => {
            exclusive_use::begin_next(storage, state, LockFile::Shm)?;
            track_wal_write(storage, state, writer, offset, data)
        }
        Ok(event) if has_own_index && offset < HEADER_SIZE as u64 => {
            // A new header restarts the WAL. The program is about to overwrite frames that the shared wal-index refers
            // to, so that index is updated first.
            let indexed = storage.store().exclusive_use().index_for_application(capture.tip());
            indexed.map(|()| event).map_err(|error| storage.log().errno(&error))
        }
        Ok(WalEvent::CommitPoint(_)) if has_committed => {
            // A program that shares the database makes at most one transaction under one lock. The log would not know
            // on which state a second one is based.
            tracing::warn!(
                database = %storage.name(),
                "a second transaction under one write lock is refused"
            );
            Err(Errno(libc::EIO))
        }
        Ok(event) => Ok(event),
        Err(error) => {
            tracing::warn!(
                database = %storage.name(), pid, %error,
                "a write to the WAL does not follow SQLite's format; it is refused, and its transaction fails"
            );
            state.gate.doom_writer();
            Err(Errno(libc::EIO))
        }
    }
}

/// Returns the pid of the holder of the WAL's write lock, if the write comes from that process, and otherwise `None`.
///
/// The kernel reports a lock owner with each write. With POSIX locks, it is the owner of the write lock. With open file
/// description locks it differs, so the pids are compared, and the owner is then remembered in `writes_as`.
fn wal_writer(state: &mut State, writer: Writer<'_>) -> Option<u32> {
    let hold = state.gate.hold.as_ref().filter(|hold| !hold.has_journal())?;
    let transaction = state.transaction.as_mut()?;
    let (Some(lock_owner), Some(write_owner)) = (hold.application(), writer.owner) else {
        // The daemon itself holds the lock, or the kernel has reported no owner, so there is nothing to compare. The
        // write is refused only if it has an owner while the daemon holds the lock.
        let is_allowed = hold.application().is_some() || writer.owner.is_none();
        return is_allowed.then_some(hold.pid);
    };
    if write_owner == lock_owner || transaction.writes_as == Some(write_owner) {
        return Some(hold.pid);
    }
    let is_same_process = (writer.pid)() == hold.pid;
    if is_same_process {
        transaction.writes_as = Some(write_owner);
    }
    is_same_process.then_some(hold.pid)
}

/// Checks an operation on the rollback journal, and calls `pass_to_capture` with it. Returns what the operation means,
/// and the writer's process id.
///
/// Each operation on the journal could be its end, so it is described as a [`JournalEnd`]. Any write is a `Zero`, and
/// the capture finds out whether it really zeroes the header.
pub fn track_journal_operation(
    storage: &Storage,
    state: &mut State,
    operation: &JournalEnd,
    pass_to_capture: impl FnOnce(&mut JournalCapture, &JournalEnd) -> JournalEvent,
) -> Result<(JournalEvent, u32), Errno> {
    let Hold { phase, pid, .. } = *check_journal_access(state)?;
    if matches!(phase, Phase::Committed { .. }) {
        // After the commit point, an unlink or a truncation only cleans up, and a write begins the next transaction.
        let is_write = matches!(operation, JournalEnd::Zero { .. });
        if !is_write {
            return Ok((JournalEvent::Pass, pid));
        }
        exclusive_use::begin_next(storage, state, LockFile::Database)?;
    }
    let Some(OpenTransaction { tracker: WriteTracker::Journal(tracker), .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    Ok((pass_to_capture(&mut tracker.capture, operation), pid))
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
        return Err(refuse_writer(storage, state, 0, &reason));
    }
    tracker.dirty = true;
    Ok(())
}

/// Logs why the capture has refused an operation, dooms the writer and returns `EIO`. Any further write would be based
/// on pages that no other node has. The log names the holder of the write lock, or `pid` if there is none.
pub fn refuse_writer(storage: &Storage, state: &mut State, pid: u32, reason: &Refusal) -> Errno {
    let holder = state.gate.hold.as_ref().map(|hold| hold.pid);
    // The kind is only the label under which the refusal is logged and rate-limited.
    let kind = if holder.is_some() { "rollback journal" } else { "journal" };
    let pid = holder.unwrap_or(pid);
    storage.log().refuse(kind, pid, &reason.to_string());
    state.gate.doom_writer();
    Errno(libc::EIO)
}

/// Performs a write to the database file in WAL mode, if the application holds SQLite's checkpoint lock (byte 121).
pub fn checkpoint_write(
    storage: &Storage,
    state: &State,
    offset: u64,
    data: &[u8],
) -> Result<(), Errno> {
    refuse_if_daemon_reads(storage, state)?;
    if !state.gate.locks().is_app_checkpointing() {
        storage.log().refuse(
            "write beside the WAL",
            0,
            "a database in WAL mode is changed through its WAL only; copy a database in with \
                 SQLite's .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    }
    storage.write_bytes(FileKind::Database, offset, data)
}

/// Fails an application's checkpoint while the daemon copies the database without locks, as for a backup. The daemon
/// cannot get a read lock while a program has the database to itself, so the checkpoint would overwrite what it reads.
fn refuse_if_daemon_reads(storage: &Storage, state: &State) -> Result<(), Errno> {
    if !state.gate.locks().is_read_beside() {
        return Ok(());
    }
    storage.log().refuse(
        "checkpoint",
        state.gate.hold.map_or(0, |hold| hold.pid),
        "the daemon copies the database beside a program that has it to itself; commits continue, and \
             the program's next checkpoint does the work",
    );
    Err(Errno(libc::EIO))
}

/// Performs the truncation with which SQLite sets the file's size once it has copied the whole WAL (`walCheckpoint`).
pub fn checkpoint_truncate(storage: &Storage, state: &State, len: u64) -> Result<(), Errno> {
    refuse_if_daemon_reads(storage, state)?;
    storage.set_len(FileKind::Database, len)?;
    let has_own_index =
        state.transaction.as_ref().is_some_and(|transaction| transaction.has_own_index);
    // An application with a wal-index in its own memory does not update the shared one.
    let indexed =
        if has_own_index { storage.store().exclusive_use().mark_backfilled() } else { Ok(()) };
    indexed.map_err(|error| storage.log().errno(&error))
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
        storage.log().refuse(
            "write without the write lock",
            0,
            "only SQLite writes here, and it locks first; cp, dd and mv cannot be followed. \
                 Copy a database in with SQLite's .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    };
    if hold.may_write() { Ok(hold.phase) } else { Err(Errno(libc::EIO)) }
}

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
