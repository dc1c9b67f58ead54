//! What applications do to the WAL and the database file, and what becomes of it.
//!
//! invisible-until-committed: the operation that would make a transaction visible is withheld here
//! until its verdict is in this node's applied log.

use std::sync::Arc;

use super::bytes::Wal;
use super::state::{Database, Later, State};
use super::writing::{Follow, Withheld, Writing};
use crate::capture::{CaptureError, JournalEvent, Refusal, WalEvent};
use crate::commit::file_api::{Errno, FileKind, Handle, Reply, Writer};
use crate::commit::gate::Phase;
use crate::core::ports::LockFile;
use crate::sqlite::wal::{HEADER_SIZE, frame_offset};
use crate::store::JournalMode;

impl Database {
    /// A write to the WAL. Rule 1 and Rule 20 show here as EIO.
    pub(in crate::commit) fn wal_write(
        self: &Arc<Self>,
        writer: Writer<'_>,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    ) {
        let mut later = Later::default();
        let mut state = self.state.lock();
        match self.follow_wal(&mut state, writer, offset, &data) {
            Ok(WalEvent::Pass | WalEvent::Repeat) => {
                let len = data.len() as u32;
                let result = self.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                later.answer(reply, result);
            }
            Ok(WalEvent::CommitPoint(transaction)) => {
                let withheld = Withheld::WalWrite { offset, data, transaction, reply };
                self.commit(&mut state, withheld, &mut later);
            }
            Err(errno) => later.answer(reply, Err(errno)),
        }
        drop(state);
        later.run(self);
    }

    fn follow_wal(
        &self,
        state: &mut State,
        writer: Writer<'_>,
        offset: u64,
        data: &[u8],
    ) -> Result<WalEvent, Errno> {
        let alone = state.gate.hold.filter(|hold| state.gate.writes_alone(hold));
        let Some(pid) = state.wal_writer(writer) else {
            self.notices.refuse(
                self.name.as_str(),
                "write without the write lock",
                0,
                "only SQLite writes here, and it locks first; copy a database in with SQLite's \
                 .backup, .restore or VACUUM INTO",
            );
            return Err(Errno(libc::EPERM));
        };
        let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
        let Some(Writing { follow: Follow::Wal(capture), inherited, has_own_index, .. }) =
            &mut state.writing
        else {
            return Err(Errno(libc::EIO));
        };
        let has_own_index = *has_own_index;
        let committed = match phase {
            Some(Phase::Writing) => false,
            // The daemon before this one had withheld it, and the kernel asks again.
            Some(Phase::Committing) if inherited.is_some() => false,
            Some(Phase::Committed { .. }) => true,
            // The verdict is sticky for as long as the lock is held.
            _ => return Err(Errno(libc::EIO)),
        };
        let files = self.store.files().map_err(|error| self.errno(&error))?;
        let wal = Wal(files.wal());
        if alone.is_some() {
            capture.writer_is_alone();
        }
        match capture.write(&wal, offset, data) {
            Err(CaptureError::SecondTransaction { .. }) if committed && alone.is_some() => {
                self.begin_next(state, LockFile::Shm)?;
                self.follow_wal(state, writer, offset, data)
            }
            Ok(event) if has_own_index && offset < HEADER_SIZE as u64 => {
                // It begins the WAL anew, and is about to overwrite what the wal-index says.
                let indexed = self.store.index_for_application(capture.tip());
                indexed.map(|()| event).map_err(|error| self.errno(&error))
            }
            Ok(WalEvent::CommitPoint(_)) if committed => {
                // Rule 20: at most one transaction per hold of the write lock.
                tracing::warn!(database = %self.name, "a second transaction under one write lock");
                Err(Errno(libc::EIO))
            }
            Ok(event) => Ok(event),
            Err(error) => {
                tracing::warn!(
                    database = %self.name, pid, %error,
                    "a write to the WAL that is not SQLite's; refused, and the transaction with it"
                );
                state.gate.doom_writer();
                Err(Errno(libc::EIO))
            }
        }
    }

    /// SQLite cuts the WAL when it checkpoints with TRUNCATE, all readers shut out; and behind the commit
    /// frame, to what `journal_size_limit` says (`walLimitSize`, wal.c).
    pub(in crate::commit) fn wal_truncate(self: &Arc<Self>, len: u64, reply: Reply<()>) {
        let mut state = self.state.lock();
        let alone = state.gate.hold.is_some_and(|hold| state.gate.writes_alone(&hold));
        if alone && len == 0 {
            let emptied = self.empty_for_application(&mut state);
            drop(state);
            return reply(emptied);
        }
        let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
        let allowed = match (phase, state.writing.as_ref().map(|writing| &writing.follow)) {
            (Some(Phase::Writing), _) => true,
            (Some(Phase::Committed { .. }), Some(Follow::Wal(capture))) => capture
                .tip()
                .is_some_and(|tip| len >= frame_offset(tip.page_size, tip.frame.saturating_add(1))),
            _ => false,
        };
        let result =
            if allowed { self.set_len(FileKind::Wal, len) } else { Err(Errno(libc::EPERM)) };
        drop(state);
        reply(result);
    }

    /// The shm never shrinks (Rule 3); growing it is what SQLite does before it maps a new region.
    pub(in crate::commit) fn shm_truncate(&self, len: u64) -> Result<(), Errno> {
        if len < self.len_of(FileKind::Shm)? {
            return Err(Errno(libc::EPERM));
        }
        self.set_len(FileKind::Shm, len)
    }

    /// A write to the database file: a checkpoint's (WAL), which is no transaction, or a rollback
    /// mode writer's, which goes to the overlay (Rule 8).
    pub(in crate::commit) fn database_write(
        self: &Arc<Self>,
        handle: Handle,
        offset: u64,
        data: &[u8],
        reply: Reply<u32>,
    ) {
        let len = data.len() as u32;
        let mut state = self.state.lock();
        let result = if self.mode() == JournalMode::Wal {
            if state.gate.locks().app_checkpoints() && !self.is_marked(&state) {
                drop(state);
                return self.mark_and_write(handle, offset, data.to_vec(), reply);
            }
            self.checkpoint_write(&state, offset, data)
        } else {
            self.journal_writer(&state, Some(handle)).and_then(|_| {
                let Some(Writing { follow: Follow::Journal(follow), .. }) = &mut state.writing
                else {
                    return Err(Errno(libc::EIO));
                };
                if let JournalEvent::Refuse(reason) = follow.capture.db_write(offset, data) {
                    return Err(self.refuse_writer(&mut state, 0, &reason));
                }
                follow.dirty = true;
                self.store.overlay_write(offset, data).map_err(|error| self.errno(&error))
            })
        };
        drop(state);
        reply(result.map(|()| len));
    }

    /// Rule 1: after a refusal nothing more of this writer is accepted. `pid`: of a process that writes without the lock.
    pub(in crate::commit) fn refuse_writer(
        &self,
        state: &mut State,
        pid: u32,
        reason: &Refusal,
    ) -> Errno {
        let holder = state.gate.hold.as_ref().map(|hold| hold.pid);
        let kind = if holder.is_some() { "rollback journal" } else { "journal" };
        let pid = holder.unwrap_or(pid);
        self.notices.refuse(self.name.as_str(), kind, pid, &reason.to_string());
        state.gate.doom_writer();
        Errno(libc::EIO)
    }

    /// What a checkpoint writes to the database (under byte 121) is no transaction.
    fn checkpoint_write(&self, state: &State, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.refuse_if_read_beside(state)?;
        if !state.gate.locks().app_checkpoints() {
            self.notices.refuse(
                self.name.as_str(),
                "write beside the WAL",
                0,
                "a database in WAL mode is changed through its WAL only; copy a database in with \
                 SQLite's .backup, .restore or VACUUM INTO",
            );
            return Err(Errno(libc::EPERM));
        }
        self.write_bytes(FileKind::Database, offset, data)
    }

    fn refuse_if_read_beside(&self, state: &State) -> Result<(), Errno> {
        if !state.gate.locks().is_read_beside() {
            return Ok(());
        }
        self.notices.refuse(
            self.name.as_str(),
            "checkpoint",
            state.gate.hold.map_or(0, |hold| hold.pid),
            "the daemon copies the database beside a program that has it to itself; commits go on, and \
             the program's next checkpoint does the work",
        );
        Err(Errno(libc::EIO))
    }

    /// SQLite sets the size when all of the WAL is in the database file (`walCheckpoint`).
    fn checkpoint_truncate(&self, state: &State, len: u64) -> Result<(), Errno> {
        self.refuse_if_read_beside(state)?;
        self.set_len(FileKind::Database, len)?;
        let has_own_index = state.writing.as_ref().is_some_and(|writing| writing.has_own_index);
        let told = if has_own_index { self.store.all_is_copied() } else { Ok(()) };
        told.map_err(|error| self.errno(&error))
    }

    /// Rule 10: whether the log's mark covers what an application's checkpoint copies. No lock announces the checkpoints
    /// of one that has the database to itself.
    fn is_marked(&self, state: &State) -> bool {
        let is_alone = state.gate.locks().exclusive_user().is_some();
        state.marked_at.is_some_and(|entry| !is_alone || entry == self.store.applied())
    }

    /// The first page that an application's checkpoint writes. Rule 10: the log's mark is synced
    /// before, on a thread that may wait; what the checkpoint copies is settled by now.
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
            Err(error) => reply(Err(database.errno(&error))),
        });
    }

    /// Whether this open file may write to the database file with a rollback journal: how far its transaction is.
    fn journal_writer(&self, state: &State, handle: Option<Handle>) -> Result<Phase, Errno> {
        let hold = state.gate.hold.as_ref().filter(|hold| {
            state.gate.locks().is_reserved()
                && hold.has_journal()
                && hold.application().is_some()
                && handle == Some(hold.handle)
        });
        let Some(hold) = hold else {
            self.notices.refuse(
                self.name.as_str(),
                "write without the write lock",
                0,
                "only SQLite writes here, and it locks first; cp, dd and mv cannot be followed. \
                 Copy a database in with SQLite's .backup, .restore or VACUUM INTO",
            );
            return Err(Errno(libc::EPERM));
        };
        if hold.may_write() { Ok(hold.phase) } else { Err(Errno(libc::EIO)) }
    }

    pub(in crate::commit) fn database_truncate(
        self: &Arc<Self>,
        handle: Option<Handle>,
        len: u64,
        reply: Reply<()>,
    ) {
        let mut state = self.state.lock();
        let wal = self.mode() == JournalMode::Wal;
        let size = self.len_of(FileKind::Database).unwrap_or(u64::MAX);
        let result = if len == size && len == 0 {
            // O_TRUNC on a file that nobody has written yet.
            Ok(())
        } else if wal {
            if state.gate.locks().app_checkpoints() {
                self.checkpoint_truncate(&state, len)
            } else {
                self.notices.refuse(
                    self.name.as_str(),
                    "truncate",
                    0,
                    "a database is not emptied by truncation, and cp cannot be followed; put another \
                     in its place with SQLite's .restore, or remove the file to delete the database \
                     on all nodes",
                );
                Err(Errno(libc::EPERM))
            }
        } else {
            self.journal_writer(&state, handle).and_then(|phase| {
                // VACUUM cuts the file after its commit point: it has its size already.
                if matches!(phase, Phase::Committed { .. }) {
                    return Ok(());
                }
                let Some(Writing { follow: Follow::Journal(follow), .. }) = &mut state.writing
                else {
                    return Err(Errno(libc::EIO));
                };
                if let JournalEvent::Refuse(reason) = follow.capture.db_truncate(len) {
                    return Err(self.refuse_writer(&mut state, 0, &reason));
                }
                follow.dirty = true;
                self.store.overlay_truncate(len).map_err(|error| self.errno(&error))
            })
        };
        drop(state);
        reply(result);
    }
}

impl State {
    /// The process that has the write lock of the WAL, if it is the one that writes: the lock's owner, or an owner
    /// of open-file locks in the same process, which is as far as SQLite's own locks tell connections apart.
    fn wal_writer(&mut self, writer: Writer<'_>) -> Option<u32> {
        let hold = self.gate.hold.as_ref().filter(|hold| !hold.has_journal())?;
        let writing = self.writing.as_mut()?;
        let (Some(holder), Some(owner)) = (hold.application(), writer.owner) else {
            let is_same = hold.application().is_some() || writer.owner.is_none();
            return is_same.then_some(hold.pid);
        };
        if owner == holder || writing.writes_as == Some(owner) {
            return Some(hold.pid);
        }
        let is_same = (writer.pid)() == hold.pid;
        if is_same {
            writing.writes_as = Some(owner);
        }
        is_same.then_some(hold.pid)
    }
}
