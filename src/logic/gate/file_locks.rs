//! The locks of the database file and of its wal-index. This type alone knows which bytes they are.
//!
//! Sources: `os_unix.c`, `wal.c` and `pager.c` of SQLite.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::request::{
    APPLIER, CONVERTER, Conflict, HEIR, LockOwner, LockRequest, Owner, TAIL_KEEPER, WAL_HOLDER,
    covers, write_byte,
};
use crate::locks::{Lock, LockTable, common};
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

const ALL: ByteRange = ByteRange { start: 0, end: u64::MAX };

/// The bytes of SHARED on the database file.
const SHARED: ByteRange =
    ByteRange { start: locks::SHARED_FIRST, end: locks::SHARED_FIRST + locks::SHARED_SIZE - 1 };

/// All bytes of the database file that SQLite locks.
const WHOLE_DATABASE: ByteRange = ByteRange { start: locks::PENDING, end: SHARED.end };

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileLocks {
    database: LockTable<LockOwner>,
    shm: LockTable<LockOwner>,
    /// Read locks of the daemon's own connections beside an application that has exclusive use in WAL mode. That use
    /// may last for months, while another node needs a snapshot. The next daemon does not need these locks.
    #[serde(skip)]
    beside: Vec<(LockFile, Lock<LockOwner>)>,
}

/// The bytes of the wal-index that SQLite locks to write, checkpoint, recover and read.
const INDEX: ByteRange =
    ByteRange { start: locks::WRITE, end: locks::READ0 + locks::READERS as u64 - 1 };

/// Why a program wants a database in WAL mode to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExclusiveUse {
    /// To write it: `locking_mode=EXCLUSIVE`.
    ToWrite,
    /// To end its WAL: the last connection closes, or the journal mode changes.
    ToEndWal,
}

const fn byte(at: u64) -> ByteRange {
    ByteRange { start: at, end: at }
}

/// Public queries.
impl FileLocks {
    fn table(&self, file: LockFile) -> &LockTable<LockOwner> {
        match file {
            LockFile::Database => &self.database,
            LockFile::Shm => &self.shm,
        }
    }

    /// `F_GETLK`, exact: SQLite's first opener decides by it whether to wipe the wal-index.
    pub fn conflict(&self, request: LockRequest) -> Option<Conflict> {
        let owner = LockOwner::App(request.owner);
        let mut with = self.table(request.file).get_lock(owner, request.range, request.kind)?;
        if request.is_for_shm(locks::DMS) && self.has_index_open(request.owner) {
            // Newer versions ask so whether others have the wal-index open, before they ask for exclusive use
            // (`unixIsSharingShmNode`). The daemon's own lock is no hindrance to that.
            let is_others = |held: &&Lock<LockOwner>| matches!(held.owner, LockOwner::App(other) if other != request.owner);
            with = *self.shm.locks_in(byte(locks::DMS)).find(is_others)?;
        }
        Some(Conflict { range: with.range, kind: with.kind, pid: with.pid })
    }

    /// Whether this application has the database to itself in WAL mode. It locks nothing more then, whatever it does.
    pub fn is_exclusive_user(&self, owner: Owner) -> bool {
        self.exclusive_user().is_some_and(|(user, _)| user == owner)
    }

    /// The application that has the database to itself in WAL mode, and its process. No other gets the lock to recover exclusively.
    pub fn exclusive_user(&self) -> Option<(Owner, u32)> {
        let held = self.shm.holder_of(byte(locks::RECOVER))?;
        match held.owner {
            // For sharing, a reader takes it for a moment, to wait for a recovery (`walTryBeginRead`).
            LockOwner::App(owner) if held.kind == LockKind::Exclusive => Some((owner, held.pid)),
            _ => None,
        }
    }

    /// Whether this application has opened the wal-index. With `locking_mode=EXCLUSIVE` set before its first access,
    /// SQLite keeps an index of its own in memory.
    pub fn has_index_open(&self, owner: Owner) -> bool {
        self.shm.locks_of(LockOwner::App(owner)).any(|held| covers(held.range, locks::DMS))
    }

    /// Whether this application has the database to itself in WAL mode, with an index of its own.
    pub fn has_own_index(&self, owner: Owner) -> bool {
        self.is_exclusive_user(owner) && !self.has_index_open(owner)
    }

    /// Whether this application has all of SHARED on the database file, exclusively.
    pub fn has_database_alone(&self, owner: Owner) -> bool {
        let holder = self.database.holder_of(byte(locks::SHARED_FIRST));
        holder.is_some_and(|held| {
            held.owner == LockOwner::App(owner) && held.kind == LockKind::Exclusive
        })
    }

    pub fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.table(file).is_locked_exclusively(range)
    }

    /// An application holds the checkpoint lock: what it writes to the database is no transaction.
    pub fn app_checkpoints(&self) -> bool {
        let holder = self.shm.holder_of(byte(locks::CKPT));
        holder.is_some_and(|held| matches!(held.owner, LockOwner::App(_)))
    }

    /// Whether a writer with a rollback journal has announced itself.
    pub fn is_reserved(&self) -> bool {
        self.database.is_locked_exclusively(byte(locks::RESERVED))
    }

    pub fn is_database_locked(&self) -> bool {
        self.database.locks().next().is_some()
    }

    pub fn holders_of_read_mark(&self, mark: usize) -> impl Iterator<Item = LockOwner> {
        self.shm.locks_in(byte(locks::READ0 + mark as u64)).map(|held| held.owner)
    }

    /// The processes that read: what the WAL has beyond their snapshots stays there.
    pub fn reader_pids(&self) -> BTreeSet<u32> {
        let marks = locks::READ0..locks::READ0 + locks::READERS as u64;
        let readers = self.shm.locks().filter(|held| {
            matches!(held.owner, LockOwner::App(_)) && marks.contains(&held.range.start)
        });
        readers.map(|held| held.pid).collect()
    }

    /// The owner's process, if it holds SHARED on the database although it has not opened the wal-index, which would
    /// show as a lock of byte 128.
    pub fn reader_without_index(&self, owner: Owner) -> Option<u32> {
        let mut own = self.database.locks_of(LockOwner::App(owner));
        let pid = own.find(|held| covers(held.range, locks::SHARED_FIRST))?.pid;
        // Locks of an open file description have an owner for each file.
        let has_index = self.has_index_open(owner)
            || (pid != 0 && self.shm.locks_in(byte(locks::DMS)).any(|held| held.pid == pid));
        (!has_index).then_some(pid)
    }

    /// Whether the daemon reads beside an application that has the database to itself.
    pub fn is_read_beside(&self) -> bool {
        !self.beside.is_empty()
    }

    pub fn has_any(&self, file: LockFile, owner: Owner) -> bool {
        self.table(file).locks_of(LockOwner::App(owner)).next().is_some()
    }

    /// The processes that use the database file: with a rollback journal nothing is applied beneath them.
    pub fn database_pids(&self) -> BTreeSet<u32> {
        self.of_database_file().map(|held| held.pid).collect()
    }

    /// The locks that applications hold on the database file.
    pub fn of_database_file(&self) -> impl Iterator<Item = Lock<Owner>> {
        self.database.locks().filter_map(|&Lock { owner, pid, range, kind }| match owner {
            LockOwner::App(owner) => Some(Lock { owner, pid, range, kind }),
            LockOwner::Daemon(_) => None,
        })
    }

    /// The processes that hold any lock.
    pub fn pids(&self) -> BTreeSet<u32> {
        let held = self.database.locks().chain(self.shm.locks());
        held.filter(|held| matches!(held.owner, LockOwner::App(_))).map(|held| held.pid).collect()
    }

    /// The applications that hold locks, each with the file.
    pub fn applications(&self) -> BTreeSet<(LockFile, Owner)> {
        let of = |file| self.table(file).locks().map(move |held| (file, held.owner));
        let all = of(LockFile::Database).chain(of(LockFile::Shm));
        all.filter_map(|(file, owner)| match owner {
            LockOwner::App(owner) => Some((file, owner)),
            LockOwner::Daemon(_) => None,
        })
        .collect()
    }
}

/// Queries for the gate's decisions.
impl FileLocks {
    /// The owner that would stand in the way.
    pub(super) fn in_the_way(&self, request: LockRequest) -> Option<LockOwner> {
        if self.is_reader_kept_out(request) {
            return Some(APPLIER);
        }
        self.table(request.file)
            .get_lock(LockOwner::App(request.owner), request.range, request.kind)
            .map(|held| held.owner)
    }

    /// What an application wants that asks for exclusive use in WAL mode. To end the WAL it has the wal-index open,
    /// and reads nothing any more.
    pub(super) fn purpose(&self, request: LockRequest) -> ExclusiveUse {
        let owner = LockOwner::App(request.owner);
        let reads = self.shm.locks_of(owner).any(|held| held.range.end < locks::DMS);
        if self.has_index_open(request.owner) && !reads {
            ExclusiveUse::ToEndWal
        } else {
            ExclusiveUse::ToWrite
        }
    }

    /// The owner that stands in the way of exclusive use.
    pub(super) fn in_the_way_of_exclusive_use(&self, request: LockRequest) -> Option<LockOwner> {
        let owner = LockOwner::App(request.owner);
        let file = self.database.get_lock(owner, WHOLE_DATABASE, LockKind::Exclusive);
        let held = file.or_else(|| self.shm.get_lock(owner, INDEX, LockKind::Exclusive));
        held.map(|held| held.owner)
    }

    /// An application's checkpoint and another's writer take turns: SQLite 3.7.0 to 3.51.2 can lose a WAL
    /// reset between the two.
    pub(super) fn another_checkpoints(&self, request: LockRequest) -> bool {
        let owner = LockOwner::App(request.owner);
        request.file == LockFile::Shm
            && self
                .shm
                .get_lock(owner, byte(locks::CKPT), LockKind::Exclusive)
                .is_some_and(|held| matches!(held.owner, LockOwner::App(_)))
    }

    /// Whether a writer is about to begin the WAL anew (`walRestartLog`, wal.c) while an application
    /// checkpoints. SQLite 3.7.0 to 3.51.2 would take the new frames for copied afterwards. Another process
    /// gets no write lock meanwhile; but all threads of one are one owner here. A checkpoint that restarts
    /// the WAL itself takes the same locks; it does not read, as a writer does, from the database file.
    pub(super) fn restarts_beneath_a_checkpoint(&self, request: LockRequest) -> bool {
        let owner = LockOwner::App(request.owner);
        let first = locks::READ0 + 1;
        let last = locks::READ0 + locks::READERS as u64 - 1;
        request.file == LockFile::Shm
            && request.kind == LockKind::Exclusive
            && (request.range.start, request.range.end) == (first, last)
            && self.app_checkpoints()
            && self.shm.locks_of(owner).any(|held| covers(held.range, locks::READ0))
    }

    /// Whether this application has any lock of a reader on the database file.
    pub fn reads_database(&self, owner: Owner) -> bool {
        let owner = LockOwner::App(owner);
        self.database.locks_of(owner).any(|held| held.range.end >= locks::SHARED_FIRST)
    }

    /// Whether anybody else has a lock of the database file.
    pub(super) fn others_use_database(&self, owner: Owner) -> bool {
        self.database.locks().any(|held| held.owner != LockOwner::App(owner))
    }
}

/// The locks of the applications, as one daemon records them for the next.
impl FileLocks {
    /// The applications whose locks have changed since the last call.
    pub(super) fn take_changed_owners(&mut self) -> BTreeSet<Owner> {
        let changed = self.database.take_changed_owners().chain(self.shm.take_changed_owners());
        let application = |owner| match owner {
            LockOwner::App(owner) => Some(owner),
            LockOwner::Daemon(_) => None,
        };
        changed.filter_map(application).collect()
    }

    /// Only the locks of these applications.
    #[must_use]
    pub fn of_owners(&self, owners: &BTreeSet<Owner>) -> Self {
        let part = |table: &LockTable<LockOwner>| {
            let locks = owners.iter().flat_map(|owner| table.locks_of(LockOwner::App(*owner)));
            locks.copied().collect()
        };
        Self { database: part(&self.database), shm: part(&self.shm), beside: Vec::new() }
    }

    /// Gives these applications the locks that [`Self::of_owners`] has found later. Returns false if those conflict with
    /// the others.
    #[must_use]
    pub fn replace(&mut self, owners: &BTreeSet<Owner>, later: &Self) -> bool {
        [LockFile::Database, LockFile::Shm].into_iter().all(|file| {
            let table = self.table_mut(file);
            for owner in owners {
                table.unlock_all(LockOwner::App(*owner));
            }
            let mut locks = later.table(file).locks();
            locks.all(|it| table.try_lock(it.owner, it.pid, it.range, it.kind).is_ok())
        })
    }

    /// Removes the locks of the previous daemon.
    #[must_use]
    pub fn of_applications(mut self) -> Self {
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

    fn take(&mut self, owner: LockOwner, file: LockFile, range: ByteRange) -> bool {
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

    pub(super) fn unlock(&mut self, request: LockRequest) {
        let owner = LockOwner::App(request.owner);
        let range = request.range;
        let is_exclusive = self.is_exclusive_user(request.owner);
        if request.file == LockFile::Shm && is_exclusive {
            // SQLite releases its read lock, or closes the wal-index first, but it goes on using both.
            let before = ByteRange { start: 0, end: INDEX.start - 1 };
            let after = ByteRange { start: INDEX.end + 1, end: u64::MAX };
            for rest in [before, after].into_iter().filter_map(|rest| common(rest, range)) {
                self.shm.unlock(owner, rest);
            }
            return;
        }
        self.table_mut(request.file).unlock(owner, range);
        if is_exclusive && covers(range, locks::SHARED_FIRST) {
            self.end_exclusive_use(owner);
        }
    }

    /// Gives an application all bytes that SQLite could lock: it asks for none of them any more.
    pub(super) fn use_exclusively(&mut self, request: LockRequest) -> Result<(), LockOwner> {
        if let Some(owner) = self.in_the_way_of_exclusive_use(request) {
            return Err(owner);
        }
        let owner = LockOwner::App(request.owner);
        let pid = request.pid;
        let kind = LockKind::Exclusive;
        let file = self.database.try_lock(owner, pid, WHOLE_DATABASE, kind);
        let index = self.shm.try_lock(owner, pid, INDEX, kind);
        file.and(index).map_err(|conflict| conflict.with.owner)
    }

    /// An application that has the database to itself turned it to WAL.
    pub(super) fn lock_index(&mut self, owner: Owner, pid: u32) {
        let _ = self.shm.try_lock(LockOwner::App(owner), pid, INDEX, LockKind::Exclusive);
    }

    /// Ends the exclusive use. `reads` is the lock that the application holds on the database from now on.
    pub(super) fn share_again(&mut self, reads: LockRequest) {
        let owner = LockOwner::App(reads.owner);
        self.database.unlock(owner, WHOLE_DATABASE);
        let _nobody_else_has_it =
            self.database.try_lock(owner, reads.pid, reads.range, LockKind::Shared);
        self.end_exclusive_use(owner);
    }

    fn end_exclusive_use(&mut self, owner: LockOwner) {
        // The byte of its next read transaction is locked again by then, for sharing.
        let is_exclusive = |held: &&Lock<LockOwner>| {
            held.kind == LockKind::Exclusive && held.range.end <= INDEX.end
        };
        let ranges: Vec<_> =
            self.shm.locks_of(owner).filter(is_exclusive).map(|held| held.range).collect();
        for range in ranges {
            self.shm.unlock(owner, range);
        }
        for (file, lock) in std::mem::take(&mut self.beside) {
            // Nobody else has come yet.
            self.try_lock_for_daemon(file, lock);
        }
    }

    /// Takes a lock for one of the daemon's own connections.
    pub(super) fn try_lock_for_daemon(&mut self, file: LockFile, lock: Lock<LockOwner>) -> bool {
        self.table_mut(file).try_lock(lock.owner, lock.pid, lock.range, lock.kind).is_ok()
    }

    /// Takes a read lock for the daemon beside an application with exclusive use. While it is held, the application may
    /// not checkpoint.
    pub(super) fn lock_beside(&mut self, file: LockFile, lock: Lock<LockOwner>) -> bool {
        // A reader also notes how far it reads, under the lock of its mark.
        let is_mark = file == LockFile::Shm && lock.range.start > locks::READ0;
        let reads = lock.kind == LockKind::Shared || is_mark;
        if reads {
            self.beside.push((file, lock));
        }
        reads
    }

    pub(super) fn unlock_for_daemon(&mut self, slot: u64, file: LockFile, range: ByteRange) {
        let owner = LockOwner::Daemon(slot);
        self.beside.retain(|(of, lock)| (*of, lock.owner, lock.range) != (file, owner, range));
        self.table_mut(file).unlock(LockOwner::Daemon(slot), range);
    }

    /// The daemon's own lock that keeps the wal-index alive when the last application leaves (Rule 3).
    pub(super) fn keep_wal(&mut self) -> bool {
        self.shm.try_lock(WAL_HOLDER, 0, byte(locks::DMS), LockKind::Shared).is_ok()
    }

    /// Takes the locks that applying needs. With a rollback journal, PENDING keeps new readers out until the current
    /// ones have gone, and stays locked even if this call fails.
    pub(super) fn lock_to_apply(&mut self, is_wal: bool) -> bool {
        if is_wal {
            self.take(APPLIER, LockFile::Shm, byte(locks::WRITE))
        } else {
            let mut take = |range| self.take(APPLIER, LockFile::Database, range);
            take(byte(locks::PENDING)) && take(byte(locks::RESERVED)) && take(SHARED)
        }
    }

    /// Takes the locks for changing the page size beneath a WAL. SQLite's readers notice a new page size only when they
    /// begin to read, so the current ones must finish first. No new ones begin: each free read mark stays locked, and
    /// [`Self::is_reader_kept_out`] covers the others.
    pub(super) fn lock_out_wal_readers(&mut self) -> bool {
        let marks = locks::READ0..locks::READ0 + locks::READERS as u64;
        let mut take = |at| self.take(APPLIER, LockFile::Shm, byte(at));
        let is_ours = take(locks::WRITE) && take(locks::CKPT);
        is_ours && marks.filter(|mark| !take(*mark)).count() == 0
    }

    fn is_reader_kept_out(&self, request: LockRequest) -> bool {
        let checkpointer = self.shm.holder_of(byte(locks::CKPT));
        request.file == LockFile::Shm
            && request.kind == LockKind::Shared
            && (locks::READ0..locks::DMS).contains(&request.range.start)
            && checkpointer.is_some_and(|held| held.owner == APPLIER)
    }

    pub(super) fn unlock_applied(&mut self) {
        self.shm.unlock(APPLIER, ALL);
        self.database.unlock(APPLIER, ALL);
    }

    /// The daemon keeps the write lock that an application has just released. With a rollback journal
    /// PENDING, too (it is the byte before): what the writer changed lies in the overlay, and no reader
    /// comes in before that is gone or committed.
    pub(super) fn inherit(&mut self, file: LockFile) {
        let end = write_byte(file);
        let start = if file == LockFile::Database { locks::PENDING } else { end };
        let _is_free = self.take(HEIR, file, ByteRange { start, end });
    }

    /// Readers may come again.
    pub(super) fn heir_lets_readers_in(&mut self) {
        self.database.unlock(HEIR, byte(locks::PENDING));
    }

    pub(super) fn unlock_heir(&mut self, file: LockFile) {
        self.table_mut(file).unlock(HEIR, ALL);
    }

    /// Whether no checkpoint is running.
    pub(super) fn may_keep_tail(&self) -> bool {
        self.shm.get_lock(TAIL_KEEPER, byte(locks::CKPT), LockKind::Exclusive).is_none()
    }

    pub(super) fn keep_tail(&mut self) {
        let _is_free = self.take(TAIL_KEEPER, LockFile::Shm, byte(locks::CKPT));
    }

    pub(super) fn lock_to_undo(&mut self) -> bool {
        self.take(TAIL_KEEPER, LockFile::Shm, byte(locks::WRITE))
    }

    pub(super) fn release_tail(&mut self) {
        self.shm.unlock(TAIL_KEEPER, ALL);
    }

    pub(super) fn lock_to_convert(&mut self) -> bool {
        self.take(CONVERTER, LockFile::Database, WHOLE_DATABASE)
    }

    pub(super) fn unlock_converted(&mut self) {
        self.database.unlock(CONVERTER, WHOLE_DATABASE);
    }
}
