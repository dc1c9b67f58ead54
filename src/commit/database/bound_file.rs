//! A database file that is used without its folder.
//!
//! If the file alone is bound into a container (`-v /litefs/app.db:/data/app.db`), SQLite makes the WAL and the
//! wal-index beside it, in the container. What is committed there would reach no node, and nothing of it would
//! come through the mount but reads. SQLite opens the wal-index of a database in WAL mode before it reads a page
//! of it (`sqlite3PagerSharedLock`, pager.c), and then holds byte 128 there. So a program that holds SHARED, and reads,
//! but has not got that lock in our shm, has another one.

use std::sync::Arc;
use std::time::Duration;

use super::state::{Database, Later, State};
use crate::commit::file_api::{Errno, Handle, LockRequest, Owner, Reply};
use crate::core::ports::LockFile;
use crate::store::JournalMode;

/// SQLite opens the wal-index at once, and waits for nothing longer than [`super::file_operations::SHM_TIMEOUT`]. A
/// program that has not opened it by then has another one.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

const REFUSAL: &str = "a database file without its folder";

const ADVICE: &str = "a program reads this database, which is in WAL mode, but not its WAL: perhaps the \
                   file alone is bound into a container, where changes would be lost. Bind the folder, \
                   not the file";

impl State {
    /// A process whose last connection closes gives up the wal-index before SHARED (`sqlite3PagerClose`, pager.c). In
    /// between, another thread may open a connection, which takes over the descriptor of an earlier one and reads the
    /// header through it (`findReusableFd`, `os_unix.c`). That read must not be refused.
    pub(in crate::commit) fn note_closed_index(&mut self, owner: Owner) {
        for opened in self.open.values_mut() {
            opened.has_used_index |= opened.lockers.contains(&owner);
        }
    }
}

impl Database {
    /// Notes which owner locks through which open file.
    pub(in crate::commit) fn note_locker(&self, state: &mut State, request: LockRequest) {
        let Some(opened) = state.open.get_mut(&request.handle) else { return };
        if !opened.lockers.contains(&request.owner) {
            opened.lockers.push(request.owner);
        }
        opened.before_wal |=
            request.file == LockFile::Database && self.mode() == JournalMode::Rollback;
    }

    /// Whether this read lock, just granted, is of a file that may be bound elsewhere, and a first one, after
    /// which SQLite opens the wal-index.
    pub(in crate::commit) fn may_lack_the_index(
        &self,
        state: &State,
        request: LockRequest,
    ) -> bool {
        request.is_to_read()
            && self.mode() == JournalMode::Wal
            && state.open.get(&request.handle).is_some_and(|opened| opened.elsewhere)
            && state.gate.locks().lacks_the_index(request.owner)
    }

    /// The kernel forgets the first page before the answer: the next read of it comes to the daemon.
    /// Rule 16: not from a FUSE worker.
    pub(in crate::commit) fn answer_reader_without_index(
        self: &Arc<Self>,
        request: LockRequest,
        reply: Reply<()>,
        later: &mut Later,
    ) {
        later.task(self, move |database| {
            database.kernel_cache().invalidate(0, 1);
            reply(Ok(()));
        });
        // What it reads may be cached all the same, if others read it at that moment.
        self.after(OPEN_TIMEOUT, move |database| database.look_for_its_index(request));
    }

    fn look_for_its_index(self: &Arc<Self>, request: LockRequest) {
        {
            let mut state = self.state.lock();
            let is_in_doubt =
                state.open.get(&request.handle).is_some_and(|opened| !opened.has_used_index);
            if !is_in_doubt || !state.gate.locks().lacks_the_index(request.owner) {
                return;
            }
            for opened in state.open.values_mut() {
                opened.before_wal &= !opened.lockers.contains(&request.owner);
            }
        }
        self.notices.refuse(self.name.as_str(), REFUSAL, request.pid, ADVICE);
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || database.kernel_cache().invalidate(0, 0));
    }

    /// A connection that was there when the database had a rollback journal looks into the first page before
    /// it opens the WAL (`sqlite3PagerSharedLock`, pager.c).
    pub(in crate::commit) fn refuse_reader_without_index(
        &self,
        handle: Handle,
    ) -> Result<(), Errno> {
        if self.mode() != JournalMode::Wal {
            return Ok(());
        }
        let state = self.state.lock();
        let lacks_it = state.open.get(&handle).is_some_and(|opened| {
            !opened.before_wal
                && !opened.has_used_index
                && opened.lockers.iter().any(|owner| state.gate.locks().lacks_the_index(*owner))
        });
        drop(state);
        if lacks_it {
            self.notices.refuse(self.name.as_str(), REFUSAL, 0, ADVICE);
            return Err(Errno(libc::EIO));
        }
        Ok(())
    }
}
