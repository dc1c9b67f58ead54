//! The locks of *exclusive use*: one application has a database in WAL mode to itself, as with `locking_mode=EXCLUSIVE`.
//!
//! Applications open databases through the daemon's FUSE mount, so the *gate*, the daemon's state machine for one
//! database, answers SQLite's lock requests. It records the locks in [`FileLocks`], which has a table for the database
//! file (`database`) and one for the wal-index (`shm`). A lock's owner is an application, or else the daemon, which
//! reads and writes the same files to replicate them.
//!
//! During exclusive use SQLite stops locking the wal-index, and the daemon would not see what it does. So the
//! application is given the lock bytes of both files at once. On the wal-index, that is [`SHM_LOCK_BYTES`]:
//!
//! ```text
//! WRITE  CKPT  RECOVER  READ0 ... READ4    DMS
//! |---------- SHM_LOCK_BYTES ---------|    locked by each process that has the wal-index open
//! ```
//!
//! No flag records exclusive use. Its sign is an application's exclusive lock on RECOVER (`exclusive_user`).
//!
//! 1. `use_exclusively` takes the locks of both files, for either [`ExclusiveUsePurpose`]. An application that has
//!    switched to WAL mode under an EXCLUSIVE lock lacks only those of the wal-index, and gets them from
//!    `extend_exclusive_use_to_index`.
//! 2. The application keeps them even if SQLite unlocks the wal-index (`unlock_index_during_exclusive_use`).
//! 3. The daemon may still have to read, for example to send a snapshot to another node. Its locks would conflict in
//!    the tables, so `lock_despite_exclusive_use` keeps them in a separate list, `daemon_read_locks`.
//! 4. The application unlocks the database file, or falls back to SHARED (`downgrade_to_shared`). Both lead to
//!    `end_exclusive_use`, which moves that list into the tables.

use super::{FileLocks, WHOLE_DATABASE, byte};
use crate::gate::request::{LockOwner, LockRequest, Owner};
use crate::locks::{Lock, intersection};
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

/// The bytes of the wal-index that SQLite locks to write, checkpoint, recover and read.
const SHM_LOCK_BYTES: ByteRange =
    ByteRange { start: locks::WRITE, end: locks::READ0 + locks::READERS as u64 - 1 };

/// Why a program wants a database in WAL mode to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gate) enum ExclusiveUsePurpose {
    /// To write with `locking_mode=EXCLUSIVE`.
    ToWrite,
    /// To end its WAL: the last connection closes, or the journal mode changes.
    ToEndWal,
}

impl FileLocks {
    /// Whether this application has exclusive use of the database.
    pub fn is_exclusive_user(&self, owner: Owner) -> bool {
        self.exclusive_user().is_some_and(|(user, _)| user == owner)
    }

    /// Returns the application that has exclusive use, and its pid. It is recognised by an exclusive lock on RECOVER,
    /// which the gate grants to no other application.
    pub fn exclusive_user(&self) -> Option<(Owner, u32)> {
        let held = self.shm.holder_of(byte(locks::RECOVER))?;
        match held.owner {
            // A reader takes a shared lock on it for a moment, to wait for a recovery (`walTryBeginRead`).
            LockOwner::App(owner) if held.kind == LockKind::Exclusive => Some((owner, held.pid)),
            _ => None,
        }
    }

    /// Whether this application has exclusive use, and keeps its wal-index in its own memory.
    pub fn uses_heap_index(&self, owner: Owner) -> bool {
        self.is_exclusive_user(owner) && !self.has_index_open(owner)
    }

    /// Whether the daemon is reading in spite of an application's exclusive use.
    pub fn daemon_reads_during_exclusive_use(&self) -> bool {
        !self.daemon_read_locks.is_empty()
    }

    /// Tells why an application asks for exclusive use. One that ends the WAL has the wal-index open, but holds no
    /// other lock on it.
    pub(in crate::gate) fn exclusive_use_purpose(
        &self,
        request: LockRequest,
    ) -> ExclusiveUsePurpose {
        let owner = LockOwner::App(request.owner);
        // All other lock bytes of the wal-index come before DMS.
        let has_other_locks = self.shm.locks_of(owner).any(|held| held.range.end < locks::DMS);
        if self.has_index_open(request.owner) && !has_other_locks {
            ExclusiveUsePurpose::ToEndWal
        } else {
            ExclusiveUsePurpose::ToWrite
        }
    }

    /// Returns the owner of a lock that prevents exclusive use, or `None` if that could be granted.
    pub(in crate::gate) fn blocker_of_exclusive_use(
        &self,
        request: LockRequest,
    ) -> Option<LockOwner> {
        let owner = LockOwner::App(request.owner);
        let on_database = self.database.find_conflict(owner, WHOLE_DATABASE, LockKind::Exclusive);
        let on_shm = || self.shm.find_conflict(owner, SHM_LOCK_BYTES, LockKind::Exclusive);
        on_database.or_else(on_shm).map(|held| held.owner)
    }

    /// Begins exclusive use, by giving the application all bytes that SQLite could lock. The error is the owner of a
    /// conflicting lock.
    pub(in crate::gate) fn use_exclusively(
        &mut self,
        request: LockRequest,
    ) -> Result<(), LockOwner> {
        if let Some(owner) = self.blocker_of_exclusive_use(request) {
            return Err(owner);
        }
        let owner = LockOwner::App(request.owner);
        let pid = request.pid;
        let kind = LockKind::Exclusive;
        let on_database = self.database.try_lock(owner, pid, WHOLE_DATABASE, kind);
        let on_shm = self.shm.try_lock(owner, pid, SHM_LOCK_BYTES, kind);
        on_database.and(on_shm).map_err(|conflict| conflict.with.owner)
    }

    /// Gives the wal-index's lock bytes to an application that has switched to WAL mode under an EXCLUSIVE lock.
    pub(in crate::gate) fn extend_exclusive_use_to_index(&mut self, owner: Owner, pid: u32) {
        // No other application can have the wal-index locked beside an EXCLUSIVE lock, so the result is not needed.
        let _ = self.shm.try_lock(LockOwner::App(owner), pid, SHM_LOCK_BYTES, LockKind::Exclusive);
    }

    /// Ends exclusive use, because the application falls back to the SHARED lock of `request`.
    pub(in crate::gate) fn downgrade_to_shared(&mut self, request: LockRequest) {
        let owner = LockOwner::App(request.owner);
        self.database.unlock(owner, WHOLE_DATABASE);
        // This cannot fail, because the application has just had the whole range to itself.
        let _ = self.database.try_lock(owner, request.pid, request.range, LockKind::Shared);
        self.end_exclusive_use(owner);
    }

    /// Handles an unlock of the wal-index. SQLite releases its read mark, or closes the index, but goes on using the WAL.
    /// So the application keeps [`SHM_LOCK_BYTES`], and only the parts of the range below and above them are unlocked.
    pub(super) fn unlock_index_during_exclusive_use(&mut self, owner: LockOwner, range: ByteRange) {
        let below = ByteRange { start: 0, end: SHM_LOCK_BYTES.start - 1 };
        let above = ByteRange { start: SHM_LOCK_BYTES.end + 1, end: u64::MAX };
        for part in [below, above].into_iter().filter_map(|part| intersection(part, range)) {
            self.shm.unlock(owner, part);
        }
    }

    /// Releases the exclusive locks on the wal-index, and moves the daemon's read locks into the tables.
    pub(super) fn end_exclusive_use(&mut self, owner: LockOwner) {
        // The application may have asked for a shared lock on a read mark for its next transaction, which has downgraded
        // that byte. That lock stays.
        let is_exclusive = |held: &&Lock<LockOwner>| {
            held.kind == LockKind::Exclusive && held.range.end <= SHM_LOCK_BYTES.end
        };
        let ranges: Vec<_> =
            self.shm.locks_of(owner).filter(is_exclusive).map(|held| held.range).collect();
        for range in ranges {
            self.shm.unlock(owner, range);
        }
        for (file, lock) in std::mem::take(&mut self.daemon_read_locks) {
            // This cannot fail, because nobody else has had a chance to lock yet.
            self.try_lock_for_daemon(file, lock);
        }
    }

    /// Takes a lock for the daemon in spite of an application's exclusive use. Returns false unless it is a reader's
    /// lock. While it is held, the application may not checkpoint.
    pub(in crate::gate) fn lock_despite_exclusive_use(
        &mut self,
        file: LockFile,
        lock: Lock<LockOwner>,
    ) -> bool {
        // Shared locks are for reading. So is an exclusive lock on a read mark, which a reader takes briefly to store
        // how far it reads. READ0 is the exception: its value is fixed, so no reader locks it exclusively.
        let is_read_mark = file == LockFile::Shm && lock.range.start > locks::READ0;
        let is_for_reading = lock.kind == LockKind::Shared || is_read_mark;
        if is_for_reading {
            self.daemon_read_locks.push((file, lock));
        }
        is_for_reading
    }
}
