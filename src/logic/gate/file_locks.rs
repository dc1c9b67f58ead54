//! The POSIX byte-range locks on one database file and on its wal-index (the `-shm` file).
//!
//! The FUSE mount passes all `fcntl` locks to the daemon, which keeps them in [`FileLocks`]. That type translates
//! between SQLite's lock bytes and their meaning, so that the [gate](super::Gate), which decides on each request, can
//! ask "is an application checkpointing?" or say "lock out the readers". It neither queues nor waits.
//!
//! On the database file, SQLite locks PENDING, RESERVED and the SHARED range. On the wal-index, it locks WRITE, CKPT,
//! RECOVER, the read marks from READ0, and DMS, which each process holds while it has the index open
//! ([`crate::sqlite::locks`]; `os_unix.c`, `wal.c` and `pager.c` of SQLite).
//!
//! The daemon takes the same locks as the applications. Its own SQLite connections are owners with a number, and each
//! of its other jobs has a fixed owner:
//!
//! | Owner | Job |
//! |---|---|
//! | [`APPLIER`] | Writes the transactions of other nodes into the files |
//! | [`WAL_HOLDER`] | Keeps the wal-index open, so that no application is its first or last user |
//! | [`ORPHAN_HOLDER`] | Keeps the write lock of an application that has gone before its transaction was decided |
//! | [`TAIL_KEEPER`] | Keeps checkpoints away from commits that are in the WAL, but not yet in the Raft log |
//! | [`CONVERTER`] | Switches a new database to WAL mode |
//!
//! *Exclusive use* means that one application has a database in WAL mode to itself, as with `locking_mode=EXCLUSIVE`.
//! SQLite then stops locking the wal-index, and the daemon would not see what it does. So the application is given all
//! lock bytes of both files at once ([`FileLocks::use_exclusively`]).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::request::{
    APPLIER, CONVERTER, Conflict, LockOwner, LockRequest, ORPHAN_HOLDER, Owner, TAIL_KEEPER,
    WAL_HOLDER, covers, write_byte,
};
use crate::locks::{Lock, LockTable, intersection};
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

const ALL: ByteRange = ByteRange { start: 0, end: u64::MAX };

/// The bytes of SHARED on the database file.
const SHARED: ByteRange =
    ByteRange { start: locks::SHARED_FIRST, end: locks::SHARED_FIRST + locks::SHARED_SIZE - 1 };

/// All bytes of the database file that SQLite locks.
const WHOLE_DATABASE: ByteRange = ByteRange { start: locks::PENDING, end: SHARED.end };

/// The lock tables of a database file and of its wal-index, with the locks of applications and of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileLocks {
    database: LockTable<LockOwner>,
    shm: LockTable<LockOwner>,
    /// The read locks that the daemon's own connections hold beside an application's exclusive use. They would conflict
    /// in the tables, so they are kept here. Exclusive use may last for months, and the daemon has to read meanwhile,
    /// for example to send a snapshot to another node. These locks do not outlive the daemon.
    #[serde(skip)]
    beside: Vec<(LockFile, Lock<LockOwner>)>,
}

/// The bytes of the wal-index that SQLite locks to write, checkpoint, recover and read.
const SHM_LOCK_BYTES: ByteRange =
    ByteRange { start: locks::WRITE, end: locks::READ0 + locks::READERS as u64 - 1 };

/// Why a program wants a database in WAL mode to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExclusiveUse {
    /// To write with `locking_mode=EXCLUSIVE`.
    ToWrite,
    /// To end its WAL: the last connection closes, or the journal mode changes.
    ToEndWal,
}

const fn byte(offset: u64) -> ByteRange {
    ByteRange { start: offset, end: offset }
}

/// Public queries.
impl FileLocks {
    fn table(&self, file: LockFile) -> &LockTable<LockOwner> {
        match file {
            LockFile::Database => &self.database,
            LockFile::Shm => &self.shm,
        }
    }

    /// Answers `F_GETLK`. The answer must be exact, because SQLite's first opener decides by it whether to wipe the
    /// wal-index.
    pub fn conflict(&self, request: LockRequest) -> Option<Conflict> {
        let owner = LockOwner::App(request.owner);
        let mut conflicting =
            self.table(request.file).get_lock(owner, request.range, request.kind)?;
        if request.is_for_shm(locks::DMS) && self.has_index_open(request.owner) {
            // With this query, newer versions of SQLite find out whether others have the wal-index open, before they
            // ask for exclusive use (`unixIsSharingShmNode`). The daemon's own lock must not count there.
            let is_of_other_application = |held: &&Lock<LockOwner>| match held.owner {
                LockOwner::App(other) => other != request.owner,
                LockOwner::Daemon(_) => false,
            };
            conflicting = *self.shm.locks_in(byte(locks::DMS)).find(is_of_other_application)?;
        }
        let Lock { range, kind, pid, .. } = conflicting;
        Some(Conflict { range, kind, pid })
    }

    /// Whether this application has exclusive use of the database.
    pub fn is_exclusive_user(&self, owner: Owner) -> bool {
        self.exclusive_user().is_some_and(|(user, _)| user == owner)
    }

    /// Returns the application that has exclusive use, and its pid. It is recognised by an exclusive lock on RECOVER,
    /// which no other application is granted.
    pub fn exclusive_user(&self) -> Option<(Owner, u32)> {
        let held = self.shm.holder_of(byte(locks::RECOVER))?;
        match held.owner {
            // A reader takes a shared lock on it for a moment, to wait for a recovery (`walTryBeginRead`).
            LockOwner::App(owner) if held.kind == LockKind::Exclusive => Some((owner, held.pid)),
            _ => None,
        }
    }

    /// Whether this application has opened the wal-index. With `locking_mode=EXCLUSIVE` set before its first access,
    /// SQLite keeps an index of its own in memory.
    pub fn has_index_open(&self, owner: Owner) -> bool {
        self.shm.locks_of(LockOwner::App(owner)).any(|held| covers(held.range, locks::DMS))
    }

    /// Whether this application has exclusive use, and keeps its wal-index in its own memory.
    pub fn has_own_index(&self, owner: Owner) -> bool {
        self.is_exclusive_user(owner) && !self.has_index_open(owner)
    }

    /// Whether this application holds SQLite's EXCLUSIVE lock on the database file, in either journal mode.
    pub fn has_database_alone(&self, owner: Owner) -> bool {
        let holder = self.database.holder_of(byte(locks::SHARED_FIRST));
        holder.is_some_and(|held| {
            held.owner == LockOwner::App(owner) && held.kind == LockKind::Exclusive
        })
    }

    pub fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.table(file).is_locked_exclusively(range)
    }

    /// Whether an application holds the checkpoint lock. Its writes to the database file are then not a transaction.
    pub fn is_app_checkpointing(&self) -> bool {
        let holder = self.shm.holder_of(byte(locks::CKPT));
        holder.is_some_and(|held| matches!(held.owner, LockOwner::App(_)))
    }

    /// Whether anybody holds RESERVED, the write lock with a rollback journal.
    pub fn is_reserved(&self) -> bool {
        self.database.is_locked_exclusively(byte(locks::RESERVED))
    }

    /// Whether anybody holds any lock on the database file.
    pub fn is_database_locked(&self) -> bool {
        self.database.locks().next().is_some()
    }

    pub fn holders_of_read_mark(&self, mark: usize) -> impl Iterator<Item = LockOwner> {
        self.shm.locks_in(byte(locks::READ0 + mark as u64)).map(|held| held.owner)
    }

    /// Returns the processes that hold a read mark. The frames beyond their snapshots cannot be checkpointed.
    pub fn reader_pids(&self) -> BTreeSet<u32> {
        let marks = locks::READ0..locks::READ0 + locks::READERS as u64;
        let readers = self.shm.locks().filter(|held| {
            matches!(held.owner, LockOwner::App(_)) && marks.contains(&held.range.start)
        });
        readers.map(|held| held.pid).collect()
    }

    /// Returns the owner's pid if it holds SHARED on the database although it has not opened the wal-index, which would
    /// show as a lock on DMS.
    pub fn reader_without_index(&self, owner: Owner) -> Option<u32> {
        let mut database_locks = self.database.locks_of(LockOwner::App(owner));
        let pid = database_locks.find(|held| covers(held.range, locks::SHARED_FIRST))?.pid;
        // With open file description locks, one process has a different owner for each file, so compare pids too. The
        // pid 0 names no process.
        let has_index = self.has_index_open(owner)
            || (pid != 0 && self.shm.locks_in(byte(locks::DMS)).any(|held| held.pid == pid));
        (!has_index).then_some(pid)
    }

    /// Whether the daemon is reading in spite of an application's exclusive use.
    pub fn is_read_beside(&self) -> bool {
        !self.beside.is_empty()
    }

    /// Whether this application holds any lock on `file`.
    pub fn has_any(&self, file: LockFile, owner: Owner) -> bool {
        self.table(file).locks_of(LockOwner::App(owner)).next().is_some()
    }

    /// Returns the processes that hold a lock on the database file. With a rollback journal, they keep the transactions
    /// of other nodes from being applied.
    pub fn database_pids(&self) -> BTreeSet<u32> {
        self.application_locks_on_database().map(|held| held.pid).collect()
    }

    /// Returns the locks that applications hold on the database file.
    pub fn application_locks_on_database(&self) -> impl Iterator<Item = Lock<Owner>> {
        self.database.locks().filter_map(|&Lock { owner, pid, range, kind }| match owner {
            LockOwner::App(owner) => Some(Lock { owner, pid, range, kind }),
            LockOwner::Daemon(_) => None,
        })
    }

    /// Returns the processes of the applications that hold any lock.
    pub fn pids(&self) -> BTreeSet<u32> {
        let held = self.database.locks().chain(self.shm.locks());
        held.filter(|held| matches!(held.owner, LockOwner::App(_))).map(|held| held.pid).collect()
    }

    /// Returns the applications that hold locks, once for each file on which they do.
    pub fn applications(&self) -> BTreeSet<(LockFile, Owner)> {
        let owners = |file| self.table(file).locks().map(move |held| (file, held.owner));
        let all = owners(LockFile::Database).chain(owners(LockFile::Shm));
        all.filter_map(|(file, owner)| match owner {
            LockOwner::App(owner) => Some((file, owner)),
            LockOwner::Daemon(_) => None,
        })
        .collect()
    }
}

/// Queries for the gate's decisions.
impl FileLocks {
    /// Returns the owner of a lock that conflicts with the request, or `None` if it could be granted.
    pub(super) fn blocker(&self, request: LockRequest) -> Option<LockOwner> {
        if self.is_reader_kept_out(request) {
            return Some(APPLIER);
        }
        self.table(request.file)
            .get_lock(LockOwner::App(request.owner), request.range, request.kind)
            .map(|held| held.owner)
    }

    /// Tells why an application asks for exclusive use. One that ends the WAL has the wal-index open, but holds no
    /// other lock on it.
    pub(super) fn purpose(&self, request: LockRequest) -> ExclusiveUse {
        let owner = LockOwner::App(request.owner);
        // All other lock bytes of the wal-index come before DMS.
        let has_other_locks = self.shm.locks_of(owner).any(|held| held.range.end < locks::DMS);
        if self.has_index_open(request.owner) && !has_other_locks {
            ExclusiveUse::ToEndWal
        } else {
            ExclusiveUse::ToWrite
        }
    }

    /// Returns the owner of a lock that prevents exclusive use, or `None` if that could be granted.
    pub(super) fn blocker_of_exclusive_use(&self, request: LockRequest) -> Option<LockOwner> {
        let owner = LockOwner::App(request.owner);
        let on_database = self.database.get_lock(owner, WHOLE_DATABASE, LockKind::Exclusive);
        let on_shm = || self.shm.get_lock(owner, SHM_LOCK_BYTES, LockKind::Exclusive);
        on_database.or_else(on_shm).map(|held| held.owner)
    }

    /// Whether this is a request on the wal-index while another application checkpoints. A writer must not begin then,
    /// because SQLite 3.7.0 to 3.51.2 can miss a WAL reset that happens during a checkpoint.
    pub(super) fn is_another_checkpointing(&self, request: LockRequest) -> bool {
        let owner = LockOwner::App(request.owner);
        request.file == LockFile::Shm
            && self
                .shm
                .get_lock(owner, byte(locks::CKPT), LockKind::Exclusive)
                .is_some_and(|held| matches!(held.owner, LockOwner::App(_)))
    }

    /// Whether a writer is about to restart the WAL (`walRestartLog`, wal.c) while an application checkpoints. SQLite
    /// 3.7.0 to 3.51.2 would afterwards treat the new frames as already copied.
    ///
    /// Another process gets no write lock during a checkpoint, but all threads of one process are one owner here, so
    /// one of them can write while another checkpoints. A restart shows as an exclusive lock on all read marks but the
    /// first. A checkpoint that restarts the WAL itself takes that lock too, but only a writer also holds READ0.
    pub(super) fn restarts_beneath_a_checkpoint(&self, request: LockRequest) -> bool {
        let owner = LockOwner::App(request.owner);
        let first = locks::READ0 + 1;
        let last = locks::READ0 + locks::READERS as u64 - 1;
        request.file == LockFile::Shm
            && request.kind == LockKind::Exclusive
            && (request.range.start, request.range.end) == (first, last)
            && self.is_app_checkpointing()
            && self.shm.locks_of(owner).any(|held| covers(held.range, locks::READ0))
    }

    /// Whether this application has a lock on the SHARED range of the database file.
    pub fn reads_database(&self, owner: Owner) -> bool {
        let owner = LockOwner::App(owner);
        self.database.locks_of(owner).any(|held| held.range.end >= locks::SHARED_FIRST)
    }

    /// Whether anybody else has a lock of the database file.
    pub(super) fn others_use_database(&self, owner: Owner) -> bool {
        self.database.locks().any(|held| held.owner != LockOwner::App(owner))
    }
}

/// Saving and restoring the applications' locks, which survive a restart of the daemon.
impl FileLocks {
    /// Returns the applications whose locks have changed since the last call.
    pub(super) fn take_changed_owners(&mut self) -> BTreeSet<Owner> {
        let changed = self.database.take_changed_owners().chain(self.shm.take_changed_owners());
        let application = |owner| match owner {
            LockOwner::App(owner) => Some(owner),
            LockOwner::Daemon(_) => None,
        };
        changed.filter_map(application).collect()
    }

    /// Returns a copy that has only the locks of these applications.
    #[must_use]
    pub fn restricted_to(&self, owners: &BTreeSet<Owner>) -> Self {
        let part = |table: &LockTable<LockOwner>| {
            let locks = owners.iter().flat_map(|owner| table.locks_of(LockOwner::App(*owner)));
            locks.copied().collect()
        };
        Self { database: part(&self.database), shm: part(&self.shm), beside: Vec::new() }
    }

    /// Replaces the locks of these applications with those in `newer`, a later result of [`Self::restricted_to`].
    /// Returns false, and stops halfway, if the new locks conflict with those of other owners.
    #[must_use]
    pub fn replace(&mut self, owners: &BTreeSet<Owner>, newer: &Self) -> bool {
        for file in [LockFile::Database, LockFile::Shm] {
            let table = self.table_mut(file);
            for owner in owners {
                table.unlock_all(LockOwner::App(*owner));
            }
            for lock in newer.table(file).locks() {
                if table.try_lock(lock.owner, lock.pid, lock.range, lock.kind).is_err() {
                    return false;
                }
            }
        }
        true
    }

    /// Removes the locks of the previous daemon.
    #[must_use]
    pub fn without_daemon_locks(mut self) -> Self {
        for table in [&mut self.database, &mut self.shm] {
            let owners: BTreeSet<_> = table.locks().map(|held| held.owner).collect();
            for owner in owners.iter().filter(|owner| matches!(owner, LockOwner::Daemon(_))) {
                table.unlock_all(*owner);
            }
        }
        self
    }
}

/// Changes of the locks.
impl FileLocks {
    fn table_mut(&mut self, file: LockFile) -> &mut LockTable<LockOwner> {
        match file {
            LockFile::Database => &mut self.database,
            LockFile::Shm => &mut self.shm,
        }
    }

    /// Takes an exclusive lock for one of the daemon's jobs, and returns whether that succeeded. Such locks have the
    /// pid 0.
    fn lock_for_job(&mut self, owner: LockOwner, file: LockFile, range: ByteRange) -> bool {
        self.table_mut(file).try_lock(owner, 0, range, LockKind::Exclusive).is_ok()
    }

    /// Takes a lock for an application; the error is the owner that stands in the way.
    pub(super) fn try_lock(&mut self, request: LockRequest) -> Result<(), LockOwner> {
        if self.is_reader_kept_out(request) {
            return Err(APPLIER);
        }
        self.table_mut(request.file)
            .try_lock(LockOwner::App(request.owner), request.pid, request.range, request.kind)
            .map_err(|conflict| conflict.with.owner)
    }

    /// Releases an application's locks in the requested range. Exclusive use ends only when the application unlocks
    /// SHARED on the database file.
    pub(super) fn unlock(&mut self, request: LockRequest) {
        let owner = LockOwner::App(request.owner);
        let range = request.range;
        let is_exclusive = self.is_exclusive_user(request.owner);
        if request.file == LockFile::Shm && is_exclusive {
            // SQLite releases its read mark, or closes the wal-index, but goes on using the WAL. So the application
            // keeps `SHM_LOCK_BYTES`, and only the parts of the range below and above them are unlocked.
            let below = ByteRange { start: 0, end: SHM_LOCK_BYTES.start - 1 };
            let above = ByteRange { start: SHM_LOCK_BYTES.end + 1, end: u64::MAX };
            for part in [below, above].into_iter().filter_map(|part| intersection(part, range)) {
                self.shm.unlock(owner, part);
            }
            return;
        }
        self.table_mut(request.file).unlock(owner, range);
        if is_exclusive && covers(range, locks::SHARED_FIRST) {
            self.end_exclusive_use(owner);
        }
    }

    /// Begins exclusive use, by giving the application all bytes that SQLite could lock. The error is the owner of a
    /// conflicting lock.
    pub(super) fn use_exclusively(&mut self, request: LockRequest) -> Result<(), LockOwner> {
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
    pub(super) fn lock_index(&mut self, owner: Owner, pid: u32) {
        let _ = self.shm.try_lock(LockOwner::App(owner), pid, SHM_LOCK_BYTES, LockKind::Exclusive);
    }

    /// Ends exclusive use, because the application falls back to the SHARED lock of `request`.
    pub(super) fn share_again(&mut self, request: LockRequest) {
        let owner = LockOwner::App(request.owner);
        self.database.unlock(owner, WHOLE_DATABASE);
        // This cannot fail, because the application has just had the whole range to itself.
        let _ = self.database.try_lock(owner, request.pid, request.range, LockKind::Shared);
        self.end_exclusive_use(owner);
    }

    /// Releases the exclusive locks on the wal-index, and moves the daemon's read locks from `beside` into the tables.
    fn end_exclusive_use(&mut self, owner: LockOwner) {
        // The application may already hold a shared lock on a read mark for its next transaction. That one stays.
        let is_exclusive = |held: &&Lock<LockOwner>| {
            held.kind == LockKind::Exclusive && held.range.end <= SHM_LOCK_BYTES.end
        };
        let ranges: Vec<_> =
            self.shm.locks_of(owner).filter(is_exclusive).map(|held| held.range).collect();
        for range in ranges {
            self.shm.unlock(owner, range);
        }
        for (file, lock) in std::mem::take(&mut self.beside) {
            // This cannot fail, because nobody else has had a chance to lock yet.
            self.try_lock_for_daemon(file, lock);
        }
    }

    /// Takes a lock for one of the daemon's own connections, and returns whether that succeeded.
    pub(super) fn try_lock_for_daemon(&mut self, file: LockFile, lock: Lock<LockOwner>) -> bool {
        self.table_mut(file).try_lock(lock.owner, lock.pid, lock.range, lock.kind).is_ok()
    }

    /// Takes a lock for the daemon in spite of an application's exclusive use. Returns false unless it is a reader's
    /// lock. While it is held, the application may not checkpoint.
    pub(super) fn lock_despite_exclusive_use(
        &mut self,
        file: LockFile,
        lock: Lock<LockOwner>,
    ) -> bool {
        // A reader locks its read mark exclusively for a moment, to store how far it reads.
        let is_read_mark = file == LockFile::Shm && lock.range.start > locks::READ0;
        let is_for_reading = lock.kind == LockKind::Shared || is_read_mark;
        if is_for_reading {
            self.beside.push((file, lock));
        }
        is_for_reading
    }

    pub(super) fn unlock_for_daemon(&mut self, slot: u64, file: LockFile, range: ByteRange) {
        let owner = LockOwner::Daemon(slot);
        self.beside
            .retain(|(locked, lock)| (*locked, lock.owner, lock.range) != (file, owner, range));
        self.table_mut(file).unlock(LockOwner::Daemon(slot), range);
    }

    /// Takes the daemon's shared lock on DMS, so that no application resets or removes the wal-index as its first or
    /// last user. Returns whether that succeeded.
    pub(super) fn keep_wal(&mut self) -> bool {
        self.shm.try_lock(WAL_HOLDER, 0, byte(locks::DMS), LockKind::Shared).is_ok()
    }

    /// Takes the locks for applying another node's transaction, and returns whether it has them all. With a rollback
    /// journal, PENDING keeps new readers out until the current ones have gone, and stays locked if this call fails.
    pub(super) fn lock_to_apply(&mut self, is_wal: bool) -> bool {
        if is_wal {
            self.lock_for_job(APPLIER, LockFile::Shm, byte(locks::WRITE))
        } else {
            let mut lock = |range| self.lock_for_job(APPLIER, LockFile::Database, range);
            lock(byte(locks::PENDING)) && lock(byte(locks::RESERVED)) && lock(SHARED)
        }
    }

    /// Takes the locks for changing the page size in WAL mode, and returns whether it has them all. SQLite's readers
    /// notice a new page size only when they begin to read, so the current ones must finish first. No new ones begin:
    /// each free read mark stays locked, and [`Self::is_reader_kept_out`] covers the others.
    pub(super) fn lock_out_wal_readers(&mut self) -> bool {
        let mut lock = |offset| self.lock_for_job(APPLIER, LockFile::Shm, byte(offset));
        if !(lock(locks::WRITE) && lock(locks::CKPT)) {
            return false;
        }
        // Every free mark is taken, even after another one has turned out to be in use.
        let mut has_all_marks = true;
        for mark in locks::READ0..locks::READ0 + locks::READERS as u64 {
            has_all_marks &= lock(mark);
        }
        has_all_marks
    }

    /// Whether this is a request for a read mark while [`Self::lock_out_wal_readers`] is in force. The sign of that is
    /// that the applier has CKPT, which it takes nowhere else.
    fn is_reader_kept_out(&self, request: LockRequest) -> bool {
        let checkpoint_lock = self.shm.holder_of(byte(locks::CKPT));
        request.file == LockFile::Shm
            && request.kind == LockKind::Shared
            && (locks::READ0..locks::DMS).contains(&request.range.start)
            && checkpoint_lock.is_some_and(|held| held.owner == APPLIER)
    }

    /// Releases all locks that were taken for applying.
    pub(super) fn unlock_applier(&mut self) {
        self.shm.unlock(APPLIER, ALL);
        self.database.unlock(APPLIER, ALL);
    }

    /// Takes over the write lock that an application has just released, while its transaction is still undecided or has
    /// to be cleaned up. With a rollback journal this includes PENDING, the byte before RESERVED, so that no reader
    /// comes in until the writer's changed pages are committed or hidden.
    pub(super) fn inherit(&mut self, file: LockFile) {
        let end = write_byte(file);
        let start = if file == LockFile::Database { locks::PENDING } else { end };
        let _is_free = self.lock_for_job(ORPHAN_HOLDER, file, ByteRange { start, end });
    }

    /// Releases the PENDING lock of [`Self::inherit`], so that readers may come again.
    pub(super) fn let_readers_past_inherited(&mut self) {
        self.database.unlock(ORPHAN_HOLDER, byte(locks::PENDING));
    }

    /// Releases all locks of [`Self::inherit`].
    pub(super) fn unlock_inherited(&mut self, file: LockFile) {
        self.table_mut(file).unlock(ORPHAN_HOLDER, ALL);
    }

    /// Whether [`Self::keep_tail`] would succeed, which it does unless a checkpoint is running.
    pub(super) fn may_keep_tail(&self) -> bool {
        self.shm.get_lock(TAIL_KEEPER, byte(locks::CKPT), LockKind::Exclusive).is_none()
    }

    /// Takes the checkpoint lock to protect the *tail* of the WAL: the frames of commits that have returned to their
    /// writers but are not in the Raft log yet.
    pub(super) fn keep_tail(&mut self) {
        let _is_free = self.lock_for_job(TAIL_KEEPER, LockFile::Shm, byte(locks::CKPT));
    }

    /// Takes the write lock for removing a tail that the log has refused, and returns whether that succeeded.
    pub(super) fn lock_to_undo(&mut self) -> bool {
        self.lock_for_job(TAIL_KEEPER, LockFile::Shm, byte(locks::WRITE))
    }

    pub(super) fn release_tail(&mut self) {
        self.shm.unlock(TAIL_KEEPER, ALL);
    }

    /// Takes all locks of the database file for switching it to WAL mode, and returns whether that succeeded.
    pub(super) fn lock_to_convert(&mut self) -> bool {
        self.lock_for_job(CONVERTER, LockFile::Database, WHOLE_DATABASE)
    }

    pub(super) fn unlock_converter(&mut self) {
        self.database.unlock(CONVERTER, WHOLE_DATABASE);
    }
}
