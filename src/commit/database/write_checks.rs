//! Decides whether an application may make a write or a truncation, and passes it on to its transaction's capture.
//!
//! The daemon can replicate only what SQLite writes under its locks, so any other write is refused with `EPERM` or
//! `EACCES`. The *capture* ([`litefs_py_logic::capture`]) follows the allowed writes, and finds the changed pages and
//! the *commit point*, the operation that completes the transaction. A writer whose writes make no sense is *doomed*:
//! it gets `EIO` until it releases the lock.
//!
//! The *gate* is the state machine with the database's locks, and its `hold` describes the holder of the write lock. An
//! application *writes alone* if it has the database to itself (`locking_mode=EXCLUSIVE`).
//!
//! The handlers of writes call these functions with the database's mutex held. Nothing here answers a request or
//! proposes a transaction.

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
    let alone = state.gate.hold.filter(|hold| state.gate.writes_alone(hold));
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
    // This says whether a transaction has already been committed under the same lock.
    let committed = match phase {
        Some(Phase::Writing) => false,
        // The previous daemon had withheld this write, and the kernel sends it again.
        Some(Phase::Committing) if stage.is_inherited() => false,
        Some(Phase::Committed { .. } | Phase::Pending) => true,
        // A writer whose transaction is undecided or has failed gets errors until it releases the lock.
        _ => return Err(Errno(libc::EIO)),
    };
    let files = storage.store().files().map_err(|error| storage.log().errno(&error))?;
    let wal = Wal(files.wal());
    if alone.is_some() {
        capture.writer_is_alone();
    }
    match capture.write(&wal, offset, data) {
        // A writer that is alone keeps its lock, so this write is the only sign that its next transaction has begun.
        Err(CaptureError::SecondTransaction { .. }) if committed && alone.is_some() => {
            exclusive_use::begin_next(storage, state, LockFile::Shm)?;
            track_wal_write(storage, state, writer, offset, data)
        }
        Ok(event) if has_own_index && offset < HEADER_SIZE as u64 => {
            // The application restarts the WAL, and is about to overwrite frames that the wal-index refers to.
            let indexed = storage.store().exclusive_use().index_for_application(capture.tip());
            indexed.map(|()| event).map_err(|error| storage.log().errno(&error))
        }
        Ok(WalEvent::CommitPoint(_)) if committed => {
            // Others make at most one transaction under one lock, or the log would not know what the second is based
            // on.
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

/// Returns the process that holds the WAL's write lock, if the write comes from it. The writer may be the lock's owner,
/// or an owner of open-file locks in the same process. SQLite's own locks do not tell connections apart any further.
fn wal_writer(state: &mut State, writer: Writer<'_>) -> Option<u32> {
    let hold = state.gate.hold.as_ref().filter(|hold| !hold.has_journal())?;
    let transaction = state.transaction.as_mut()?;
    // If one of the two owners is unknown, they cannot be compared. The write is then refused only if it names an owner
    // while the daemon itself holds the lock.
    let (Some(holder), Some(owner)) = (hold.application(), writer.owner) else {
        let is_same = hold.application().is_some() || writer.owner.is_none();
        return is_same.then_some(hold.pid);
    };
    if owner == holder || transaction.writes_as == Some(owner) {
        return Some(hold.pid);
    }
    let is_same = (writer.pid)() == hold.pid;
    if is_same {
        transaction.writes_as = Some(owner);
    }
    is_same.then_some(hold.pid)
}

/// Passes an operation on the rollback journal to the capture, by calling `event`. Returns what the operation means,
/// and the writer's process id. `end` describes any write as `Zero`.
pub fn track_journal_operation(
    storage: &Storage,
    state: &mut State,
    end: &JournalEnd,
    event: impl FnOnce(&mut JournalCapture, &JournalEnd) -> JournalEvent,
) -> Result<(JournalEvent, u32), Errno> {
    let Hold { phase, pid, .. } = *journal_hold(state)?;
    if matches!(phase, Phase::Committed { .. }) {
        // An unlink or truncation after the commit point is not a second commit. A write begins the next
        // transaction.
        if !matches!(end, JournalEnd::Zero { .. }) {
            return Ok((JournalEvent::Pass, pid));
        }
        exclusive_use::begin_next(storage, state, LockFile::Database)?;
    }
    let Some(OpenTransaction { tracker: WriteTracker::Journal(tracker), .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    Ok((event(&mut tracker.capture, end), pid))
}

/// Passes a change of the database file to the capture of a transaction with a rollback journal.
pub fn track_database_change(
    storage: &Storage,
    state: &mut State,
    event: impl FnOnce(&mut JournalCapture) -> JournalEvent,
) -> Result<(), Errno> {
    let Some(OpenTransaction { tracker: WriteTracker::Journal(tracker), .. }) =
        &mut state.transaction
    else {
        return Err(Errno(libc::EIO));
    };
    if let JournalEvent::Refuse(reason) = event(&mut tracker.capture) {
        return Err(refuse_writer(storage, state, 0, &reason));
    }
    tracker.dirty = true;
    Ok(())
}

/// Logs why the capture has refused an operation, dooms the writer and returns `EIO`. Any further write would be based
/// on pages that no other node has. `pid` is logged if nobody holds the lock.
pub fn refuse_writer(storage: &Storage, state: &mut State, pid: u32, reason: &Refusal) -> Errno {
    let holder = state.gate.hold.as_ref().map(|hold| hold.pid);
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
    if !state.gate.locks().app_checkpoints() {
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

/// Fails an application's checkpoint while the daemon reads the files without locks, which it has to do beside an
/// application that has the database to itself.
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
        if has_own_index { storage.store().exclusive_use().all_is_copied() } else { Ok(()) };
    indexed.map_err(|error| storage.log().errno(&error))
}

/// Checks that this handle may write to the database file with a rollback journal, and returns its transaction's phase.
pub fn journal_writer(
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

/// Returns the hold of the application that writes with a rollback journal, if it may continue.
pub fn journal_hold(state: &State) -> Result<&Hold, Errno> {
    let hold = state.gate.hold.as_ref();
    let hold = hold.filter(|hold| hold.has_journal() && hold.application().is_some());
    match hold {
        None => Err(Errno(libc::EACCES)),
        Some(hold) if hold.may_write() => Ok(hold),
        Some(_) => Err(Errno(libc::EIO)),
    }
}
