//! An application that has the database to itself: many transactions under one hold, and the end of the WAL.
//!
//! SQLite removes the WAL when the last connection closes, and when a program leaves WAL mode. What it does next tells
//! the two apart ([`super::journal_choice`]).

use std::sync::Arc;

use super::state::{Database, State};
use super::writing::{Follow, JournalFollow, Writing};
use crate::capture::{DatabaseShape, JournalCapture, JournalCommit, WalCapture};
use crate::commit::file_api::{Errno, FileKind, LockRequest, Owner, Reply};
use crate::commit::gate::Phase;
use crate::core::ports::{ByteRange, LockFile, LockKind};
use crate::sqlite::locks;
use crate::store::StoreError;

impl Database {
    /// The application begins another transaction under the same hold, after one that was committed.
    pub(in crate::commit) fn begin_next(
        &self,
        state: &mut State,
        file: LockFile,
    ) -> Result<(), Errno> {
        let follow = match state.writing.as_ref().map(|writing| &writing.follow) {
            // The application may not have brought the wal-index up to date yet.
            Some(Follow::Wal(capture)) if file == LockFile::Shm => {
                Follow::Wal(WalCapture::begin(capture.tip()))
            }
            _ => self.follow(file)?,
        };
        state.gate.next_transaction(file);
        self.follow_next(state, follow);
        Ok(())
    }

    fn follow_next(&self, state: &mut State, follow: Follow) {
        // It turned the database to WAL itself, or had an index of its own before.
        let turned = matches!(
            (state.writing.as_ref().map(|writing| &writing.follow), &follow),
            (Some(Follow::Journal(_)), Follow::Wal(_))
        );
        let writing = state.writing.take();
        let has_own_index = turned || writing.as_ref().is_some_and(|before| before.has_own_index);
        let (writes_as, inherited) =
            writing.map(|before| (before.writes_as, before.inherited)).unwrap_or_default();
        let next = Writing::new(self.store.head(), follow);
        state.writing =
            Some(Writing { writes_as, has_own_index, is_next: true, inherited, ..next });
        // No lock announces it. Without this note, the next daemon would take it for the one that is committed.
        self.keep_users(state, false);
    }

    /// There was no commit. The application that has the database to itself goes on, and its next transaction is
    /// followed from what is committed. `has_journal`: it plays its journal back first.
    pub(in crate::commit) fn follow_anew(&self, state: &mut State, has_journal: bool) {
        let hold = state.gate.hold;
        let Some(hold) = hold.filter(|hold| hold.phase == Phase::Writing) else { return };
        if !state.gate.writes_alone(&hold) {
            return;
        }
        let follow = if hold.has_journal() && !has_journal {
            let capture = JournalCapture::begin(self.shape(), &[]);
            Ok(Follow::Journal(JournalFollow { capture, dirty: false }))
        } else {
            self.follow(hold.file)
        };
        match follow {
            Ok(mut follow) => {
                let failed =
                    state.writing.as_mut().filter(|_| has_journal).map(|last| &mut last.follow);
                if let (Follow::Journal(next), Some(Follow::Journal(failed))) =
                    (&mut follow, failed)
                {
                    next.capture.take_writes_of(&mut failed.capture);
                }
                self.follow_next(state, follow);
            }
            Err(_) => state.gate.doom_writer(),
        }
    }

    /// The application that has the database to itself has checkpointed all of the WAL, and cuts it to nothing.
    pub(in crate::commit) fn empty_for_application(&self, state: &mut State) -> Result<(), Errno> {
        let has_own_index = state.writing.as_ref().is_some_and(|writing| writing.has_own_index);
        let indexed = if has_own_index { self.store.forget_frames() } else { Ok(()) };
        indexed.map_err(|error| self.errno(&error))?;
        self.set_len(FileKind::Wal, 0)?;
        let follow = self.follow(LockFile::Shm)?;
        state.gate.next_transaction(LockFile::Shm);
        self.follow_next(state, follow);
        Ok(())
    }

    pub(in crate::commit) fn shape(&self) -> DatabaseShape {
        let page_size = Some(self.store.page_size()).filter(|size| *size != 0);
        DatabaseShape { page_size, pages: self.store.pages() }
    }

    /// What the first page says about journal mode and changes is not only the writer's affair.
    pub(in crate::commit) fn prepare_first_page(
        &self,
        state: &mut State,
        commit: &mut JournalCommit,
    ) -> Result<(), StoreError> {
        let Some(writing) = &mut state.writing else { return Ok(()) };
        let is_written = commit.dirty.first() == Some(&1);
        if self.store.is_wal_unused() {
            if is_written {
                let leaves = self.store.keep_versions()?;
                if leaves && !self.store.is_wal_left() {
                    // Nothing else may have changed.
                    self.store.move_counter()?;
                }
                writing.leaves_wal = Some(leaves);
            }
        } else if writing.is_next && self.changes_anything(commit)? {
            self.store.move_counter()?;
            if !is_written {
                commit.dirty.insert(0, 1);
            }
        }
        Ok(())
    }

    /// Whether a journal ends a transaction, and not its ROLLBACK.
    fn changes_anything(&self, commit: &JournalCommit) -> Result<bool, StoreError> {
        let size = commit.page_size as usize;
        let (mut written, mut committed) = (vec![0; size], vec![0; size]);
        if self.store.size_with_overlay()? != self.store.sizes()?.database {
            return Ok(true);
        }
        for pgno in &commit.dirty {
            let offset = u64::from(pgno - 1) * size as u64;
            self.store.read_with_overlay(offset, &mut written)?;
            self.store.read_database(offset, &mut committed)?;
            if written != committed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether an application writes, and has the database to itself.
    pub(in crate::commit) fn has_lone_writer(&self) -> bool {
        let gate = &self.state.lock().gate;
        gate.hold.as_ref().is_some_and(|hold| gate.writes_alone(hold))
    }

    /// The application that has the database to itself, if it is of this process.
    pub(in crate::commit) fn exclusive_user_in(&self, pid: u32) -> Option<Owner> {
        let user = self.state.lock().gate.locks().exclusive_user();
        user.filter(|(_, of)| *of == pid).map(|(owner, _)| owner)
    }

    /// The application that has the database to itself removes the WAL.
    pub(in crate::commit) fn end_wal(self: &Arc<Self>, owner: Owner, reply: Reply<()>) {
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || {
            let ended = database.store.end_wal().map_err(|error| database.errno(&error));
            if ended == Ok(true) {
                database.kernel_cache().invalidate(0, 0);
            }
            let result = ended.map(drop).and_then(|()| database.goes_on_after_wal(owner));
            reply(result);
        });
    }

    /// Takes [`State::unasked_write_lock`] before the first bytes of the journal.
    pub(in crate::commit) fn lock_and_write_journal(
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
            database.notices.refuse(
                database.name.as_str(),
                "leave WAL mode",
                request.pid,
                "the program has the database to itself, but did not get the cluster's write lock; open \
                 the database again, and set journal_mode before locking_mode",
            );
            reply(Err(Errno(libc::EIO)));
        };
        self.lock_when_free(request, Box::new(write));
    }

    fn goes_on_after_wal(self: &Arc<Self>, owner: Owner) -> Result<(), Errno> {
        let mut state = self.state.lock();
        if !state.gate.locks().is_exclusive_user(owner) {
            // It was killed meanwhile.
            return Ok(());
        }
        self.rest_wal(&mut state, Some(owner)).map_err(|error| self.errno(&error))?;
        let writes = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
        // It needs no more locks to go on with a journal.
        if writes { self.begin_next(&mut state, LockFile::Database) } else { Ok(()) }
    }
}

impl State {
    /// The write lock that an application needs, and will not ask for. It took the database to end the WAL, which concerns
    /// this node alone, and keeps it by `locking_mode=EXCLUSIVE`.
    pub(in crate::commit) fn unasked_write_lock(&self) -> Option<LockRequest> {
        let (owner, pid) = self.gate.locks().exclusive_user()?;
        if self.gate.hold.is_some() || self.reads_without_wal != Some(owner) {
            return None;
        }
        let handle = self
            .open
            .iter()
            .filter(|(_, open)| open.kind == FileKind::Database && open.lockers.contains(&owner))
            .map(|(handle, _)| *handle)
            .max()?;
        let range = ByteRange { start: locks::RESERVED, end: locks::RESERVED };
        let (file, kind) = (LockFile::Database, LockKind::Exclusive);
        Some(LockRequest { handle, owner, pid, file, range, kind, wait: true })
    }

    /// A writer that locks the wal-index has none of its own.
    pub(in crate::commit) fn note_shared_index(&mut self, request: LockRequest) {
        if let Some(writing) = self.writing.as_mut().filter(|writing| writing.has_own_index)
            && request.file == LockFile::Shm
            && self.gate.locks().is_exclusive_user(request.owner)
        {
            writing.has_own_index = false;
        }
    }
}
