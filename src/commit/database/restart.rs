//! Resumes a database after a restart of the daemon, while applications have it open and may be in a transaction.
//!
//! The FUSE mount outlives the daemon. Before it answers a request, a daemon saves the applications' open files and
//! locks in a [`RestartRecord`]. So however it ends, even by SIGKILL, the next daemon knows everything that the
//! applications were told. [`resume`] rebuilds the [`Database`] from that record, in five numbered steps, and the
//! kernel sends the unanswered requests again.
//!
//! The hard part is the *writer*, the program that holds SQLite's write lock. A [`Hold`] names it, and has the
//! [`Phase`] that its transaction has reached. Say the daemon was killed after it had *proposed* a transaction to the
//! Raft log, while the writer waited in COMMIT. [`inherit_writer`] finds that this transaction is undecided,
//! [`rebuild_transaction`] reads its writes back from the files, and [`ask_for_verdict`] finds out whether the log has
//! accepted it. The kernel's repeated request gets that answer.
//!
//! These parts of the database are used here:
//!
//! - `store` is the files on disk, and `storage` is the same files as programs see them through the mount.
//! - `state` is the mutex with all that the daemon keeps in memory, and that has to be rebuilt. Its `gate` is the state
//!   machine with SQLite's locks, and its `transaction` is that of the writer.
//! - The *tail* ([`WalTail`]) is the commits that are in the WAL before the log has accepted or refused them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::handles::Handles;
use super::inherited_commit::ask_for_verdict;
use super::inherited_writer::{InheritedWriter, WriterFacts};
use super::lifecycle::Database;
use super::lock_caches::LockCaches;
use super::open_transaction::OpenTransaction;
use super::restart_state::{Proposal, RestartRecord, read_record};
use super::state::State;
use super::withheld::CommitStage;
use super::write_tracker::WriteTracker;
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
    // 1. Decode the record, and the last transaction that was proposed. A proposal that cannot be decoded counts as none.
    let unreadable = |reason: String| StoreError::Invalid { name: database.name.clone(), reason };
    let record = read_record(inherited).map_err(|error| unreadable(error.to_string()))?;
    let proposal = inherited.proposal.as_deref().and_then(|bytes| postcard::from_bytes(bytes).ok());

    // 2. Restore the journal mode, on which the following steps depend. If a program was changing that mode, the WAL is
    // *suspended* again, which means hidden from that program.
    restore_wal_file(database, &record)?;
    let mut state = database.state.lock();
    state.wal_suspension.set_owner(&database.storage, record.wal_suspended_for)?;

    // 3. Rebuild the writer's transaction. If the writer had gone, the record may name the previous daemon as the
    // holder of the write lock. Such a hold is dropped, because the log has the outcome of the transaction.
    let recorded_hold = record.hold.filter(|hold| hold.application().is_some());
    if recorded_hold.is_none() {
        clean_up_without_writer(database)?;
    }
    let tail = database.store.history().tail();
    let writer = recorded_hold.map(|hold| inherit_writer(database, &record, hold, proposal, tail));
    if let Some(writer) = writer {
        state.transaction = Some(rebuild_transaction(database, &record, writer)?);
    }

    // 4. Restore the handles and the locks, with the writer in its corrected phase.
    let corrected_hold = writer.map(|writer| writer.hold);
    restore_handles_and_locks(database, &mut state, record, corrected_hold, tail)?;
    repeat_unfinished_steps(database, &mut state, corrected_hold, tail)?;
    state.record_for_restart(&database.storage);
    // This starts the timer that closes the files of an unused database.
    database.note_use(&mut state);
    drop(state);

    // 5. Continue what programs were doing. A program such as `cp` may be in the middle of reading the database file,
    // and must get the transactions in the WAL too. The writer may be waiting for the outcome of its COMMIT.
    database.overlay_wal_on_reads()?;
    if let Some(InheritedWriter { hold, undecided: Some(id) }) = writer {
        ask_for_verdict(database, id, hold.pid);
    }
    Ok(())
}

/// Makes the mount show a `-wal` file if it had one. The database's header does not tell: it is replicated, and goes on
/// saying WAL after this node has chosen a rollback journal.
fn restore_wal_file(database: &Database, record: &RestartRecord<'_>) -> Result<(), StoreError> {
    let is_wal_open = record.open.values().any(|opened| opened.kind == FileKind::Wal);
    let has_wal = is_wal_open || database.store.handles().wal_len()? > 0;
    database.store.journal_choice().set_wal_shown(has_wal);
    Ok(())
}

/// Removes the journal that a departed writer may have left, and enters its last commit into the wal-index.
fn clean_up_without_writer(database: &Database) -> Result<(), StoreError> {
    if database.storage.journal_is_hot() {
        database.store.rollback_journal().remove()?;
    }
    database.store.history().publish_if_needed()?;
    Ok(())
}

/// Checks the writer's recorded phase against the files, which may be a step ahead of the record. Returns the hold with
/// the corrected phase, and the id of the transaction if the writer still needs the log's decision.
fn inherit_writer(
    database: &Database,
    record: &RestartRecord<'_>,
    hold: Hold,
    proposal: Option<Proposal>,
    tail: Option<WalTail>,
) -> InheritedWriter {
    let facts = WriterFacts {
        // `base` is the position (transaction number and checksum) on which the transaction builds. `head` is the last
        // committed position in the files, and `head_index` is its entry in the Raft log.
        base: record.base_position,
        proposal,
        tail,
        head: database.store.committed_position(),
        head_index: database.store.applied().index,
        is_exclusive_without_journal: hold.phase == Phase::Writing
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
    // With `locking_mode=EXCLUSIVE`, a program may keep a wal-index in its own memory.
    let has_private_index =
        hold.application().is_some_and(|owner| record.locks.uses_heap_index(owner));
    if has_private_index {
        // The daemon keeps the shared wal-index up to date for such a program. The previous daemon may have ended before
        // it entered the last commit there.
        database.store.history().publish_if_needed()?;
    }
    // The tracker finds the changed pages and the commit in the writer's writes.
    let tracker = WriteTracker::resume(&database.storage, hold).map_err(|error| {
        StoreError::Invalid { name: database.name.clone(), reason: error.to_string() }
    })?;
    let mut transaction = OpenTransaction::new(database.store.committed_position(), tracker);
    transaction.has_private_index = has_private_index;
    // A program with the exclusive lock may have made earlier transactions under it.
    transaction.reuses_lock = has_exclusive_lock(record, hold);
    // This is `Some` if the transaction changes this node's journal mode.
    transaction.mode_after = record
        .leaves_wal
        .map(|leaves_wal| if leaves_wal { JournalMode::Rollback } else { JournalMode::Wal });
    if writer.undecided.is_some() {
        // The COMMIT now waits for two things: the log's decision, and the kernel's repeated request.
        transaction.stage = CommitStage::Inherited;
    }
    Ok(transaction)
}

/// Restores the open FUSE handles, SQLite's locks, and this node's hold on the cluster-wide write lock.
fn restore_handles_and_locks(
    database: &Database,
    state: &mut State,
    record: RestartRecord<'_>,
    hold: Option<Hold>,
    tail: Option<WalTail>,
) -> Result<(), StoreError> {
    // A handle is *fenced* if a newer run of its application has taken over. It must never write again.
    let is_fenced = hold.is_some_and(|hold| record.fenced.contains(&hold.handle));
    database.is_writer_fenced.store(is_fenced, Ordering::SeqCst);
    state.handles =
        Handles::inherit(record.open.into_owned(), record.fenced.into_owned(), record.backing_id);
    // A *lock cache* is shared memory through which a program keeps its locks between transactions, to save requests.
    state.lock_caches = LockCaches::inherit(&database.store)?;
    let (tail_frame, mode) = (tail.map(|tail| tail.tip.frame), database.storage.gate_mode());
    state.gate.resume(record.locks.into_owned(), hold, tail_frame, record.cluster_lock, mode);
    Ok(())
}

/// Repeats three steps that the previous daemon may have left unfinished.
fn repeat_unfinished_steps(
    database: &Database,
    state: &mut State,
    hold: Option<Hold>,
    tail: Option<WalTail>,
) -> Result<(), StoreError> {
    // The tail may be a *group*: several commits that share one log entry. The writer learns that from a flag in the
    // wal-index, which is set again here.
    if tail.is_some_and(|tail| tail.is_group()) {
        let has_group = true;
        database.store.wal().announce_group(has_group);
    }

    // A writer with a lock cache may be keeping the write lock between transactions, and the timer that takes it back
    // has ended with the previous daemon.
    let has_writer_with_lock_cache = state.lock_caches.of_writer(&state.gate).is_some();
    if has_writer_with_lock_cache {
        database.schedule_write_lock_recall(state);
    }

    // A commit with a journal may have switched to WAL mode, and the WAL then has to be suspended for its writer.
    let has_journal_commit = hold
        .is_some_and(|hold| hold.has_journal() && matches!(hold.phase, Phase::Committed { .. }));
    if has_journal_commit {
        state.suspend_or_resume_wal_after_commit(&database.storage)?;
    }
    Ok(())
}
