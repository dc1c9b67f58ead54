//! The rollback journal: where a transaction in DELETE, TRUNCATE or PERSIST mode ends.
//!
//! The commit point is the unlink, the truncate or the zeroing of the journal. A journal finalised
//! with no page changed is no transaction (Rule 8): a ROLLBACK ends that way.

use std::sync::Arc;

use super::state::{Database, Later, State};
use super::writing::{Follow, JournalAnswer, JournalEnd, Withheld, Writing};
use crate::capture::{JournalCapture, JournalCommit, JournalEvent};
use crate::commit::file_api::{Errno, FileKind, Reply};
use crate::commit::gate::{Hold, Phase};
use crate::core::ports::LockFile;
use crate::store::JournalMode;

impl Database {
    /// SQLite makes a journal when it is about to write, and a WAL when it finds none.
    pub(in crate::commit) fn create_companion(
        &self,
        kind: FileKind,
        pid: u32,
    ) -> Result<(), Errno> {
        match kind {
            FileKind::Database | FileKind::Shm => Ok(()),
            FileKind::Wal => {
                let mut state = self.state.lock();
                self.use_wal_again(&mut state);
                let alone = state.gate.hold.filter(|hold| state.gate.writes_alone(hold));
                if self.is_wal() && alone.is_some_and(|hold| hold.has_journal()) {
                    // It turned the database to WAL, and keeps its lock.
                    self.begin_next(&mut state, LockFile::Shm)?;
                }
                Ok(())
            }
            FileKind::Journal => {
                let state = self.state.lock();
                let has_begun = state.gate.hold.is_some_and(|hold| hold.has_journal());
                if self.mode() == JournalMode::Wal && !has_begun && !self.journal_exists() {
                    self.notices.refuse(
                        self.name.as_str(),
                        "leave WAL mode",
                        pid,
                        "the database is in WAL mode, and stays there: a rollback journal beside \
                         it would be a second way to write",
                    );
                    return Err(Errno(libc::EACCES));
                }
                if state.unasked_write_lock().is_none() {
                    Self::journal_hold(&state)?;
                }
                self.store.journal(true).map(drop).map_err(|error| self.errno(&error))
            }
        }
    }

    /// The application's hold with a rollback journal, if it may go on.
    fn journal_hold(state: &State) -> Result<&Hold, Errno> {
        let hold = state.gate.hold.as_ref();
        let hold = hold.filter(|hold| hold.has_journal() && hold.application().is_some());
        match hold {
            None => Err(Errno(libc::EACCES)),
            Some(hold) if hold.may_write() => Ok(hold),
            Some(_) => Err(Errno(libc::EIO)),
        }
    }

    pub(in crate::commit) fn journal_write(
        self: &Arc<Self>,
        offset: u64,
        data: Vec<u8>,
        reply: Reply<u32>,
    ) {
        let unasked = if offset == 0 { self.state.lock().unasked_write_lock() } else { None };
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

    pub(in crate::commit) fn journal_truncate(self: &Arc<Self>, len: u64, reply: Reply<()>) {
        self.journal_event(JournalEnd::Truncate(len), JournalAnswer::Done(reply), |capture, _| {
            capture.journal_truncate(len)
        });
    }

    pub(in crate::commit) fn journal_unlink(self: &Arc<Self>, pid: u32, reply: Reply<()>) {
        let state = self.state.lock();
        let is_unused = state.gate.hold.is_none();
        // The journal modes TRUNCATE and PERSIST leave one behind, and `rm -r` removes it first.
        let removed =
            (is_unused && !self.journal_is_hot()).then(|| self.end_journal(&JournalEnd::Unlink));
        drop(state);
        if let Some(removed) = removed {
            return reply(removed);
        }
        if is_unused {
            self.notices.refuse(
                self.name.as_str(),
                "unlink of the journal",
                pid,
                "a journal is SQLite's to remove, under the database's write lock",
            );
            return reply(Err(Errno(libc::EACCES)));
        }
        self.journal_event(JournalEnd::Unlink, JournalAnswer::Done(reply), |capture, _| {
            capture.journal_unlink()
        });
    }

    /// One operation on the journal: passed on, withheld as a commit point, or refused.
    fn journal_event(
        self: &Arc<Self>,
        end: JournalEnd,
        answer: JournalAnswer,
        event: impl FnOnce(&mut JournalCapture, &JournalEnd) -> JournalEvent,
    ) {
        let mut later = Later::default();
        let mut state = self.state.lock();
        let is_committing = state.gate.hold.is_some_and(|hold| hold.phase == Phase::Committing);
        let inherited = state.writing.as_mut().and_then(|writing| writing.inherited.as_mut());
        if let Some(inherited) = inherited.filter(|_| is_committing) {
            // The daemon before this one had withheld it, and the kernel asks again. The log has the pages.
            let commit = JournalCommit::default();
            inherited.withheld = Some(Withheld::Journal { end, commit, answer });
            self.finish_inherited(&mut state, &mut later);
            drop(state);
            return later.run(self);
        }
        let hold = Self::journal_hold(&state).map(|hold| (hold.phase, hold.pid));
        let event = hold.and_then(|(phase, pid)| {
            if matches!(phase, Phase::Committed { .. }) {
                // What follows the commit point is no second one. But only a next transaction writes a journal.
                if !matches!(end, JournalEnd::Zero { .. }) {
                    return Ok((JournalEvent::Pass, pid));
                }
                self.begin_next(&mut state, LockFile::Database)?;
            }
            let Some(Writing { follow: Follow::Journal(follow), .. }) = &mut state.writing else {
                return Err(Errno(libc::EIO));
            };
            Ok((event(&mut follow.capture, &end), pid))
        });
        match event {
            Err(errno) => later.reply(answer, Err(errno)),
            Ok((JournalEvent::Pass, _)) => {
                let result = self.end_journal(&end);
                later.reply(answer, result);
            }
            Ok((JournalEvent::Empty, _)) => {
                self.drop_and_end(end, answer, &mut later);
            }
            Ok((JournalEvent::CommitPoint(commit), _)) => {
                self.commit(&mut state, Withheld::Journal { end, commit, answer }, &mut later);
            }
            Ok((JournalEvent::Refuse(reason), pid)) => {
                later.reply(answer, Err(self.refuse_writer(&mut state, pid, &reason)));
            }
        }
        drop(state);
        later.run(self);
    }

    /// Nothing was changed: the overlay goes, then the journal. Rule 16: what the kernel cached of
    /// the overlay is dropped on a thread that no reader waits for.
    pub(in crate::commit) fn drop_and_end(
        self: &Arc<Self>,
        end: JournalEnd,
        answer: JournalAnswer,
        later: &mut Later,
    ) {
        later.task(self, move |database| {
            database.store.overlay_drop();
            answer.give(database.end_journal(&end));
        });
    }

    /// Does the operation on the journal.
    pub(in crate::commit) fn end_journal(&self, end: &JournalEnd) -> Result<(), Errno> {
        match end {
            JournalEnd::Unlink => self.store.remove_journal().map_err(|error| self.errno(&error)),
            JournalEnd::Truncate(len) => self.set_len(FileKind::Journal, *len),
            JournalEnd::Zero { offset, data } => self.write_bytes(FileKind::Journal, *offset, data),
            JournalEnd::None => Ok(()),
        }
    }
}

impl Later {
    pub(in crate::commit) fn reply(&mut self, answer: JournalAnswer, result: Result<(), Errno>) {
        match answer {
            JournalAnswer::Done(reply) => self.answer(reply, result),
            JournalAnswer::Written(reply, len) => self.answer(reply, result.map(|()| len)),
        }
    }
}
