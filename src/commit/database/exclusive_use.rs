//! Follows the transactions of a program that has the database to itself, as with `PRAGMA locking_mode=EXCLUSIVE`.
//!
//! Normally, the daemon sees each transaction begin and end by SQLite's write lock. Under such *exclusive use*, the
//! program locks once and never unlocks. So the daemon infers from the file operations where a transaction ends, and
//! calls a function of this file to begin the next one.
//!
//! The caller passes the database's files ([`Storage`]) and the content of its mutex ([`State`]), of which two fields
//! matter here:
//!
//! - `state.transaction` is the [`OpenTransaction`] that is being written. Its [`WriteTracker`] wraps a *capture*,
//!   which finds the changed pages and the commit in the program's writes. Each new transaction gets a new tracker.
//! - `state.gate` is the state machine with the database's locks. Its `hold` describes the holder of the write lock. In
//!   the phase `Writing`, that program has not committed, and may write. `next_transaction` brings a program that has
//!   committed back to that phase, unless another node has written meanwhile.
//!
//! | What the program does | Function | The new tracker |
//! |---|---|---|
//! | It writes again after a commit. | [`begin_after_commit`] | In a WAL, continues where the last one ended |
//! | It ends a transaction without a change. | [`begin_after_unchanged`] | Starts from the committed state |
//! | It gets an error for its COMMIT. | [`begin_after_failure`] | With a rollback journal, inherits the failed writes |
//! | It truncates the WAL after a checkpoint. | [`empty_wal`] | Starts with the empty WAL |
//!
//! The second and third case commit nothing, and so do not call `next_transaction`.
//!
//! The program may keep a *private* wal-index in its own memory (`has_private_index`). The daemon then updates the
//! shared one in the `-shm` file for it, until [`note_shm_lock`] finds that the program uses the shared one itself.

use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::Storage;
use super::withheld::CommitStage;
use super::write_tracker::{JournalTracker, WriteTracker};
use crate::file_api::{Errno, FileKind, LockRequest};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::JournalCapture;
use litefs_py_logic::gate::{Hold, Phase};
use litefs_py_store::JournalMode;

/// Begins another transaction after a committed one. `mode` is the journal mode of the new transaction.
pub fn begin_after_commit(
    storage: &Storage,
    state: &mut State,
    mode: JournalMode,
) -> Result<(), Errno> {
    // The gate knows the mode by the file that has SQLite's write lock.
    let file = match mode {
        JournalMode::Wal => LockFile::Shm,
        JournalMode::Rollback => LockFile::Database,
    };
    let tracker = match state.transaction.as_ref().map(|transaction| &transaction.tracker) {
        // A new tracker would read the WAL's end from the wal-index, which the application may not have updated yet.
        // So the tracker continues from the previous transaction's end.
        Some(WriteTracker::Wal(capture)) if mode == JournalMode::Wal => {
            WriteTracker::Wal(capture.for_next_transaction())
        }
        _ => WriteTracker::begin(storage, file)?,
    };
    state.gate.next_transaction(file);
    replace_transaction(storage, state, tracker);
    Ok(())
}

/// Starts over from the committed state after a transaction that has changed nothing.
pub fn begin_after_unchanged(storage: &Storage, state: &mut State) {
    let Some(hold) = exclusive_writer(state) else { return };
    let tracker = if hold.has_journal() {
        // The old journal and its pages are only removed after this call. So the tracker must not read them, and begins
        // as if there were no journal and no changed page.
        let no_journal_header = [];
        let capture = JournalCapture::begin(storage.committed_size(), &no_journal_header);
        Ok(WriteTracker::Journal(JournalTracker { capture, has_changed_pages: false }))
    } else {
        WriteTracker::begin(storage, hold.file)
    };
    replace_or_fail_writes(storage, state, tracker);
}

/// Starts over from the committed state after a failed COMMIT.
pub fn begin_after_failure(storage: &Storage, state: &mut State) {
    let Some(hold) = exclusive_writer(state) else { return };
    let mut tracker = WriteTracker::begin(storage, hold.file);
    // SQLite plays its journal back now. That does not restore pages that it took from the free list, of which it keeps
    // no copy. So the failed transaction's writes count as writes of the next one, and are replicated with it.
    if let Ok(WriteTracker::Journal(next)) = &mut tracker
        && let Some(OpenTransaction { tracker: WriteTracker::Journal(failed), .. }) =
            &mut state.transaction
    {
        next.capture.take_writes_of(&mut failed.capture);
    }
    replace_or_fail_writes(storage, state, tracker);
}

/// The holder of the write lock, if it has the database to itself (`writes_alone`) and may go on writing.
fn exclusive_writer(state: &State) -> Option<Hold> {
    state.gate.hold.filter(|hold| hold.phase == Phase::Writing && state.gate.writes_alone(hold))
}

/// Begins the next transaction with `tracker`, or makes the program's writes fail if no tracker could be created.
fn replace_or_fail_writes(
    storage: &Storage,
    state: &mut State,
    tracker: Result<WriteTracker, Errno>,
) {
    match tracker {
        Ok(tracker) => replace_transaction(storage, state, tracker),
        // The writes cannot be tracked, so all further ones fail.
        Err(_) => state.gate.doom_in_any_phase(),
    }
}

/// Truncates the WAL to nothing, after the application has checkpointed all of it.
pub fn empty_wal(storage: &Storage, state: &mut State) -> Result<(), Errno> {
    let has_private_index =
        state.transaction.as_ref().is_some_and(|transaction| transaction.has_private_index);
    if has_private_index {
        // The application has emptied only its own wal-index, so the daemon empties the shared one.
        storage
            .store()
            .exclusive_use()
            .on_truncate()
            .map_err(|error| storage.error_log().errno(&error))?;
    }
    storage.set_len(FileKind::Wal, 0)?;
    let tracker = WriteTracker::begin(storage, LockFile::Shm)?;
    state.gate.next_transaction(LockFile::Shm);
    replace_transaction(storage, state, tracker);
    Ok(())
}

/// Clears `has_private_index` if the writer with exclusive use locks the `-shm` file. Such a lock shows that it uses the
/// shared wal-index after all.
pub fn note_shm_lock(state: &mut State, request: LockRequest) {
    if let Some(transaction) =
        state.transaction.as_mut().filter(|transaction| transaction.has_private_index)
        && request.file == LockFile::Shm
        && state.gate.locks().is_exclusive_user(request.owner)
    {
        transaction.has_private_index = false;
    }
}

/// Replaces the open transaction with a new one that builds on the committed state. It keeps what is known about the
/// program: whether its wal-index is private, and the lock owner that the kernel reports for its writes
/// (`write_owner`).
fn replace_transaction(storage: &Storage, state: &mut State, tracker: WriteTracker) {
    // An application that switches to WAL mode during its exclusive use keeps the wal-index in its own memory.
    let switches_to_wal = matches!(
        (state.transaction.as_ref().map(|transaction| &transaction.tracker), &tracker),
        (Some(WriteTracker::Journal(_)), WriteTracker::Wal(_))
    );
    let previous = state.transaction.take();
    let has_private_index =
        switches_to_wal || previous.as_ref().is_some_and(|previous| previous.has_private_index);
    let write_owner = previous.as_ref().and_then(|previous| previous.write_owner);
    // A COMMIT that the previous daemon proposed before a restart still has to be finished, so its stage is kept.
    let stage = previous
        .map(|previous| previous.stage)
        .filter(CommitStage::was_proposed_before_restart)
        .unwrap_or_default();
    let next = OpenTransaction::new(storage.store().committed_position(), tracker);
    state.transaction =
        Some(OpenTransaction { write_owner, has_private_index, reuses_lock: true, stage, ..next });
    // Without this, a restarted daemon would mistake the new transaction for the committed one.
    state.record_for_restart(storage);
}
