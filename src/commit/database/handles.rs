//! The files of a database that applications have open.
//!
//! This module also detects a database file that is used without its directory. If the file alone is bound into a
//! container (`-v /litefs/app.db:/data/app.db`), SQLite creates the WAL and the wal-index beside it, in the container.
//! Commits there would reach no node, and the mount would see only reads. In WAL mode, SQLite opens the wal-index
//! before it reads a page (`sqlite3PagerSharedLock`, pager.c), and then holds byte 128 of it. So a program that holds
//! SHARED and reads without that lock in our shm uses a foreign wal-index.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::file_api::{FileKind, Handle, LockRequest, Owner};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::gate::FileLocks;
use litefs_py_store::JournalMode;

/// An open file.
#[derive(Serialize, Deserialize)]
pub struct Opened {
    pub kind: FileKind,
    /// The owners that took locks through it. A process (POSIX locks) is removed when it closes the file (FLUSH).
    /// What is left at the last close is the open file description itself (open-file locks).
    lockers: Vec<Owner>,
    /// Its connection may have read the database while that had a rollback journal.
    before_wal: bool,
    /// It was not opened by its name in the directory.
    elsewhere: bool,
    /// One of the owners has used the wal-index of this mount and closed it again.
    #[serde(skip)]
    has_used_index: bool,
}

impl Opened {
    fn new(kind: FileKind, mode: JournalMode) -> Self {
        Self {
            kind,
            lockers: Vec::new(),
            before_wal: mode == JournalMode::Rollback,
            elsewhere: false,
            has_used_index: false,
        }
    }
}

#[derive(Default)]
pub struct Handles {
    open: HashMap<Handle, Opened>,
    /// Rule 54: the open handles that stem from an earlier epoch of an application. They must not overwrite what a
    /// later instance wrote.
    fenced: BTreeSet<Handle>,
    /// The number by which the kernel knows the wal-index.
    backing_id: Option<u32>,
}

impl Handles {
    /// The handles that the previous daemon has recorded.
    pub fn inherit(
        open: HashMap<Handle, Opened>,
        fenced: BTreeSet<Handle>,
        backing_id: Option<u32>,
    ) -> Self {
        Self { open, fenced, backing_id }
    }

    pub fn open(&self) -> &HashMap<Handle, Opened> {
        &self.open
    }

    pub fn fenced(&self) -> &BTreeSet<Handle> {
        &self.fenced
    }

    pub fn backing_id(&self) -> Option<u32> {
        self.backing_id
    }

    pub fn set_backing_id(&mut self, id: Option<u32>) {
        self.backing_id = id;
    }

    /// The backing id and the number of open handles of the wal-index, if it is open.
    pub fn backing_in_use(&self) -> Option<(u32, u64)> {
        let open = self.open.values().filter(|opened| opened.kind == FileKind::Shm).count();
        self.backing_id.filter(|_| open > 0).map(|id| (id, open as u64))
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether SQLite uses the database: a program has locked it, or has one of the files beside it open.
    pub fn is_used(&self) -> bool {
        self.open
            .values()
            .any(|opened| opened.kind != FileKind::Database || !opened.lockers.is_empty())
    }

    pub fn of_main_file(&self) -> Vec<Handle> {
        let of_main = self.open.iter().filter(|(_, opened)| opened.kind == FileKind::Database);
        of_main.map(|(handle, _)| *handle).collect()
    }

    pub fn add(&mut self, handle: Handle, kind: FileKind, mode: JournalMode) {
        self.open.insert(handle, Opened::new(kind, mode));
    }

    /// Records that a file was not opened by its name in the directory. Returns whether it is open.
    pub fn note_elsewhere(&mut self, handle: Handle) -> bool {
        let Some(opened) = self.open.get_mut(&handle) else { return false };
        opened.elsewhere = true;
        opened.before_wal = false;
        true
    }

    /// Returns the owners that still have locks through the handle, or `None` if it was not open. A fenced handle stays
    /// fenced until [`Self::forget_fence`].
    pub fn remove(&mut self, handle: Handle) -> Option<Vec<Owner>> {
        self.open.remove(&handle).map(|opened| opened.lockers)
    }

    /// Returns whether any handle was open.
    pub fn remove_all(&mut self) -> bool {
        !std::mem::take(&mut self.open).is_empty()
    }

    /// Call it when the handle is closed and its locks are released.
    pub fn forget_fence(&mut self, handle: Handle) {
        self.fenced.remove(&handle);
    }

    /// Rule 54: no handle that is open now may write again, so that an old instance cannot overwrite a later one.
    pub fn fence_all(&mut self) {
        self.fenced = self.open.keys().copied().collect();
    }

    /// Rule 54: whether the request comes from a connection that was open at the last fence. SQLite opens the wal-index
    /// only when it first reads in WAL mode (`unixShmMap`, `os_unix.c`), so that handle may be newer than the fence. It
    /// holds SHARED through the handle of the database file by then.
    pub fn is_fenced(&self, request: LockRequest) -> bool {
        let is_of_owner =
            |handle| self.open.get(handle).is_some_and(|it| it.lockers.contains(&request.owner));
        self.fenced.contains(&request.handle)
            || (request.file == LockFile::Shm && self.fenced.iter().any(is_of_owner))
    }

    /// Records which owner locks through which handle. Any other connection of its process may read under that lock,
    /// without a request of its own (`unixLock`, `os_unix.c`). That is not assumed of a file that may be bound elsewhere,
    /// because an error is better than commits that reach no node.
    pub fn note_locker(&mut self, request: LockRequest, mode: JournalMode) {
        if mode == JournalMode::Rollback {
            for (handle, opened) in &mut self.open {
                opened.before_wal |= *handle == request.handle || !opened.elsewhere;
            }
        }
        let Some(opened) = self.open.get_mut(&request.handle) else { return };
        if !opened.lockers.contains(&request.owner) {
            opened.lockers.push(request.owner);
        }
    }

    /// Returns whether the owner had locked through this handle.
    pub fn remove_locker(&mut self, handle: Handle, owner: Owner) -> bool {
        let Some(opened) = self.open.get_mut(&handle) else { return false };
        let has_locked = opened.lockers.contains(&owner);
        opened.lockers.retain(|locker| *locker != owner);
        has_locked
    }

    /// The newest handle of the database file through which this owner has locked.
    pub fn database_handle_of(&self, owner: Owner) -> Option<Handle> {
        self.open
            .iter()
            .filter(|(_, open)| open.kind == FileKind::Database && open.lockers.contains(&owner))
            .map(|(handle, _)| *handle)
            .max()
    }

    /// A process whose last connection closes gives up the wal-index before SHARED (`sqlite3PagerClose`, pager.c). In
    /// between, another thread may open a connection, which takes over the descriptor of an earlier one and reads the
    /// header through it (`findReusableFd`, `os_unix.c`). That read must not be refused.
    pub fn note_closed_index(&mut self, owner: Owner) {
        for opened in self.open.values_mut() {
            opened.has_used_index |= opened.lockers.contains(&owner);
        }
    }

    /// Whether a read lock that was just granted in WAL mode is its owner's first, on a file that may be bound
    /// elsewhere. SQLite opens the wal-index after such a lock.
    pub fn may_use_foreign_index(&self, locks: &FileLocks, request: LockRequest) -> bool {
        self.open.get(&request.handle).is_some_and(|opened| opened.elsewhere)
            && locks.lacks_the_index(request.owner)
    }

    /// Call it once the owner of `request` has had time to open our wal-index. Returns true if it has not done so. Its
    /// reads are then refused.
    pub fn confirm_foreign_index(&mut self, locks: &FileLocks, request: LockRequest) -> bool {
        let is_in_doubt =
            self.open.get(&request.handle).is_some_and(|opened| !opened.has_used_index);
        if !is_in_doubt || !locks.lacks_the_index(request.owner) {
            return false;
        }
        for opened in self.open.values_mut() {
            opened.before_wal &= !opened.lockers.contains(&request.owner);
        }
        true
    }

    /// Whether a read in WAL mode through this handle must be refused. A connection that dates from the time of the
    /// rollback journal is exempt: it reads the first page before it opens the WAL (`sqlite3PagerSharedLock`, pager.c).
    pub fn uses_foreign_index(&self, locks: &FileLocks, handle: Handle) -> bool {
        self.open.get(&handle).is_some_and(|opened| {
            !opened.before_wal
                && !opened.has_used_index
                && opened.lockers.iter().any(|owner| locks.lacks_the_index(*owner))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::JournalWriter;
    use litefs_py_base::ports::LockKind;

    #[test]
    fn a_fence_covers_the_later_wal_index_of_a_fenced_connection() {
        let mut handles = Handles::default();
        let old = JournalWriter::request(LockKind::Shared, 0, 0);
        handles.add(old.handle, FileKind::Database, JournalMode::Wal);
        handles.note_locker(old, JournalMode::Wal);
        handles.fence_all();
        handles.add(Handle(2), FileKind::Shm, JournalMode::Wal);
        let index = LockRequest { handle: Handle(2), file: LockFile::Shm, ..old };
        assert!(handles.is_fenced(old) && handles.is_fenced(index));
        assert!(!handles.is_fenced(LockRequest { owner: Owner(99), ..index }));
        assert_eq!(handles.remove(old.handle), Some(vec![old.owner]));
        assert!(handles.is_fenced(old));
        handles.forget_fence(old.handle);
        assert!(!handles.is_fenced(old));
    }

    #[test]
    fn a_plain_handle_of_the_main_file_is_no_use_by_sqlite() {
        let mut handles = Handles::default();
        handles.set_backing_id(Some(5));
        handles.add(Handle(1), FileKind::Database, JournalMode::Wal);
        assert!(!handles.is_empty() && !handles.is_used());
        assert_eq!(handles.backing_in_use(), None);
        handles.add(Handle(2), FileKind::Shm, JournalMode::Wal);
        assert!(handles.is_used());
        assert_eq!(handles.backing_in_use(), Some((5, 1)));
        assert_eq!(handles.of_main_file(), [Handle(1)]);
    }
}
