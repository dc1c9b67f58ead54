//! Lock requests of applications, from the mount to the gate and back.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::{Database, Later, State};
use super::writing::{Follow, JournalFollow, Writing};
use crate::capture::{JournalCapture, WalCapture};
use crate::commit::counters::count;
use crate::commit::file_api::{Errno, FileKind, Reply};
use crate::commit::gate::{Answer, Event, LockRequest, RequestId};
use crate::core::ports::{LockFile, LockKind};

impl Database {
    pub(in crate::commit) fn lock_request(
        self: &Arc<Self>,
        request: LockRequest,
        reply: Reply<()>,
    ) {
        if self.shared.leaves(request) {
            return self.shared.left_requests.lock().push(reply);
        }
        let mut later = Later::default();
        let mut state = self.state.lock();
        self.recall_for(&mut state, request, &mut later);
        if request.kind == LockKind::Unlock {
            self.step_in(&mut state, Event::Unlock(request), &mut later);
            later.answer(reply, Ok(()));
        } else if state.would_use_wal(request) || self.is_fenced_off(&state, request) {
            later.answer(reply, Err(Errno(libc::EAGAIN)));
        } else {
            self.rest_wal_for_writer(&mut state, request);
            state.note_shared_index(request);
            self.note_locker(&mut state, request);
            let id = state.requests.add(request, reply);
            self.step_in(&mut state, Event::Lock { id, request }, &mut later);
        }
        drop(state);
        later.run(self);
    }

    /// Rule 54: whether this asks for the write lock through a handle that must not write.
    fn is_fenced_off(&self, state: &State, request: LockRequest) -> bool {
        let is_fenced_off = request.is_to_write()
            && (state.fenced.contains(&request.handle) || !self.shared.is_granted(&self.name));
        if is_fenced_off {
            let why = "this database belongs to an application that runs elsewhere, or that has moved since the \
                       program opened it; litefs-py app list shows where it runs";
            self.notices.refuse(self.name.as_str(), "no grant", request.pid, why);
        }
        is_fenced_off
    }

    pub(in crate::commit) fn answer(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        answer: Answer,
        later: &mut Later,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        let errno = match answer {
            Answer::Granted if self.may_lack_the_index(state, request) => {
                return self.answer_reader_without_index(request, reply, later);
            }
            Answer::Granted => {
                state.cache_lock(request);
                return later.answer(reply, Ok(()));
            }
            Answer::Busy => libc::EAGAIN,
            Answer::Taken => {
                self.name_the_writer(state, request.pid);
                libc::EAGAIN
            }
            Answer::NotInTime => {
                self.name_the_writer(state, request.pid);
                count(&self.shared.counters.locks_busy);
                libc::EAGAIN
            }
            Answer::Deleted => libc::EIO,
        };
        later.answer(reply, Err(Errno(errno)));
    }

    pub(in crate::commit) fn begin_write(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        later: &mut Later,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        // The request may have waited for the cluster's lock since before the restart began.
        if self.shared.leaves(request) {
            self.step_in(state, Event::WriteFailed(request), later);
            return self.shared.left_requests.lock().push(reply);
        }
        self.is_writer_fenced.store(state.fenced.contains(&request.handle), Ordering::SeqCst);
        let file = state.gate.hold.as_ref().map_or(request.file, |hold| hold.file);
        let has_own_index = state.gate.locks().has_own_index(request.owner);
        let cut = if has_own_index { self.store.match_wal_to_index() } else { Ok(()) };
        let follow = cut.map_err(|error| self.errno(&error)).and_then(|()| self.follow(file));
        match follow {
            Ok(follow) => {
                let writing = Writing::new(self.store.head(), follow);
                state.writing = Some(Writing { has_own_index, ..writing });
                count(&self.shared.counters.locks_granted);
                later.answer(reply, Ok(()));
            }
            Err(errno) => {
                self.step_in(state, Event::WriteFailed(request), later);
                count(&self.shared.counters.locks_busy);
                later.answer(reply, Err(errno));
            }
        }
    }

    pub(in crate::commit) fn follow(&self, file: LockFile) -> Result<Follow, Errno> {
        Ok(match file {
            LockFile::Shm => {
                // Rule 4: from the live wal-index, never from memory.
                let tip = self.store.wal_tip().map_err(|error| self.errno(&error))?;
                Follow::Wal(WalCapture::begin(tip))
            }
            LockFile::Database => {
                let dirty = self.store.has_overlay();
                Follow::Journal(JournalFollow { capture: self.begin_journal(), dirty })
            }
        })
    }

    /// Follows a rollback journal from the database as its writer finds it.
    pub(in crate::commit) fn begin_journal(&self) -> JournalCapture {
        let size = crate::sqlite::journal::HEADER_SIZE as u32;
        let head = self.read_bytes(FileKind::Journal, 0, size);
        JournalCapture::begin(self.shape(), &head.unwrap_or_default())
    }
}
