//! Resumes a database after a restart of the daemon, while applications have it open and may be in a transaction.
//!
//! The FUSE mount outlives the daemon. Before it answers a request, a daemon records the applications' open files and
//! locks ([`super::restart_state`]). So however it ends, even by SIGKILL, the next daemon knows everything that the
//! applications were told, and [`resume`] rebuilds its state from that. The kernel sends the unanswered requests again.
//!
//! The hard part is the holder of the write lock, which a [`Hold`] describes. [`super::inherited_writer`] works out how
//! far its transaction has come, and [`super::inherited_commit`] finishes a COMMIT that was waiting for the Raft log.
//!
//! The *gate* is the state machine with the database's locks. To *publish* a commit is to enter it into the wal-index.
//! The *tail* is the commits that are in the WAL before the log has decided them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::handles::Handles;
use super::inherited_commit::ask_for_verdict;
use super::inherited_writer::{InheritedWriter, WriterFacts};
use super::lifecycle::Database;
use super::lock_caches::LockCaches;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::restart_state::{Proposal, RestartRecord, read_record};
use super::state::State;
use super::withheld::CommitStage;
use crate::file_api::FileKind;
use litefs_py_logic::gate::{Hold, Phase};
use litefs_py_store::{InheritedRestartState, JournalMode, StoreError, WalTail};

/// Resumes serving the applications that opened the database under the previous daemon. `inherited` is what that daemon
/// has recorded.
///
/// # Errors
/// The previous daemon's record cannot be read.
pub fn resume(
    database: &Arc<Database>,
    inherited: &InheritedRestartState,
) -> Result<(), StoreError> {
    let unreadable = |reason: String| StoreError::Invalid { name: database.name.clone(), reason };
    let record = read_record(inherited).map_err(|error| unreadable(error.to_string()))?;
    let proposal = inherited.proposal.as_deref().and_then(|bytes| postcard::from_bytes(bytes).ok());

    restore_wal_file(database, &record)?;
    let mut state = database.monitor.lock();
    state.wal_suspension.set_owner(&database.storage, record.reads_without_wal)?;

    // If the writer has gone, the daemon itself may be recorded as the holder. That is dropped, because the log has the
    // outcome of the transaction.
    let recorded_hold = record.hold.filter(|hold| hold.application().is_some());
    if recorded_hold.is_none() {
        clean_up_without_writer(database)?;
    }
    let tail = database.store.history().tail();
    let writer = recorded_hold.map(|hold| inherit_writer(database, &record, hold, proposal, tail));
    if let Some(writer) = writer {
        state.transaction = Some(rebuild_transaction(database, &record, writer)?);
    }
    let hold = writer.map(|writer| writer.hold);
    restore_handles_and_locks(database, &mut state, record, hold, tail)?;
    repeat_unfinished_steps(database, &mut state, hold, tail)?;
    state.record_for_restart(&database.storage);
    database.note_use(&mut state);
    drop(state);
    // A program such as `cp` may be in the middle of reading the database file, and must get all transactions.
    database.overlay_wal_on_reads()?;
    if let Some(InheritedWriter { hold, undecided: Some(id) }) = writer {
        ask_for_verdict(database, id, hold.pid);
    }
    Ok(())
}

/// Makes the mount show a `-wal` file if it had one. The header does not tell, because it can say WAL while this node uses
/// a rollback journal.
fn restore_wal_file(database: &Database, record: &RestartRecord<'_>) -> Result<(), StoreError> {
    let is_wal_open = record.open.values().any(|opened| opened.kind == FileKind::Wal);
    let has_wal = is_wal_open || database.store.handles().wal_len()? > 0;
    database.store.journal_choice().set_wal_shown(has_wal);
    Ok(())
}

/// Removes the journal that a departed writer may have left, and publishes its last commit.
fn clean_up_without_writer(database: &Database) -> Result<(), StoreError> {
    if database.storage.journal_is_hot() {
        database.store.rollback_journal().remove()?;
    }
    database.store.history().publish_if_needed()?;
    Ok(())
}

fn inherit_writer(
    database: &Database,
    record: &RestartRecord<'_>,
    hold: Hold,
    proposal: Option<Proposal>,
    tail: Option<WalTail>,
) -> InheritedWriter {
    let facts = WriterFacts {
        base: record.base,
        proposal,
        tail,
        head: database.store.head(),
        applied: database.store.applied().index,
        has_lost_nothing: hold.phase == Phase::Writing
            && has_exclusive_lock(record, &hold)
            && !database.storage.journal_is_hot(),
    };
    InheritedWriter::new(hold, &facts)
}

fn has_exclusive_lock(record: &RestartRecord<'_>, hold: &Hold) -> bool {
    hold.application().is_some_and(|owner| record.locks.holds_exclusive_lock(owner))
}

/// Rebuilds the writer's transaction from what it has written to the files.
fn rebuild_transaction(
    database: &Database,
    record: &RestartRecord<'_>,
    writer: InheritedWriter,
) -> Result<OpenTransaction, StoreError> {
    let hold = &writer.hold;
    let has_private_index =
        hold.application().is_some_and(|owner| record.locks.has_own_index(owner));
    if has_private_index {
        // The application has a private wal-index, so the daemon keeps the shared one up to date for it. The
        // previous daemon may have ended before it entered the last commit there.
        database.store.history().publish_if_needed()?;
    }
    let tracker = WriteTracker::resume(&database.storage, hold).map_err(|error| {
        StoreError::Invalid { name: database.name.clone(), reason: error.to_string() }
    })?;
    let mut transaction = OpenTransaction::new(database.store.head(), tracker);
    transaction.has_private_index = has_private_index;
    // A program with the exclusive lock may have made earlier transactions under it.
    transaction.reuses_lock = has_exclusive_lock(record, hold);
    transaction.mode_after = record
        .leaves_wal
        .map(|leaves_wal| if leaves_wal { JournalMode::Rollback } else { JournalMode::Wal });
    if writer.undecided.is_some() {
        transaction.stage = CommitStage::Inherited;
    }
    Ok(transaction)
}

fn restore_handles_and_locks(
    database: &Database,
    state: &mut State,
    record: RestartRecord<'_>,
    hold: Option<Hold>,
    tail: Option<WalTail>,
) -> Result<(), StoreError> {
    // A fenced handle belongs to an earlier run of its application, and must not write.
    let is_fenced = hold.is_some_and(|hold| record.fenced.contains(&hold.handle));
    database.is_writer_fenced.store(is_fenced, Ordering::SeqCst);
    state.handles =
        Handles::inherit(record.open.into_owned(), record.fenced.into_owned(), record.backing_id);
    state.lock_caches = LockCaches::inherit(&database.store)?;
    let (tail_frame, mode) = (tail.map(|tail| tail.tip.frame), database.storage.gate_mode());
    state.gate.resume(record.locks.into_owned(), hold, tail_frame, record.cluster, mode);
    Ok(())
}

/// Repeats the steps that the previous daemon may not have finished.
fn repeat_unfinished_steps(
    database: &Database,
    state: &mut State,
    hold: Option<Hold>,
    tail: Option<WalTail>,
) -> Result<(), StoreError> {
    if tail.is_some_and(|tail| tail.is_group()) {
        // A flag in the wal-index tells the writer that the tail is a group commit.
        let has_group = true;
        database.store.wal().announce_group(has_group);
    }
    if state.lock_caches.of_writer(&state.gate).is_some() {
        // The writer may be keeping the write lock between transactions, and the timer that takes it back is gone.
        database.recall_write_lock_soon(state);
    }
    if hold.is_some_and(|hold| hold.has_journal() && matches!(hold.phase, Phase::Committed { .. }))
    {
        // The commit may have switched the header to WAL, while its writer still reads the file without a WAL.
        state.update_wal_suspension(&database.storage)?;
    }
    Ok(())
}
