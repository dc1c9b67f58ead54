//! Tracks the transactions of an application that has the database to itself, as with `PRAGMA locking_mode=EXCLUSIVE`.
//!
//! Normally, the daemon sees each transaction begin and end by SQLite's write lock. Under such *exclusive use*, the
//! application takes its locks once and makes many transactions without unlocking. No lock request announces them, so
//! the handlers of its file operations call the functions here, with the database's mutex held:
//!
//! - [`begin_next`], at the first write after a commit.
//! - [`start_over`], when a transaction has ended without a commit.
//! - [`empty_wal`] and [`continue_after_wal`], when the application truncates or removes the WAL.
//!
//! Each replaces the [`OpenTransaction`], whose [`WriteTracker`] works out from the writes which pages change and which
//! operation commits them. The *gate* is the state machine that has the database's locks, and its `hold` describes the
//! holder of the write lock.
//!
//! Under exclusive use, SQLite may also keep the wal-index in its own memory (`has_own_index`). The daemon then has to
//! update the shared one, the `-shm` file, on the application's behalf.

use super::open_transaction::{JournalTracker, OpenTransaction, WriteTracker};
use super::state::State;
use super::storage::Storage;
use super::withheld::CommitStage;
use crate::file_api::{Errno, FileKind, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::capture::JournalCapture;
use litefs_py_logic::gate::Phase;
use litefs_py_logic::sqlite::locks;

/// Begins another transaction after a committed one, while the writer keeps its lock. `file` stands for the journal mode
/// of the new transaction: `Shm` for WAL mode and `Database` for a rollback journal, as that file has the write lock.
pub fn begin_next(storage: &Storage, state: &mut State, file: LockFile) -> Result<(), Errno> {
    let tracker = match state.transaction.as_ref().map(|transaction| &transaction.tracker) {
        // A new tracker would read the WAL's end from the wal-index, which the application may not have updated yet.
        // So the tracker continues from the previous transaction's end.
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
    // An application that switches to WAL mode during its exclusive use keeps the wal-index in its own memory.
    let switches_to_wal = matches!(
        (state.transaction.as_ref().map(|transaction| &transaction.tracker), &tracker),
        (Some(WriteTracker::Journal(_)), WriteTracker::Wal(_))
    );
    let previous = state.transaction.take();
    let has_own_index =
        switches_to_wal || previous.as_ref().is_some_and(|previous| previous.has_own_index);
    // This is the lock owner that the kernel reports for the application's writes.
    let writes_as = previous.as_ref().and_then(|previous| previous.writes_as);
    // A COMMIT that the previous daemon proposed before a restart still has to be finished, so its stage is kept.
    let stage = previous
        .map(|previous| previous.stage)
        .filter(CommitStage::is_inherited)
        .unwrap_or_default();
    let next = OpenTransaction::new(storage.store().head(), tracker);
    state.transaction =
        Some(OpenTransaction { writes_as, has_own_index, reuses_lock: true, stage, ..next });
    // Without this, a restarted daemon would mistake the new transaction for the committed one.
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
    let has_failed = ending == TransactionEnd::Failed;
    // In any other phase, the gate does not let the writer continue.
    let Some(hold) = state.gate.hold.filter(|hold| hold.phase == Phase::Writing) else { return };
    let has_exclusive_use = state.gate.writes_alone(&hold);
    if !has_exclusive_use {
        return;
    }
    let tracker = if hold.has_journal() && !has_failed {
        // The old journal and its pages are only removed after this call. So the tracker must not read them, and begins
        // as if there were no journal and no changed page.
        let no_journal_header = [];
        let capture = JournalCapture::begin(storage.shape(), &no_journal_header);
        Ok(WriteTracker::Journal(JournalTracker { capture, dirty: false }))
    } else {
        WriteTracker::begin(storage, hold.file)
    };
    match tracker {
        Ok(mut tracker) => {
            // The failed transaction's pages are still in the overlay, where uncommitted pages wait. The playback of its
            // journal does not undo all of them, so they count as writes of the next transaction.
            if has_failed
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
    if has_own_index {
        // The application has emptied only its own wal-index, so the daemon empties the shared one.
        storage
            .store()
            .exclusive_use()
            .forget_frames()
            .map_err(|error| storage.log().errno(&error))?;
    }
    storage.set_len(FileKind::Wal, 0)?;
    let tracker = WriteTracker::begin(storage, LockFile::Shm)?;
    state.gate.next_transaction(LockFile::Shm);
    track_next_transaction(storage, state, tracker);
    Ok(())
}

/// Returns a request for the write lock on behalf of an application that needs that lock but will not ask for it.
/// Returns `None` if there is no such application.
///
/// This happens when an application leaves WAL mode under `locking_mode=EXCLUSIVE`. It locks the database exclusively to
/// remove the WAL. That concerns only this node, so the daemon grants it without the cluster-wide write lock. SQLite
/// then keeps its exclusive lock, and begins to write with a journal without any further request.
pub fn implicit_write_lock(state: &State) -> Option<LockRequest> {
    let (owner, pid) = state.gate.locks().exclusive_user()?;
    let has_removed_wal = state.journal_choice.reader_without_wal() == Some(owner);
    if state.gate.hold.is_some() || !has_removed_wal {
        return None;
    }
    let handle = state.handles.database_handle_of(owner)?;
    let range = ByteRange { start: locks::RESERVED, end: locks::RESERVED };
    let file = LockFile::Database;
    let kind = LockKind::Exclusive;
    Some(LockRequest { handle, owner, pid, file, range, kind, wait: true })
}

/// Clears `has_own_index` if the writer with exclusive use locks the `-shm` file. Such a lock shows that it uses the
/// shared wal-index after all.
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
    // Until the application unlocks, it uses the file without a WAL, although the header says WAL.
    state.suspend_wal(storage, Some(owner)).map_err(|error| storage.log().errno(&error))?;
    let has_write_lock = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
    // The writer needs no further lock to continue with a journal, so its next transaction begins here.
    if has_write_lock { begin_next(storage, state, LockFile::Database) } else { Ok(()) }
}
