//! Decides whether a program may make a write to the WAL, and finds out whether that write commits a transaction.
//!
//! The daemon can replicate only what SQLite writes under its write lock. So [`track_wal_write`] takes three steps:
//!
//! 1. The write must come from the holder of that lock, or gets `EPERM` ([`authorise_writer`]).
//! 2. The holder's transaction must be in a phase that allows writing, or gets `EIO` ([`check_phase`]).
//! 3. The *capture* ([`litefs_py_logic::capture`]) follows the frames, and reports the *commit point*, the write that
//!    completes the transaction. A writer whose frames make no sense is *doomed*: it gets `EIO` until it unlocks.
//!
//! Normally one lock covers one transaction. But a program with *exclusive use* (`locking_mode=EXCLUSIVE`) keeps the lock,
//! so only its writes show where the next transaction begins. It may also keep a *private* wal-index in its own memory,
//! and the daemon then has to update the shared one.
//!
//! [`Storage`] has the database's files, and [`State`] is what its mutex guards. Two parts of the state matter here:
//!
//! - `gate` is the state machine with the database's locks. Its `hold` describes the holder of the write lock, with the
//!   [`Phase`] of the holder's transaction.
//! - `transaction` is what the daemon tracks of that transaction. It has the capture, and the `stage`, which says how
//!   far the COMMIT has come on its way through the Raft log.

use super::error_log::UNKNOWN_PID;
use super::exclusive_use;
use super::open_transaction::OpenTransaction;
use super::state::State;
use super::storage::{Storage, Wal};
use super::withheld::CommitStage;
use super::write_tracker::WriteTracker;
use crate::file_api::{Errno, Writer};
use litefs_py_logic::capture::{CaptureError, WalEvent};
use litefs_py_logic::gate::Phase;
use litefs_py_logic::sqlite::wal::HEADER_SIZE;
use litefs_py_store::JournalMode;

/// Checks a write to the WAL, and says whether it is the commit point.
pub fn track_wal_write(
    storage: &Storage,
    state: &mut State,
    writer: Writer<'_>,
    offset: u64,
    data: &[u8],
) -> Result<WalEvent, Errno> {
    let has_exclusive_use = state.has_exclusive_writer();
    let Some(pid) = authorise_writer(state, writer) else {
        storage.error_log().refusal(
            "write without the write lock",
            UNKNOWN_PID,
            "only SQLite writes here, and it locks first; copy a database in with SQLite's \
                 .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    };
    let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
    let Some(OpenTransaction {
        tracker: WriteTracker::Wal(capture), stage, has_private_index, ..
    }) = &mut state.transaction
    else {
        // The transaction could not be tracked from its beginning, so it cannot be replicated.
        return Err(Errno(libc::EIO));
    };
    let has_private_index = *has_private_index;
    let has_committed = check_phase(phase, stage)?;

    let files = storage.store().files().map_err(|error| storage.error_log().errno(&error))?;
    let wal = Wal(files.wal());
    if has_exclusive_use {
        capture.set_exclusive_writer();
    }
    match capture.on_write(&wal, offset, data) {
        // With exclusive use, a write after the commit begins the next transaction. The daemon starts a new capture for
        // that transaction, and checks the write again.
        Err(CaptureError::SecondTransaction { .. }) if has_committed && has_exclusive_use => {
            exclusive_use::begin_after_commit(storage, state, JournalMode::Wal)?;
            track_wal_write(storage, state, writer, offset, data)
        }
        Ok(event) if has_private_index && offset < HEADER_SIZE as u64 => {
            // A new header restarts the WAL. The program is about to overwrite frames that the shared wal-index refers
            // to. So that index is first brought up to the last commit.
            let indexed = storage.store().exclusive_use().on_commit(capture.committed_end());
            indexed.map(|()| event).map_err(|error| storage.error_log().errno(&error))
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
            state.gate.doom_in_any_phase();
            Err(Errno(libc::EIO))
        }
    }
}

/// Fails unless the holder of the write lock may write in this `phase`. Returns `Ok(true)` if the holder has committed
/// a transaction under the same lock already, and `Ok(false)` if it has not.
fn check_phase(phase: Option<Phase>, commit_stage: &CommitStage) -> Result<bool, Errno> {
    match phase {
        Some(Phase::Writing) => Ok(false),
        // The previous daemon did not answer this write before it restarted, and the kernel sends it again.
        Some(Phase::Committing) if commit_stage.was_proposed_before_restart() => Ok(false),
        // With `Pending`, the commit's last write has returned before the Raft log has accepted it, as with
        // write-behind.
        Some(Phase::Committed { .. } | Phase::Pending) => Ok(true),
        // A writer whose transaction is undecided or has failed gets errors until it releases the lock.
        _ => Err(Errno(libc::EIO)),
    }
}

/// Returns the pid of the holder of the WAL's write lock, if the write comes from that process, and otherwise `None`.
///
/// The kernel reports a lock owner with each write, `writer.owner`. With POSIX locks, that is the owner of the write
/// lock. With open file description locks the two owners differ, so the pids are compared instead. After a match,
/// `write_owner` remembers the write's owner, which spares the transaction's later writes the lookup of the pid.
fn authorise_writer(state: &mut State, writer: Writer<'_>) -> Option<u32> {
    let hold = state.gate.hold.as_ref().filter(|hold| !hold.has_journal())?;
    let transaction = state.transaction.as_mut()?;
    let is_holder = match (hold.application(), writer.owner) {
        // The kernel has reported no owner, so there is nothing to compare.
        (_, None) => true,
        // The daemon itself holds the lock.
        (None, Some(_)) => false,
        (Some(lock_owner), Some(owner))
            if owner == lock_owner || transaction.write_owner == Some(owner) =>
        {
            true
        }
        (Some(_), Some(owner)) => {
            let is_same_process = (writer.pid)() == hold.pid;
            if is_same_process {
                transaction.write_owner = Some(owner);
            }
            is_same_process
        }
    };
    is_holder.then_some(hold.pid)
}
