//! Exclusive use: one application has the database to itself, and makes many transactions under one hold.
//!
//! No lock request announces these transactions, so their boundaries are inferred from the writes.

use super::commit_stage::CommitStage;
use super::open_transaction::{Follow, JournalFollow, OpenTransaction};
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Errno, FileKind, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::capture::JournalCapture;
use litefs_py_logic::gate::Phase;
use litefs_py_logic::sqlite::locks;

/// Begins another transaction under the same hold, after one that was committed.
pub fn begin_next(storage: &Storage, state: &mut State, file: LockFile) -> Result<(), Errno> {
    let follow = match state.transaction.as_ref().map(|transaction| &transaction.follow) {
        // The application may not have brought the wal-index up to date yet.
        Some(Follow::Wal(capture)) if file == LockFile::Shm => Follow::Wal(capture.next()),
        _ => Follow::begin(storage, file)?,
    };
    state.gate.next_transaction(file);
    follow_next(storage, state, follow);
    Ok(())
}

fn follow_next(storage: &Storage, state: &mut State, follow: Follow) {
    // The application has its own wal-index if it has switched to WAL mode itself, or had one before.
    let turned = matches!(
        (state.transaction.as_ref().map(|transaction| &transaction.follow), &follow),
        (Some(Follow::Journal(_)), Follow::Wal(_))
    );
    let transaction = state.transaction.take();
    let has_own_index = turned || transaction.as_ref().is_some_and(|before| before.has_own_index);
    let writes_as = transaction.as_ref().and_then(|before| before.writes_as);
    let stage = transaction
        .map(|before| before.stage)
        .filter(CommitStage::is_inherited)
        .unwrap_or_default();
    let next = OpenTransaction::new(storage.store().head(), follow);
    state.transaction =
        Some(OpenTransaction { writes_as, has_own_index, is_next: true, stage, ..next });
    // Without this record, the next daemon would mistake the new transaction for the committed one.
    state.record_for_restart(storage);
}

/// How a transaction has ended without a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It has changed nothing, and its journal has ended.
    Unchanged,
    /// Its COMMIT has failed, so the application plays its journal back first.
    Failed,
}

/// Starts over from the committed state when a transaction of exclusive use has ended without a commit.
pub fn start_over(storage: &Storage, state: &mut State, ending: Ending) {
    let has_journal = ending == Ending::Failed;
    let hold = state.gate.hold;
    let Some(hold) = hold.filter(|hold| hold.phase == Phase::Writing) else { return };
    if !state.gate.writes_alone(&hold) {
        return;
    }
    let follow = if hold.has_journal() && !has_journal {
        let capture = JournalCapture::begin(storage.shape(), &[]);
        Ok(Follow::Journal(JournalFollow { capture, dirty: false }))
    } else {
        Follow::begin(storage, hold.file)
    };
    match follow {
        Ok(mut follow) => {
            let failed =
                state.transaction.as_mut().filter(|_| has_journal).map(|last| &mut last.follow);
            if let (Follow::Journal(next), Some(Follow::Journal(failed))) = (&mut follow, failed) {
                next.capture.take_writes_of(&mut failed.capture);
            }
            follow_next(storage, state, follow);
        }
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
    let follow = Follow::begin(storage, LockFile::Shm)?;
    state.gate.next_transaction(LockFile::Shm);
    follow_next(storage, state, follow);
    Ok(())
}

/// The write lock that an application needs but will not request. It locked the database to remove the WAL, which
/// concerns only this node, and keeps that lock because of `locking_mode=EXCLUSIVE`.
pub fn unasked_write_lock(state: &State) -> Option<LockRequest> {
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

/// A writer that locks the shared wal-index has none of its own.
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
/// when a program leaves WAL mode. Only its next operation tells the two apart ([`super::journal_choice`]).
pub fn continue_after_wal(storage: &Storage, state: &mut State, owner: Owner) -> Result<(), Errno> {
    if !state.gate.locks().is_exclusive_user(owner) {
        // It was killed meanwhile.
        return Ok(());
    }
    state.suspend_wal(storage, Some(owner)).map_err(|error| storage.log().errno(&error))?;
    let writes = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
    // It needs no more locks to go on with a journal.
    if writes { begin_next(storage, state, LockFile::Database) } else { Ok(()) }
}
