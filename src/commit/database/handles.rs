//! Tracks the FUSE file handles through which applications have a database's files open.
//!
//! For each handle, [`Handles`] knows which POSIX lock owners have locked through it, so that closing the handle
//! releases their locks. It also keeps two restrictions:
//!
//! - A *fenced* handle belongs to an earlier run of an application, and must never write again (see the rule below).
//! - An *unproven* handle belongs to a process that may see the database file without its directory, as when only the
//!   file is bound into a container. SQLite would then create its `-wal` file outside the mount, and those commits
//!   would reach no other node. SQLite looks for a journal or a WAL after each SHARED lock. So a handle is unproven
//!   from that lock until the mount sees that lookup, and *trusted* otherwise. This file only keeps that mark, and
//!   [`super::directory_check`] refuses the unproven readers.
//!
//! The table also has the id under which the kernel knows the wal-index for FUSE passthrough.
//!
//! It lives under the database's mutex. The daemon stores it, so that a restarted daemon can go on serving the
//! same handles. Only the changed handles are written each time ([`Handles::take_changed`]).
//!
//! # Rules
//! A *grant* is the right of one node to run an application, and to write in that application's directory.
//!
//! - **Old handles are fenced.** Before a node gets a grant, it fences all handles that are open in the directory.
//!   What they have written and no other node has yet goes to `lost+found`. A fenced handle never writes again, even if
//!   its file becomes a database, or its database becomes an ordinary file. A fenced SQLite connection cannot write
//!   through a `-shm` file that it opens later, either. Without this, the application moves from node A to B and back,
//!   and a leftover process of the first run on A overwrites what B wrote.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::file_api::{FileKind, Handle, LockRequest, Owner};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::gate::FileLocks;
use litefs_py_logic::life_cycle::{Evidence, Reach};

/// What the daemon knows about one open handle. It is stored for the next daemon, so its fields are part of a format.
#[derive(Clone, Serialize, Deserialize)]
pub struct OpenHandle {
    pub kind: FileKind,
    /// The owners that have taken locks through this handle. A process that uses POSIX locks is removed when it closes
    /// the file (FUSE FLUSH). So at the last close, only the owner of open file description locks can be left.
    lockers: Vec<Owner>,
    /// Whether the handle's process can reach the directory: it is unproven or trusted.
    #[serde(with = "crate::old_formats::after_unused_byte")]
    reach: Reach,
}

/// The open handles of one database's file, journal, WAL and wal-index.
#[derive(Default)]
pub struct Handles {
    open: HashMap<Handle, OpenHandle>,
    /// The handles that were open at the last call of [`Self::fence_all`].
    fenced: BTreeSet<Handle>,
    /// The id under which the kernel knows the wal-index as a backing file for FUSE passthrough.
    backing_id: Option<u32>,
    /// An index into `open`: the handles that are [`Reach::Unproven`].
    unproven: BTreeSet<Handle>,
    /// The handles that [`Self::take_changed`] will return.
    changed: BTreeSet<Handle>,
}

impl Handles {
    /// Continues with the handles that the previous daemon has recorded.
    pub fn inherit(
        open: HashMap<Handle, OpenHandle>,
        fenced: BTreeSet<Handle>,
        backing_id: Option<u32>,
    ) -> Self {
        let unproven = open
            .iter()
            .filter(|(_, opened)| opened.reach == Reach::Unproven)
            .map(|(handle, _)| *handle)
            .collect();
        Self { open, fenced, backing_id, unproven, changed: BTreeSet::new() }
    }

    /// Returns the handles that were opened, changed, fenced or closed since the last call, and clears that list.
    pub fn take_changed(&mut self) -> BTreeSet<Handle> {
        std::mem::take(&mut self.changed)
    }

    /// All open handles.
    pub fn all_open(&self) -> &HashMap<Handle, OpenHandle> {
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
        let shm_handles = self.open.values().filter(|opened| opened.kind == FileKind::Shm).count();
        let id = self.backing_id?;
        (shm_handles > 0).then_some((id, shm_handles as u64))
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether SQLite uses the database: a program has locked it, or has one of the files beside it open.
    pub fn is_used_by_sqlite(&self) -> bool {
        self.open
            .values()
            .any(|opened| opened.kind != FileKind::Database || !opened.lockers.is_empty())
    }

    pub fn of_kind(&self, kind: FileKind) -> Vec<Handle> {
        let of_kind = self.open.iter().filter(|(_, opened)| opened.kind == kind);
        of_kind.map(|(handle, _)| *handle).collect()
    }

    pub fn add(&mut self, handle: Handle, kind: FileKind) {
        let opened = OpenHandle { kind, lockers: Vec::new(), reach: Reach::default() };
        self.open.insert(handle, opened);
        self.unproven.remove(&handle);
        self.changed.insert(handle);
    }

    /// Removes a closed handle. Returns the owners whose locks the caller has to release, or `None` if the handle was
    /// not open. A fenced handle stays fenced while the caller does that, until [`Self::forget_fence`].
    pub fn remove(&mut self, handle: Handle) -> Option<Vec<Owner>> {
        self.unproven.remove(&handle);
        self.changed.insert(handle);
        self.open.remove(&handle).map(|opened| opened.lockers)
    }

    /// Removes all handles, and returns whether any was open.
    pub fn remove_all(&mut self) -> bool {
        self.unproven.clear();
        self.changed.extend(self.open.keys());
        !std::mem::take(&mut self.open).is_empty()
    }

    /// Removes a handle from the fenced ones. Call it when the handle is closed and its locks are released.
    pub fn forget_fence(&mut self, handle: Handle) {
        self.fenced.remove(&handle);
        self.changed.insert(handle);
    }

    /// Fences exactly the handles that are open now. That drops a fenced handle which is just being closed.
    pub fn fence_all(&mut self) {
        self.changed.extend(self.fenced.iter().chain(self.open.keys()));
        self.fenced = self.open.keys().copied().collect();
    }

    /// Whether the request comes from a connection that was open at the last fence.
    ///
    /// SQLite opens the wal-index only when it first reads in WAL mode (`unixShmMap`, `os_unix.c`), so an old
    /// connection can have a `-shm` handle that is newer than the fence. Such a connection is recognised by its lock
    /// owner, which has taken SHARED through its old, fenced handle of the database file by then.
    pub fn is_fenced(&self, request: LockRequest) -> bool {
        let has_same_owner = |handle| {
            self.open.get(handle).is_some_and(|opened| opened.lockers.contains(&request.owner))
        };
        self.fenced.contains(&request.handle)
            || (request.file == LockFile::Shm && self.fenced.iter().any(has_same_owner))
    }

    /// Records which owner locks through which handle.
    pub fn note_locker(&mut self, request: LockRequest) {
        let Some(opened) = self.open.get_mut(&request.handle) else { return };
        if !opened.lockers.contains(&request.owner) {
            opened.lockers.push(request.owner);
            self.changed.insert(request.handle);
        }
    }

    /// Forgets that the owner has locked through this handle, and returns whether it had.
    pub fn remove_locker(&mut self, handle: Handle, owner: Owner) -> bool {
        let Some(opened) = self.open.get_mut(&handle) else { return false };
        let has_locked = opened.lockers.contains(&owner);
        opened.lockers.retain(|locker| *locker != owner);
        self.changed.insert(handle);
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

    /// Marks the handle as unproven if its process has just asked for SHARED. Marks it as trusted if the process has looked
    /// for a file beside the database, or has got SHARED in a database with a rollback journal.
    pub fn note_evidence(&mut self, handle: Handle, evidence: Evidence) {
        let Some(opened) = self.open.get_mut(&handle) else { return };
        opened.reach = Reach::after(evidence);
        match opened.reach {
            Reach::Unproven => self.unproven.insert(handle),
            Reach::Trusted => self.unproven.remove(&handle),
        };
        self.changed.insert(handle);
    }

    /// Returns the id of the process that reads through this handle, if that process may be about to use a WAL outside
    /// the mount. That is so if the handle is unproven, and the process holds SHARED without having opened the mount's
    /// wal-index.
    pub fn unproven_reader(&self, locks: &FileLocks, handle: Handle) -> Option<u32> {
        let opened = self.open.get(&handle).filter(|opened| opened.reach == Reach::Unproven)?;
        opened.lockers.iter().find_map(|owner| locks.pid_if_reading_without_index(*owner))
    }

    /// All handles that have an [unproven reader](Self::unproven_reader), each with that process.
    pub fn unproven_readers(&self, locks: &FileLocks) -> Vec<(Handle, u32)> {
        let with_process = |handle: &Handle| Some((*handle, self.unproven_reader(locks, *handle)?));
        self.unproven.iter().filter_map(with_process).collect()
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
        handles.add(old.handle, FileKind::Database);
        handles.note_locker(old);
        handles.fence_all();
        handles.add(Handle(2), FileKind::Shm);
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
        handles.add(Handle(1), FileKind::Database);
        assert!(!handles.is_empty() && !handles.is_used_by_sqlite());
        assert_eq!(handles.backing_in_use(), None);
        handles.add(Handle(2), FileKind::Shm);
        assert!(handles.is_used_by_sqlite());
        assert_eq!(handles.backing_in_use(), Some((5, 1)));
        assert_eq!(handles.of_kind(FileKind::Database), [Handle(1)]);
    }
}
