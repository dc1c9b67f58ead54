//! Tracks the transactions of an application that has the database to itself, as with `PRAGMA locking_mode=EXCLUSIVE`.
//!
//! Normally, the daemon sees each transaction begin and end by SQLite's write lock. Under such *exclusive use*, the
//! application takes its locks once and makes many transactions in that one *hold* of the lock. No lock request
//! announces them, so their boundaries are inferred from the writes. The application may also keep its wal-index in its
//! own memory, and the daemon then has to update the shared one for it.
//!
//! The handlers of writes and of failed COMMITs call these functions with the database's mutex held. They replace the
//! [`OpenTransaction`], and tell the *gate*, the state machine that has the database's locks.

use super::open_transaction::{JournalTracker, OpenTransaction, WriteTracker};
use super::state::State;
use super::storage::Storage;
use super::withheld::CommitStage;
use crate::file_api::{Errno, FileKind, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::capture::JournalCapture;
use litefs_py_logic::gate::Phase;
use litefs_py_logic::sqlite::locks;

/// Begins another transaction under the same hold, after one that was committed. `file` is the file whose lock a
/// transaction of that kind would take: the wal-index in WAL mode, or the database with a rollback journal.
pub fn begin_next(storage: &Storage, state: &mut State, file: LockFile) -> Result<(), Errno> {
    let tracker = match state.transaction.as_ref().map(|transaction| &transaction.tracker) {
        // The application may not have brought the wal-index up to date yet.
        Some(WriteTracker::Wal(capture)) if file == LockFile::Shm => {
            WriteTracker::Wal(capture.next())
        }
        _ => WriteTracker::begin(storage, file)?,
    };
    state.gate.next_transaction(file);
    track_next_transaction(storage, state, tracker);
    Ok(())
}

/// Replaces the open transaction with a new one, which keeps what is known about the writer.
fn track_next_transaction(storage: &Storage, state: &mut State, tracker: WriteTracker) {
    // The application has its own wal-index if it has switched to WAL mode itself, or had one before.
    let turned = matches!(
        (state.transaction.as_ref().map(|transaction| &transaction.tracker), &tracker),
        (Some(WriteTracker::Journal(_)), WriteTracker::Wal(_))
    );
    let transaction = state.transaction.take();
    let has_own_index = turned || transaction.as_ref().is_some_and(|before| before.has_own_index);
    let writes_as = transaction.as_ref().and_then(|before| before.writes_as);
    let stage = transaction
        .map(|before| before.stage)
        .filter(CommitStage::is_inherited)
        .unwrap_or_default();
    let next = OpenTransaction::new(storage.store().head(), tracker);
    state.transaction =
        Some(OpenTransaction { writes_as, has_own_index, is_next: true, stage, ..next });
    // Without this record, the next daemon would mistake the new transaction for the committed one.
    state.record_for_restart(storage);
}

/// How a transaction has ended without a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TransactionEnd {
    /// The transaction has changed nothing, and its journal has ended.
    Unchanged,
    /// Its COMMIT has failed, so the application plays its journal back first.
    Failed,
}

/// Starts over from the committed state when a transaction has ended without a commit. It does nothing unless the
/// writer has exclusive use.
pub fn start_over(storage: &Storage, state: &mut State, ending: TransactionEnd) {
    let has_journal = ending == TransactionEnd::Failed;
    let hold = state.gate.hold;
    let Some(hold) = hold.filter(|hold| hold.phase == Phase::Writing) else { return };
    if !state.gate.writes_alone(&hold) {
        return;
    }
    let tracker = if hold.has_journal() && !has_journal {
        let capture = JournalCapture::begin(storage.shape(), &[]);
        Ok(WriteTracker::Journal(JournalTracker { capture, dirty: false }))
    } else {
        WriteTracker::begin(storage, hold.file)
    };
    match tracker {
        Ok(mut tracker) => {
            // The failed transaction's pages are still in the overlay until its journal is played back.
            if has_journal
                && let WriteTracker::Journal(next) = &mut tracker
                && let Some(OpenTransaction { tracker: WriteTracker::Journal(failed), .. }) =
                    &mut state.transaction
            {
                next.capture.take_writes_of(&mut failed.capture);
            }
            track_next_transaction(storage, state, tracker);
        }
        // The writes cannot be tracked, so all further ones fail.
        Err(_) => state.gate.doom_writer(),
    }
}

/// Truncates the WAL to nothing, after the application has checkpointed all of it.
pub fn empty_wal(storage: &Storage, state: &mut State) -> Result<(), Errno> {
    let has_own_index =
        state.transaction.as_ref().is_some_and(|transaction| transaction.has_own_index);
    let indexed =
        if has_own_index { storage.store().exclusive_use().forget_frames() } else { Ok(()) };
    indexed.map_err(|error| storage.log().errno(&error))?;
    storage.set_len(FileKind::Wal, 0)?;
    let tracker = WriteTracker::begin(storage, LockFile::Shm)?;
    state.gate.next_transaction(LockFile::Shm);
    track_next_transaction(storage, state, tracker);
    Ok(())
}

/// Returns a request for the write lock that an application needs but will not ask for, if there is such an
/// application.
///
/// It has locked the database to remove the WAL, which concerns only this node and needs no cluster-wide lock. It keeps
/// that lock because of `locking_mode=EXCLUSIVE`, and then begins to write with a journal.
pub fn implicit_write_lock(state: &State) -> Option<LockRequest> {
    let (owner, pid) = state.gate.locks().exclusive_user()?;
    if state.gate.hold.is_some() || state.journal_choice.reader_without_wal() != Some(owner) {
        return None;
    }
    let handle = state.handles.database_handle_of(owner)?;
    let range = ByteRange { start: locks::RESERVED, end: locks::RESERVED };
    let file = LockFile::Database;
    let kind = LockKind::Exclusive;
    Some(LockRequest { handle, owner, pid, file, range, kind, wait: true })
}

/// Notes that a writer with exclusive use has no wal-index of its own after all, if this request locks the shared one.
pub fn note_shared_index(state: &mut State, request: LockRequest) {
    if let Some(transaction) =
        state.transaction.as_mut().filter(|transaction| transaction.has_own_index)
        && request.file == LockFile::Shm
        && state.gate.locks().is_exclusive_user(request.owner)
    {
        transaction.has_own_index = false;
    }
}

/// Lets the application continue after it has removed the WAL. SQLite does that when the last connection closes, and
/// when a program leaves WAL mode. Only its next operation tells the two apart ([`super::journal_mode`]).
pub fn continue_after_wal(storage: &Storage, state: &mut State, owner: Owner) -> Result<(), Errno> {
    if !state.gate.locks().is_exclusive_user(owner) {
        // The application was killed meanwhile.
        return Ok(());
    }
    state.suspend_wal(storage, Some(owner)).map_err(|error| storage.log().errno(&error))?;
    let writes = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
    // The writer needs no further lock to continue with a journal, so its next transaction begins here.
    if writes { begin_next(storage, state, LockFile::Database) } else { Ok(()) }
}
