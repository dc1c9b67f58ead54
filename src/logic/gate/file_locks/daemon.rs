//! The byte-range locks that the *daemon*, the process that serves the FUSE mount, takes on a database for its own
//! work.
//!
//! The daemon answers the applications' `fcntl` calls from [`FileLocks`], two tables in memory: `database` for the
//! database file, and `shm` for its wal-index. It enters its own locks there too, on SQLite's own lock bytes, so
//! applications see it as one more connection. No method here waits. The bytes are:
//!
//! - On the database file, PENDING, RESERVED and the range SHARED, in this order.
//! - On the wal-index, WRITE, CKPT (the checkpoint lock), the read marks, and DMS, which each process holds shared
//!   while it has the index open.
//!
//! The owner of each lock is a `LockOwner::Daemon`. Each of the daemon's SQLite connections has a number for that, its
//! *slot*. Each other job has a fixed owner, and the methods follow in this order:
//!
//! | Owner | Job |
//! |---|---|
//! | [`WAL_HOLDER`] | Keeps the wal-index open, so that no application is its first or last user |
//! | [`APPLIER`] | Writes the transactions of other nodes into the files |
//! | [`ORPHAN_HOLDER`] | Keeps the write lock of an *orphan*, a transaction whose application has let go of it early |
//! | [`TAIL_KEEPER`] | Keeps checkpoints away from the *tail*, the commits in the WAL that the Raft log lacks so far |
//! | [`CONVERTER`] | Switches a new database to WAL mode |
//!
//! A [`ByteRange`] includes its `end`.

use super::{FileLocks, READ_MARKS, SHARED, WHOLE_DATABASE, byte};
use crate::gate::request::{
    APPLIER, CONVERTER, LockOwner, LockRequest, ORPHAN_HOLDER, TAIL_KEEPER, WAL_HOLDER, write_byte,
};
use crate::locks::Lock;
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

const ALL: ByteRange = ByteRange { start: 0, end: u64::MAX };

impl FileLocks {
    /// Takes an exclusive lock for one of the daemon's jobs, and returns whether that succeeded. Such locks have the
    /// pid 0.
    fn lock_for_job(&mut self, owner: LockOwner, file: LockFile, range: ByteRange) -> bool {
        self.table_mut(file).try_lock(owner, 0, range, LockKind::Exclusive).is_ok()
    }

    /// Takes a lock for one of the daemon's own connections, and returns whether that succeeded.
    pub(in crate::gate) fn try_lock_for_daemon(
        &mut self,
        file: LockFile,
        lock: Lock<LockOwner>,
    ) -> bool {
        self.table_mut(file).try_lock(lock.owner, lock.pid, lock.range, lock.kind).is_ok()
    }

    /// Releases a lock of the connection `slot`. The lock is normally in the tables. But while an application has the
    /// database to itself (`locking_mode=EXCLUSIVE`), the daemon's read locks would conflict there, and are kept in
    /// `daemon_read_locks`. So this removes the lock from both places.
    pub(in crate::gate) fn unlock_for_daemon(
        &mut self,
        slot: u64,
        file: LockFile,
        range: ByteRange,
    ) {
        let owner = LockOwner::Daemon(slot);
        self.daemon_read_locks
            .retain(|(locked, lock)| (*locked, lock.owner, lock.range) != (file, owner, range));
        self.table_mut(file).unlock(LockOwner::Daemon(slot), range);
    }

    /// Takes the daemon's shared lock on DMS, so that no application resets or removes the wal-index as its first or
    /// last user. Returns whether that succeeded.
    pub(in crate::gate) fn lock_dms_shared(&mut self) -> bool {
        self.shm.try_lock(WAL_HOLDER, 0, byte(locks::DMS), LockKind::Shared).is_ok()
    }

    /// Takes the lock for applying another node's transaction in WAL mode, and returns whether that succeeded.
    pub(in crate::gate) fn lock_wal_to_apply(&mut self) -> bool {
        self.lock_for_job(APPLIER, LockFile::Shm, byte(locks::WRITE))
    }

    /// Takes the locks for applying another node's transaction with a rollback journal, and returns whether it has them
    /// all. PENDING keeps new readers out until the current ones have gone, and stays locked if this call fails.
    pub(in crate::gate) fn lock_database_to_apply(&mut self) -> bool {
        let mut lock = |range| self.lock_for_job(APPLIER, LockFile::Database, range);
        lock(byte(locks::PENDING)) && lock(byte(locks::RESERVED)) && lock(SHARED)
    }

    /// Takes the locks for changing the page size in WAL mode, and returns whether it has them all. SQLite's readers
    /// notice a new page size only when they begin to read, so the current ones must finish first. No new ones begin:
    /// each free read mark stays locked, and [`Self::is_reader_kept_out`] refuses new readers on the marks that are in use.
    pub(in crate::gate) fn lock_out_wal_readers(&mut self) -> bool {
        let mut lock = |offset| self.lock_for_job(APPLIER, LockFile::Shm, byte(offset));
        if !(lock(locks::WRITE) && lock(locks::CKPT)) {
            return false;
        }
        // Every free mark is taken, even after another one has turned out to be in use.
        let mut has_all_marks = true;
        for mark in READ_MARKS {
            has_all_marks &= lock(mark);
        }
        has_all_marks
    }

    /// Whether this is a request for a read mark while [`Self::lock_out_wal_readers`] is in force. The sign of that is
    /// that the applier has CKPT, which it takes nowhere else.
    pub(super) fn is_reader_kept_out(&self, request: LockRequest) -> bool {
        let checkpoint_lock = self.shm.holder_of(byte(locks::CKPT));
        request.file == LockFile::Shm
            && request.kind == LockKind::Shared
            && READ_MARKS.contains(&request.range.start)
            && checkpoint_lock.is_some_and(|held| held.owner == APPLIER)
    }

    /// Releases all locks that were taken for applying.
    pub(in crate::gate) fn unlock_applier(&mut self) {
        self.shm.unlock(APPLIER, ALL);
        self.database.unlock(APPLIER, ALL);
    }

    /// Takes over the write lock that an application has just released, while the Raft log has not decided its
    /// transaction yet, or the transaction has to be cleaned up. `file` says where that lock is: WRITE of the wal-index
    /// in WAL mode, or RESERVED of the database file with a rollback journal.
    ///
    /// With a rollback journal, the writer has changed pages of the database file already. So this takes PENDING too,
    /// which keeps readers out until those pages are committed, or the daemon serves the old ones in their place.
    pub(in crate::gate) fn take_over_write_lock(&mut self, file: LockFile) {
        let end = write_byte(file);
        let start = if file == LockFile::Database { locks::PENDING } else { end };
        // The result is not needed, because nobody has had a chance to take the lock since its release.
        let _is_free = self.lock_for_job(ORPHAN_HOLDER, file, ByteRange { start, end });
    }

    /// Releases the PENDING lock of [`Self::take_over_write_lock`], so that readers may come again.
    pub(in crate::gate) fn let_readers_past_orphan(&mut self) {
        self.database.unlock(ORPHAN_HOLDER, byte(locks::PENDING));
    }

    /// Releases all locks of [`Self::take_over_write_lock`].
    pub(in crate::gate) fn unlock_orphan(&mut self, file: LockFile) {
        self.table_mut(file).unlock(ORPHAN_HOLDER, ALL);
    }

    /// Whether [`Self::keep_tail`] would succeed, which it does unless a checkpoint is running.
    pub(in crate::gate) fn may_keep_tail(&self) -> bool {
        self.shm.find_conflict(TAIL_KEEPER, byte(locks::CKPT), LockKind::Exclusive).is_none()
    }

    /// Takes the checkpoint lock to protect the *tail* of the WAL: the frames of commits that have returned to their
    /// writers but are not in the Raft log yet.
    /// The lock is free, because the caller has checked [`Self::may_keep_tail`], or has just restarted with a tail.
    pub(in crate::gate) fn keep_tail(&mut self) {
        let _is_free = self.lock_for_job(TAIL_KEEPER, LockFile::Shm, byte(locks::CKPT));
    }

    /// Takes the write lock for removing a tail that the log has refused, and returns whether that succeeded.
    pub(in crate::gate) fn lock_to_undo(&mut self) -> bool {
        self.lock_for_job(TAIL_KEEPER, LockFile::Shm, byte(locks::WRITE))
    }

    /// Releases the locks of [`Self::keep_tail`] and [`Self::lock_to_undo`].
    pub(in crate::gate) fn release_tail(&mut self) {
        self.shm.unlock(TAIL_KEEPER, ALL);
    }

    /// Takes all locks of the database file for switching it to WAL mode, and returns whether that succeeded.
    pub(in crate::gate) fn lock_to_convert(&mut self) -> bool {
        self.lock_for_job(CONVERTER, LockFile::Database, WHOLE_DATABASE)
    }

    pub(in crate::gate) fn unlock_converter(&mut self) {
        self.database.unlock(CONVERTER, WHOLE_DATABASE);
    }
}
