//! Writes, truncations and unlinks of applications, up to the commit point.
//!
//! invisible-until-committed: the operation that would make a transaction visible is withheld until its verdict is in
//! this node's applied log. In WAL mode, that is the write of the commit frame. With a rollback journal, it is the
//! unlink, the truncation or the zeroing of the journal. A journal that ends without a changed page, as after a
//! ROLLBACK, is not a transaction (Rule 8).

use std::sync::Arc;

use super::lifecycle::{Database, Deferred};
use super::open_transaction::{Follow, JournalAnswer, JournalEnd, OpenTransaction, Withheld};
use super::{exclusive_use, write_checks};
use crate::file_api::{Errno, FileKind, Handle, LockRequest, Owner, Reply, Writer};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::{JournalCapture, JournalCommit, JournalEvent, WalEvent};
use litefs_py_logic::gate::Phase;
use litefs_py_logic::sqlite::wal::frame_offset;
use litefs_py_store::JournalMode;

impl Database {
    /// Handles a write to the WAL. A violation of Rule 1 or Rule 20 is answered with `EIO`.
    pub(super) fn wal_write(
        self: &Arc<Self>,
        writer: Writer<'_>,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    ) {
        self.with_state(|state, deferred| {
            match write_checks::follow_wal(&self.storage, state, writer, offset, &data) {
                Ok(WalEvent::Pass | WalEvent::Repeat) => {
                    let len = data.len() as u32;
                    let result =
                        self.storage.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                    deferred.answer(reply, result);
                }
                Ok(WalEvent::CommitPoint(transaction)) => {
                    let withheld = Withheld::WalWrite { offset, data, transaction, reply };
                    self.commit(state, withheld, deferred);
                }
                Err(errno) => deferred.answer(reply, Err(errno)),
            }
        });
    }

    /// SQLite truncates the WAL in a TRUNCATE checkpoint, while all readers are locked out. It also truncates it behind
    /// the commit frame, to the size that `journal_size_limit` sets (`walLimitSize`, wal.c).
    pub(super) fn wal_truncate(self: &Arc<Self>, len: u64, reply: Reply<()>) {
        let mut state = self.state.lock();
        let alone = state.gate.hold.is_some_and(|hold| state.gate.writes_alone(&hold));
        if alone && len == 0 {
            let emptied = exclusive_use::empty_wal(&self.storage, &mut state);
            drop(state);
            return reply(emptied);
        }
        let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
        let allowed =
            match (phase, state.transaction.as_ref().map(|transaction| &transaction.follow)) {
                (Some(Phase::Writing), _) => true,
                (Some(Phase::Committed { .. }), Some(Follow::Wal(capture))) => {
                    capture.tip().is_some_and(|tip| {
                        len >= frame_offset(tip.page_size, tip.frame.saturating_add(1))
                    })
                }
                _ => false,
            };
        let result = if allowed {
            self.storage.set_len(FileKind::Wal, len)
        } else {
            Err(Errno(libc::EPERM))
        };
        drop(state);
        reply(result);
    }

    /// Removes the WAL for the application that has exclusive use.
    pub(super) fn end_wal(self: &Arc<Self>, owner: Owner, reply: Reply<()>) {
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || {
            let ended = database.store.end_wal().map_err(|error| database.storage.errno(&error));
            if ended == Ok(true) {
                database.storage.kernel_cache().invalidate(0, 0);
            }
            let result = ended.map(drop).and_then(|()| {
                exclusive_use::continue_after_wal(
                    &database.storage,
                    &mut database.state.lock(),
                    owner,
                )
            });
            reply(result);
        });
    }

    /// The shm never shrinks (Rule 3). SQLite grows it before it maps a new region.
    pub(super) fn shm_truncate(&self, len: u64) -> Result<(), Errno> {
        if len < self.storage.len_of(FileKind::Shm)? {
            return Err(Errno(libc::EPERM));
        }
        self.storage.set_len(FileKind::Shm, len)
    }

    /// Handles a write to the database file. In WAL mode it belongs to a checkpoint. With a rollback journal it belongs
    /// to a transaction, and goes to the overlay (Rule 8).
    pub(super) fn database_write(
        self: &Arc<Self>,
        handle: Handle,
        offset: u64,
        data: &[u8],
        reply: Reply<u32>,
    ) {
        let len = data.len() as u32;
        let mut state = self.state.lock();
        let result = if self.storage.mode() == JournalMode::Wal {
            if state.gate.locks().app_checkpoints()
                && !write_checks::is_marked(&self.storage, &state)
            {
                drop(state);
                return self.mark_and_write(handle, offset, data.to_vec(), reply);
            }
            write_checks::checkpoint_write(&self.storage, &state, offset, data)
        } else {
            write_checks::journal_writer(&self.storage, &state, Some(handle)).and_then(|_| {
                let Some(OpenTransaction { follow: Follow::Journal(follow), .. }) =
                    &mut state.transaction
                else {
                    return Err(Errno(libc::EIO));
                };
                if let JournalEvent::Refuse(reason) = follow.capture.db_write(offset, data) {
                    return Err(write_checks::refuse_writer(&self.storage, &mut state, 0, &reason));
                }
                follow.dirty = true;
                self.store.overlay_write(offset, data).map_err(|error| self.storage.errno(&error))
            })
        };
        drop(state);
        reply(result.map(|()| len));
    }

    /// Handles the first write of an application's checkpoint. Rule 10: the log's mark is synced first, on a thread
    /// that may block. By now it is settled which frames the checkpoint copies.
    fn mark_and_write(
        self: &Arc<Self>,
        handle: Handle,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    ) {
        let database = Arc::clone(self);
        let entry = self.store.applied();
        self.shared.runtime.spawn_blocking(move || match database.store.sync_mark() {
            Ok(()) => {
                database.state.lock().marked_at = Some(entry);
                database.database_write(handle, offset, &data, reply);
            }
            Err(error) => reply(Err(database.storage.errno(&error))),
        });
    }

    pub(super) fn database_truncate(
        self: &Arc<Self>,
        handle: Option<Handle>,
        len: u64,
        reply: Reply<()>,
    ) {
        let mut state = self.state.lock();
        let wal = self.storage.mode() == JournalMode::Wal;
        let size = self.storage.len_of(FileKind::Database).unwrap_or(u64::MAX);
        let result = if len == size && len == 0 {
            // O_TRUNC on a file that nobody has written yet.
            Ok(())
        } else if wal {
            if state.gate.locks().app_checkpoints() {
                write_checks::checkpoint_truncate(&self.storage, &state, len)
            } else {
                self.storage.refuse(
                    "truncate",
                    0,
                    "a database is not emptied by truncation, and cp cannot be followed; put another \
                     in its place with SQLite's .restore, or remove the file to delete the database \
                     on all nodes",
                );
                Err(Errno(libc::EPERM))
            }
        } else {
            write_checks::journal_writer(&self.storage, &state, handle).and_then(|phase| {
                // VACUUM truncates the file after its commit point, when the file has its new size already.
                if matches!(phase, Phase::Committed { .. }) {
                    return Ok(());
                }
                let Some(OpenTransaction { follow: Follow::Journal(follow), .. }) =
                    &mut state.transaction
                else {
                    return Err(Errno(libc::EIO));
                };
                if let JournalEvent::Refuse(reason) = follow.capture.db_truncate(len) {
                    return Err(write_checks::refuse_writer(&self.storage, &mut state, 0, &reason));
                }
                follow.dirty = true;
                self.store.overlay_truncate(len).map_err(|error| self.storage.errno(&error))
            })
        };
        drop(state);
        reply(result);
    }

    /// SQLite creates a journal when it is about to write, and a WAL when it finds none.
    pub(super) fn create_companion(&self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        match kind {
            FileKind::Database | FileKind::Shm => Ok(()),
            FileKind::Wal => {
                let mut state = self.state.lock();
                state.resume_wal(&self.storage);
                let alone = state.gate.hold.filter(|hold| state.gate.writes_alone(hold));
                if self.is_wal() && alone.is_some_and(|hold| hold.has_journal()) {
                    // The application has switched to WAL mode, and keeps its lock.
                    exclusive_use::begin_next(&self.storage, &mut state, LockFile::Shm)?;
                }
                Ok(())
            }
            FileKind::Journal => {
                let state = self.state.lock();
                let has_begun = state.gate.hold.is_some_and(|hold| hold.has_journal());
                if self.storage.mode() == JournalMode::Wal
                    && !has_begun
                    && !self.storage.journal_exists()
                {
                    self.storage.refuse(
                        "leave WAL mode",
                        pid,
                        "the database is in WAL mode, and stays there: a rollback journal beside \
                         it would be a second way to write",
                    );
                    return Err(Errno(libc::EACCES));
                }
                if exclusive_use::unasked_write_lock(&state).is_none() {
                    write_checks::journal_hold(&state)?;
                }
                self.store.journal(true).map(drop).map_err(|error| self.storage.errno(&error))
            }
        }
    }

    pub(super) fn journal_write(self: &Arc<Self>, offset: u64, data: Vec<u8>, reply: Reply<u32>) {
        let unasked =
            if offset == 0 { exclusive_use::unasked_write_lock(&self.state.lock()) } else { None };
        if let Some(request) = unasked {
            return self.lock_and_write_journal(request, data, reply);
        }
        let len = data.len() as u32;
        let end = JournalEnd::Zero { offset, data };
        let answer = JournalAnswer::Written(reply, len);
        self.journal_event(end, answer, |capture, end| {
            let JournalEnd::Zero { offset, data } = end else { return JournalEvent::Pass };
            capture.journal_write(*offset, data)
        });
    }

    /// Takes the [`exclusive_use::unasked_write_lock`] before the first bytes of the journal are written.
    fn lock_and_write_journal(
        self: &Arc<Self>,
        request: LockRequest,
        header: Vec<u8>,
        reply: Reply<u32>,
    ) {
        let database = Arc::clone(self);
        let write = move |locked: Result<(), Errno>| {
            if locked.is_ok() {
                return database.journal_write(0, header, reply);
            }
            database.storage.refuse(
                "leave WAL mode",
                request.pid,
                "the program has the database to itself, but did not get the cluster's write lock; open \
                 the database again, and set journal_mode before locking_mode",
            );
            reply(Err(Errno(libc::EIO)));
        };
        self.lock_when_free(request, Box::new(write));
    }

    pub(super) fn journal_truncate(self: &Arc<Self>, len: u64, reply: Reply<()>) {
        self.journal_event(JournalEnd::Truncate(len), JournalAnswer::Done(reply), |capture, _| {
            capture.journal_truncate(len)
        });
    }

    pub(super) fn journal_unlink(self: &Arc<Self>, pid: u32, reply: Reply<()>) {
        let state = self.state.lock();
        let is_unused = state.gate.hold.is_none();
        // The journal modes TRUNCATE and PERSIST leave one behind, and `rm -r` removes it first.
        let is_left_over = is_unused && !self.storage.journal_is_hot();
        // Rule 8: the daemon is about to remove the journal of a writer that has gone, and does not read it.
        let removed = (is_left_over || state.gate.has_hidden_changes())
            .then(|| JournalEnd::Unlink.perform(&self.storage));
        drop(state);
        if let Some(removed) = removed {
            return reply(removed);
        }
        if is_unused {
            self.storage.refuse(
                "unlink of the journal",
                pid,
                "only SQLite may remove a journal, while it holds the database's write lock",
            );
            return reply(Err(Errno(libc::EACCES)));
        }
        self.journal_event(JournalEnd::Unlink, JournalAnswer::Done(reply), |capture, _| {
            capture.journal_unlink()
        });
    }

    /// Performs an operation on the journal, withholds it as the commit point, or refuses it.
    fn journal_event(
        self: &Arc<Self>,
        end: JournalEnd,
        answer: JournalAnswer,
        event: impl FnOnce(&mut JournalCapture, &JournalEnd) -> JournalEvent,
    ) {
        self.with_state(|state, deferred| {
            let is_committing = state.gate.hold.is_some_and(|hold| hold.phase == Phase::Committing);
            let inherited =
                state.transaction.as_mut().and_then(|transaction| transaction.inherited.as_mut());
            if let Some(inherited) = inherited.filter(|_| is_committing) {
                // The previous daemon had withheld it, and the kernel sends it again. The log has the pages.
                let commit = JournalCommit::default();
                inherited.withheld = Some(Withheld::Journal { end, commit, answer });
                return self.finish_inherited(state, deferred);
            }
            let hold = write_checks::journal_hold(state).map(|hold| (hold.phase, hold.pid));
            let event = hold.and_then(|(phase, pid)| {
                if matches!(phase, Phase::Committed { .. }) {
                    // An unlink or truncation after the commit point is not a second commit. A write begins the next
                    // transaction.
                    if !matches!(end, JournalEnd::Zero { .. }) {
                        return Ok((JournalEvent::Pass, pid));
                    }
                    exclusive_use::begin_next(&self.storage, state, LockFile::Database)?;
                }
                let Some(OpenTransaction { follow: Follow::Journal(follow), .. }) =
                    &mut state.transaction
                else {
                    return Err(Errno(libc::EIO));
                };
                Ok((event(&mut follow.capture, &end), pid))
            });
            match event {
                Err(errno) => deferred.reply(answer, Err(errno)),
                Ok((JournalEvent::Pass, _)) => {
                    let result = end.perform(&self.storage);
                    deferred.reply(answer, result);
                }
                Ok((JournalEvent::Empty, _)) => {
                    self.drop_and_end(end, answer, deferred);
                }
                Ok((JournalEvent::CommitPoint(commit), _)) => {
                    self.commit(state, Withheld::Journal { end, commit, answer }, deferred);
                }
                Ok((JournalEvent::Refuse(reason), pid)) => {
                    deferred.reply(
                        answer,
                        Err(write_checks::refuse_writer(&self.storage, state, pid, &reason)),
                    );
                }
            }
        });
    }

    /// Ends a journal whose transaction changed nothing. Rule 16: the kernel's cache of the overlay is dropped on a
    /// thread that no reader waits for.
    pub(super) fn drop_and_end(
        self: &Arc<Self>,
        end: JournalEnd,
        answer: JournalAnswer,
        deferred: &mut Deferred,
    ) {
        deferred.task(self, move |database| {
            database.store.overlay_drop();
            answer.give(end.perform(&database.storage));
        });
    }
}
