//! Handles an application's writes, truncations and unlinks, and recognises the one that completes its transaction.
//!
//! That operation is the *commit point*. In WAL mode, it is the write of the commit frame. With a rollback journal, it
//! is the unlink, the truncation or the zeroing of the journal. It is *withheld*, that is, neither performed nor
//! answered, until the Raft log has accepted the transaction ([`super::committing`]). So nobody reads a transaction
//! before it is committed. All other operations are checked and performed at once. A journal that ends without a
//! changed page, as after a ROLLBACK, is not a transaction.
//!
//! In two cases, the commit frame is written at once, and the commit stays *pending* until the log decides. With
//! write-behind ([`super::write_behind`]), the COMMIT returns before a quorum has it. In a group commit
//! ([`super::group_commits`]), several transactions share one log entry, and each writer waits for the log later.
//!
//! [`super::file_operations`] calls these functions for the FUSE mount, and each answers through its `reply`:
//!
//! | File | Functions | Can be a commit point |
//! |---|---|---|
//! | WAL | [`wal_write`], [`remove_wal`] | Only the write |
//! | Database file | [`database_write`] | No |
//! | Rollback journal | [`journal_write`], [`journal_truncate`], [`journal_unlink`] | Yes |
//!
//! They use these parts of the [`Database`]:
//!
//! - `state` is its mutex. `with_state` takes the mutex too, and sends the replies in `deferred` after releasing it.
//! - `state.gate` is the state machine with the locks. Its `hold` describes the holder of the write lock.
//! - `begin_commit` takes a [`Withheld`] operation with its reply, and starts the commit through the log.
//! - `storage` reads and writes the files, and `immediate_writes()` has the operations that cannot be a commit point.

use std::sync::Arc;

use super::commit_frame_write::CommitFrameWrite;
use super::immediate_writes::DatabaseWrite;
use super::lifecycle::Database;
use super::state::State;
use super::withheld::{CommitStage, JournalOperation, OperationReply, Withheld};
use super::{journal_checks, journal_mode, locking, wal_write_checks};
use crate::file_api::{Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer};
use litefs_py_logic::capture::{JournalCommit, JournalEvent, WalEvent};
use litefs_py_logic::gate::Phase;

/// Handles a write to the WAL.
///
/// The write fails with `EIO` if the node has lost the cluster-wide write lock, or if the writer begins a second
/// transaction without unlocking in between. Either transaction would be based on an unknown state.
pub fn wal_write(
    database: &Arc<Database>,
    handle: Handle,
    writer: Writer<'_>,
    offset: u64,
    data: Vec<u8>,
    reply: Reply<u32>,
) {
    database.with_state(|state, deferred| {
        if let Some(withheld_reply) = reply_of_same_withheld_write(state, offset, &data) {
            *withheld_reply = reply;
            return;
        }
        // A program with this project's SQLite library can keep the write lock between transactions. Its next
        // transaction then begins without a lock request.
        database.notice_next_transaction(state, deferred);
        // Check the write, and find out what it means for the transaction.
        let event =
            wal_write_checks::track_wal_write(&database.storage, state, writer, offset, &data);
        if event.is_ok()
            && let Some(transaction) = &mut state.transaction
        {
            transaction.wal_handle = Some(handle);
        }
        match event {
            Ok(WalEvent::Pass | WalEvent::Repeat) => {
                // The write commits nothing, or only repeats bytes that are committed already.
                let len = data.len() as u32;
                let result =
                    database.storage.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                deferred.answer(reply, result);
            }
            Ok(WalEvent::CommitPoint(transaction)) => {
                let write = CommitFrameWrite { transaction: &transaction, offset, data: &data };
                if let Some(queue) = database.write_behind_queue(state, write) {
                    let written = database.add_pending_commit(state, &queue, write, deferred);
                    return deferred.answer(reply, written);
                }
                if database.may_join_group(state, write) {
                    let written = database.add_to_group(state, write, deferred);
                    return deferred.answer(reply, written);
                }
                let withheld = Withheld::WalWrite { offset, data, transaction, reply };
                database.begin_commit(state, withheld, deferred);
            }
            Err(errno) => deferred.answer(reply, Err(errno)),
        }
    });
}

/// If this write repeats the one that is withheld, returns the stored reply, which the caller replaces with the new one.
///
/// The daemon may answer a withheld write with `EINTR`, so that a killed writer can die. A live one repeats the write.
fn reply_of_same_withheld_write<'a>(
    state: &'a mut State,
    offset: u64,
    data: &[u8],
) -> Option<&'a mut Reply<u32>> {
    let Withheld::WalWrite { offset: withheld_offset, data: withheld_data, reply, .. } =
        state.commit_stage_mut()?.withheld()?
    else {
        return None;
    };
    (*withheld_offset == offset && withheld_data.as_slice() == data).then_some(reply)
}

/// Removes the WAL for an application that has the database to itself, on a thread that may block.
pub fn remove_wal(database: &Arc<Database>, owner: Owner, reply: Reply<()>) {
    let this = Arc::clone(database);
    database
        .shared
        .runtime
        .spawn_blocking(move || reply(this.immediate_writes().wal_unlink(owner)));
}

/// Handles a write to the database file, which belongs to a checkpoint or to a transaction with a rollback journal.
pub fn database_write(
    database: &Arc<Database>,
    handle: Handle,
    offset: u64,
    data: &[u8],
    reply: Reply<u32>,
) {
    match database.immediate_writes().database_write(handle, offset, data) {
        Ok(DatabaseWrite::Done) => reply(Ok(data.len() as u32)),
        Ok(DatabaseWrite::NeedsCommitIndexSync) => {
            sync_commit_index_and_write(database, handle, offset, data.to_vec(), reply);
        }
        Err(errno) => reply(Err(errno)),
    }
}

/// Handles the first write of an application's checkpoint.
///
/// The Raft log's commit index on disk is synced first, so that the file does not get ahead of what the log
/// replays after a power loss. One sync covers the whole checkpoint, because by its first write SQLite has decided which
/// frames it copies.
fn sync_commit_index_and_write(
    database: &Arc<Database>,
    handle: Handle,
    offset: u64,
    data: Vec<u8>,
    reply: Reply<u32>,
) {
    let this = Arc::clone(database);
    let entry = database.store.applied();
    database.shared.runtime.spawn_blocking(move || {
        // The store calls the commit index its "committed mark".
        match this.store.services().sync_committed_mark() {
            Ok(()) => {
                // This records the sync, so that the repeated write goes through.
                this.state.lock().entry_at_commit_index_sync = Some(entry);
                database_write(&this, handle, offset, &data, reply);
            }
            Err(error) => reply(Err(this.storage.error_log().errno(&error))),
        }
    });
}

/// Handles a write to the rollback journal. One that zeroes the header is the commit point in the mode PERSIST.
pub fn journal_write(database: &Arc<Database>, offset: u64, data: Vec<u8>, reply: Reply<u32>) {
    // A write at offset 0 may begin the journal of an application that has not asked for the write lock.
    let missing_lock =
        if offset == 0 { journal_mode::implicit_write_lock(&database.state.lock()) } else { None };
    if let Some(request) = missing_lock {
        return lock_and_write_journal(database, request, data, reply);
    }
    let len = data.len() as u32;
    let operation = JournalOperation::Write { offset, data };
    handle_journal_operation(database, operation, OperationReply::Written(reply, len));
}

/// Takes the write lock for a program that is leaving WAL mode and will not ask for the lock
/// ([`journal_mode::implicit_write_lock`]), and then writes the first bytes of its journal.
fn lock_and_write_journal(
    database: &Arc<Database>,
    request: LockRequest,
    header: Vec<u8>,
    reply: Reply<u32>,
) {
    let this = Arc::clone(database);
    let write = move |locked: Result<(), Errno>| {
        if locked.is_ok() {
            return journal_write(&this, 0, header, reply);
        }
        this.storage.error_log().refusal(
            "leave WAL mode",
            request.pid,
            "the program has the database to itself, but did not get the cluster's write lock; open \
             the database again, and set journal_mode before locking_mode",
        );
        reply(Err(Errno(libc::EIO)));
    };
    locking::lock_when_free(database, request, Box::new(write));
}

/// Handles a truncation of the rollback journal, which is the commit point in the mode TRUNCATE.
pub fn journal_truncate(database: &Arc<Database>, len: u64, reply: Reply<()>) {
    handle_journal_operation(
        database,
        JournalOperation::Truncate(len),
        OperationReply::Done(reply),
    );
}

/// Handles the unlink of the rollback journal, which is the commit point in the mode DELETE.
pub fn journal_unlink(database: &Arc<Database>, pid: u32, reply: Reply<()>) {
    if let Some(result) = database.immediate_writes().unlink_unused_journal(pid) {
        return reply(result);
    }
    handle_journal_operation(database, JournalOperation::Unlink, OperationReply::Done(reply));
}

/// Performs an operation on the journal, withholds it as the commit point, or refuses it.
fn handle_journal_operation(
    database: &Arc<Database>,
    operation: JournalOperation,
    reply: OperationReply,
) {
    database.with_state(|state, deferred| {
        if let Some(Withheld::Journal {
            operation: withheld_operation, reply: withheld_reply, ..
        }) = state.commit_stage_mut().and_then(CommitStage::withheld)
            && *withheld_operation == operation
        {
            // The writer repeats the withheld operation after `EINTR`, as in `wal_write`.
            *withheld_reply = reply;
            return;
        }
        let is_committing = state.gate.hold.is_some_and(|hold| hold.phase == Phase::Committing);
        if is_committing && state.inherited_stage_mut().is_some() {
            // The daemon has restarted during this COMMIT, and the kernel sends the withheld operation again. No pages
            // are listed, because the previous daemon has proposed them, and they are taken from the log.
            let withheld =
                Withheld::Journal { operation, changes: JournalCommit::default(), reply };
            return database.on_resent_operation(state, withheld, deferred);
        }
        match journal_checks::track_journal_operation(&database.storage, state, &operation) {
            Err(errno) => deferred.answer_operation(reply, Err(errno)),
            Ok(JournalEvent::Pass) => {
                let result = operation.perform(&database.storage);
                deferred.answer_operation(reply, result);
            }
            Ok(JournalEvent::Empty) => {
                // The journal ends, and the database file was never written.
                database.discard_and_end_journal(operation, reply, deferred);
            }
            Ok(JournalEvent::CommitPoint(changes)) => {
                // The daemon does not switch a database to WAL mode whose programs keep their journal file.
                let keeps_journal = !matches!(operation, JournalOperation::Unlink);
                database.storage.note_journal_commit(keeps_journal);
                let withheld = Withheld::Journal { operation, changes, reply };
                database.begin_commit(state, withheld, deferred);
            }
            Ok(JournalEvent::Refuse(reason)) => {
                let errno = journal_checks::refuse_writer(&database.storage, state, &reason);
                deferred.answer_operation(reply, Err(errno));
            }
        }
    });
}
