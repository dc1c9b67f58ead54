//! Writes, truncations and unlinks of applications, up to the commit point.
//!
//! invisible-until-committed: the operation that would make a transaction visible is withheld until its verdict is in
//! this node's applied log. In WAL mode, that is the write of the commit frame. With a rollback journal, it is the
//! unlink, the truncation or the zeroing of the journal. A journal that ends without a changed page, as after a
//! ROLLBACK, is not a transaction (Rule 8). The exceptions are the pending commits ([`super::tail`]).

use std::sync::Arc;

use super::commit_stage::CommitStage;
use super::lifecycle::Database;
use super::plain_writes::DatabaseWrite;
use super::withheld::{JournalAnswer, JournalEnd, Withheld};
use super::{exclusive_use, locking, write_checks};
use crate::file_api::{Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer};
use litefs_py_logic::capture::{JournalCapture, JournalCommit, JournalEvent, WalEvent};
use litefs_py_logic::gate::Phase;

/// Handles a write to the WAL. A writer that has lost its lock (Rule 1), or makes a second transaction under it (Rule 20),
/// would commit on an unknown base, and gets `EIO`.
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
        database.notice_next_transaction(state, deferred);
        let event = write_checks::follow_wal(&database.storage, state, writer, offset, &data);
        if let Some(transaction) = state.transaction.as_mut().filter(|_| event.is_ok()) {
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
                if let Some(changes) = database.admitting(state, &transaction, (offset, &data)) {
                    let written =
                        database.pend(state, &changes, &transaction, (offset, &data), deferred);
                    return deferred.answer(reply, written);
                }
                if database.joins_group(state, &transaction, (offset, &data)) {
                    let written =
                        database.add_to_group(state, &transaction, (offset, &data), deferred);
                    return deferred.answer(reply, written);
                }
                let withheld = Withheld::WalWrite { offset, data, transaction, reply };
                database.commit(state, withheld, deferred);
            }
            Err(errno) => deferred.answer(reply, Err(errno)),
        }
    });
}

/// Removes the WAL for the application that has exclusive use.
pub fn end_wal(database: &Arc<Database>, owner: Owner, reply: Reply<()>) {
    let me = Arc::clone(database);
    database.shared.runtime.spawn_blocking(move || reply(me.plain_writes().end_wal(owner)));
}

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

/// Handles the first write of an application's checkpoint. Rule 10: the log's mark is synced first, so that the
/// file does not get ahead of the log. That may block. By now it is settled which frames the checkpoint copies.
fn mark_and_write(
    database: &Arc<Database>,
    handle: Handle,
    offset: u64,
    data: Vec<u8>,
    reply: Reply<u32>,
) {
    let me = Arc::clone(database);
    let entry = database.store.applied();
    database.shared.runtime.spawn_blocking(move || match me.store.ports().sync_mark() {
        Ok(()) => {
            me.state.lock().set_marked_at(Some(entry));
            database_write(&me, handle, offset, &data, reply);
        }
        Err(error) => reply(Err(me.storage.log().errno(&error))),
    });
}

pub fn journal_write(database: &Arc<Database>, offset: u64, data: Vec<u8>, reply: Reply<u32>) {
    let unasked =
        if offset == 0 { exclusive_use::unasked_write_lock(&database.state.lock()) } else { None };
    if let Some(request) = unasked {
        return lock_and_write_journal(database, request, data, reply);
    }
    let len = data.len() as u32;
    let end = JournalEnd::Zero { offset, data };
    let answer = JournalAnswer::Written(reply, len);
    journal_event(database, end, answer, |capture, end| {
        let JournalEnd::Zero { offset, data } = end else { return JournalEvent::Pass };
        capture.journal_write(*offset, data)
    });
}

/// Takes the [`exclusive_use::unasked_write_lock`] before the first bytes of the journal are written.
fn lock_and_write_journal(
    database: &Arc<Database>,
    request: LockRequest,
    header: Vec<u8>,
    reply: Reply<u32>,
) {
    let me = Arc::clone(database);
    let write = move |locked: Result<(), Errno>| {
        if locked.is_ok() {
            return journal_write(&me, 0, header, reply);
        }
        me.storage.log().refuse(
            "leave WAL mode",
            request.pid,
            "the program has the database to itself, but did not get the cluster's write lock; open \
             the database again, and set journal_mode before locking_mode",
        );
        reply(Err(Errno(libc::EIO)));
    };
    locking::lock_when_free(database, request, Box::new(write));
}

pub fn journal_truncate(database: &Arc<Database>, len: u64, reply: Reply<()>) {
    journal_event(database, JournalEnd::Truncate(len), JournalAnswer::Done(reply), |capture, _| {
        capture.journal_truncate(len)
    });
}

pub fn journal_unlink(database: &Arc<Database>, pid: u32, reply: Reply<()>) {
    if let Some(result) = database.plain_writes().unlink_unused_journal(pid) {
        return reply(result);
    }
    journal_event(database, JournalEnd::Unlink, JournalAnswer::Done(reply), |capture, _| {
        capture.journal_unlink()
    });
}

/// Performs an operation on the journal, withholds it as the commit point, or refuses it.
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
        match write_checks::follow_journal(&database.storage, state, &end, event) {
            Err(errno) => deferred.reply(answer, Err(errno)),
            Ok((JournalEvent::Pass, _)) => {
                let result = end.perform(&database.storage);
                deferred.reply(answer, result);
            }
            Ok((JournalEvent::Empty, _)) => {
                database.drop_and_end(end, answer, deferred);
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
