//! Handles an application's writes, truncations and unlinks, and recognises the one that completes its transaction.
//!
//! That operation is the *commit point*. In WAL mode, it is the write of the commit frame. With a rollback journal, it
//! is the unlink, the truncation or the zeroing of the journal. It is *withheld*, that is, neither performed nor
//! answered, until the Raft log has accepted the transaction ([`super::committing`]). So nobody reads a transaction
//! before it is committed. All other operations are checked and performed at once. A journal that ends without a
//! changed page, as after a ROLLBACK, is not a transaction.
//!
//! Two kinds of commits are written at once and stay *pending* until the log decides: those of an application with
//! write-behind ([`super::tail`]), and those that join a group ([`super::group_commits`]).
//!
//! [`super::file_operations`] calls these functions for the FUSE mount, and each answers through its `reply`.

use std::sync::Arc;

use super::lifecycle::Database;
use super::plain_writes::DatabaseWrite;
use super::tail::CommitFrameWrite;
use super::withheld::{CommitStage, JournalAnswer, JournalEnd, Withheld};
use super::{exclusive_use, locking, write_checks};
use crate::file_api::{Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer};
use litefs_py_logic::capture::{JournalCapture, JournalCommit, JournalEvent, WalEvent};
use litefs_py_logic::gate::Phase;

/// Handles a write to the WAL.
///
/// A writer gets `EIO` if it has lost the cluster's write lock, or makes a second transaction under one lock, because
/// it would commit on top of an unknown state.
pub fn wal_write(
    database: &Arc<Database>,
    handle: Handle,
    writer: Writer<'_>,
    offset: u64,
    data: Vec<u8>,
    reply: Reply<u32>,
) {
    database.with_state(|state, deferred| {
        if let Some(Withheld::WalWrite { offset: at, data: bytes, reply: interrupted, .. }) =
            state.stage().and_then(CommitStage::withheld)
            && (*at, &*bytes) == (offset, &data)
        {
            // The writer repeats the write after `EINTR`.
            *interrupted = reply;
            return;
        }
        // A program that has cached the write lock begins its next transaction without a lock request.
        database.notice_next_transaction(state, deferred);
        let event = write_checks::track_wal_write(&database.storage, state, writer, offset, &data);
        if event.is_ok()
            && let Some(transaction) = &mut state.transaction
        {
            transaction.wal_handle = Some(handle);
        }
        match event {
            Ok(WalEvent::Pass | WalEvent::Repeat) => {
                let len = data.len() as u32;
                let result =
                    database.storage.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                deferred.answer(reply, result);
            }
            Ok(WalEvent::CommitPoint(transaction)) => {
                let write = CommitFrameWrite { transaction: &transaction, offset, data: &data };
                if let Some(changes) = database.write_behind_queue(state, write) {
                    let written = database.add_pending_commit(state, &changes, write, deferred);
                    return deferred.answer(reply, written);
                }
                if database.joins_group(state, write) {
                    let written = database.add_to_group(state, write, deferred);
                    return deferred.answer(reply, written);
                }
                let withheld = Withheld::WalWrite { offset, data, transaction, reply };
                database.commit(state, withheld, deferred);
            }
            Err(errno) => deferred.answer(reply, Err(errno)),
        }
    });
}

/// Removes the WAL for an application that has the database to itself, on a thread that may block.
pub fn end_wal(database: &Arc<Database>, owner: Owner, reply: Reply<()>) {
    let this = Arc::clone(database);
    database.shared.runtime.spawn_blocking(move || reply(this.plain_writes().end_wal(owner)));
}

/// Handles a write to the database file, which belongs to a checkpoint or to a transaction with a rollback journal.
pub fn database_write(
    database: &Arc<Database>,
    handle: Handle,
    offset: u64,
    data: &[u8],
    reply: Reply<u32>,
) {
    match database.plain_writes().database_write(handle, offset, data) {
        Ok(DatabaseWrite::Done) => reply(Ok(data.len() as u32)),
        Ok(DatabaseWrite::NeedsMark) => {
            mark_and_write(database, handle, offset, data.to_vec(), reply);
        }
        Err(errno) => reply(Err(errno)),
    }
}

/// Handles the first write of an application's checkpoint. The Raft log's commit mark (its commit index on disk) is
/// synced first, so that the file does not get ahead of what the log replays after a power loss. That may block. By
/// this time it is settled which frames the checkpoint copies.
fn mark_and_write(
    database: &Arc<Database>,
    handle: Handle,
    offset: u64,
    data: Vec<u8>,
    reply: Reply<u32>,
) {
    let this = Arc::clone(database);
    let entry = database.store.applied();
    database.shared.runtime.spawn_blocking(move || match this.store.ports().sync_mark() {
        Ok(()) => {
            this.state.lock().set_marked_at(Some(entry));
            database_write(&this, handle, offset, &data, reply);
        }
        Err(error) => reply(Err(this.storage.log().errno(&error))),
    });
}

/// Handles a write to the rollback journal. One that zeroes the header is the commit point in the mode PERSIST.
pub fn journal_write(database: &Arc<Database>, offset: u64, data: Vec<u8>, reply: Reply<u32>) {
    let unasked =
        if offset == 0 { exclusive_use::implicit_write_lock(&database.state.lock()) } else { None };
    if let Some(request) = unasked {
        return lock_and_write_journal(database, request, data, reply);
    }
    let len = data.len() as u32;
    // Every write is described as a possible end of the journal. The capture decides whether it is one.
    let end = JournalEnd::Zero { offset, data };
    let answer = JournalAnswer::Written(reply, len);
    journal_event(database, end, answer, |capture, end| {
        let JournalEnd::Zero { offset, data } = end else { return JournalEvent::Pass };
        capture.journal_write(*offset, data)
    });
}

/// Takes the write lock for an application that will not ask for it ([`exclusive_use::implicit_write_lock`]), and then
/// writes the first bytes of its journal.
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
        this.storage.log().refuse(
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
    journal_event(database, JournalEnd::Truncate(len), JournalAnswer::Done(reply), |capture, _| {
        capture.journal_truncate(len)
    });
}

/// Handles the unlink of the rollback journal, which is the commit point in the mode DELETE.
pub fn journal_unlink(database: &Arc<Database>, pid: u32, reply: Reply<()>) {
    if let Some(result) = database.plain_writes().unlink_unused_journal(pid) {
        return reply(result);
    }
    journal_event(database, JournalEnd::Unlink, JournalAnswer::Done(reply), |capture, _| {
        capture.journal_unlink()
    });
}

/// Performs the operation `end` on the journal, withholds it as the commit point, or refuses it. `event` passes it to
/// the capture, which follows the transaction's writes and says what the operation means.
fn journal_event(
    database: &Arc<Database>,
    end: JournalEnd,
    answer: JournalAnswer,
    event: impl FnOnce(&mut JournalCapture, &JournalEnd) -> JournalEvent,
) {
    database.with_state(|state, deferred| {
        if let Some(Withheld::Journal { end: withheld, answer: interrupted, .. }) =
            state.stage().and_then(CommitStage::withheld)
            && *withheld == end
        {
            // The writer repeats the operation after `EINTR`.
            *interrupted = answer;
            return;
        }
        let is_committing = state.gate.hold.is_some_and(|hold| hold.phase == Phase::Committing);
        if is_committing && state.stage().is_some_and(|stage| stage.is_inherited()) {
            // The previous daemon had withheld it, and the kernel sends it again. The log has the pages.
            let withheld = Withheld::Journal { end, commit: JournalCommit::default(), answer };
            return database.take_resent(state, withheld, deferred);
        }
        match write_checks::track_journal_operation(&database.storage, state, &end, event) {
            Err(errno) => deferred.reply(answer, Err(errno)),
            Ok((JournalEvent::Pass, _)) => {
                let result = end.perform(&database.storage);
                deferred.reply(answer, result);
            }
            Ok((JournalEvent::Empty, _)) => {
                database.discard_and_end_journal(end, answer, deferred);
            }
            Ok((JournalEvent::CommitPoint(commit), _)) => {
                database.storage.note_journal_commit(!matches!(end, JournalEnd::Unlink));
                database.commit(state, Withheld::Journal { end, commit, answer }, deferred);
            }
            Ok((JournalEvent::Refuse(reason), pid)) => {
                deferred.reply(
                    answer,
                    Err(write_checks::refuse_writer(&database.storage, state, pid, &reason)),
                );
            }
        }
    });
}
