//! The POSIX byte-range locks on one database file and on its wal-index (the `-shm` file).
//!
//! The FUSE mount passes all `fcntl` locks to the daemon, which keeps them in [`FileLocks`]. That type translates
//! between SQLite's lock bytes and their meaning, so that the [gate](super::Gate), which decides on each request, can
//! ask "is an application checkpointing?" or say "lock out the readers". It neither queues nor waits.
//!
//! The lock bytes are, in ascending order ([`crate::sqlite::locks`]; `os_unix.c`, `wal.c` and `pager.c` of SQLite):
//!
//! - On the database file: PENDING, RESERVED, and the SHARED range.
//! - On the wal-index: WRITE, CKPT, RECOVER, the five read marks from READ0, and DMS, which each process holds while it
//!   has the index open.
//!
//! An *application* here is one [`Owner`], the kernel's id for a process or for an open file description. The daemon
//! takes the same locks for its own jobs, so the tables use a [`LockOwner`], which is either `App(Owner)` or `Daemon`.
//!
//! This file has the tables and the applications' ordinary locks. Two modules add the other methods:
//!
//! - [`daemon`] has the daemon's locks. Its [`APPLIER`] writes other nodes' transactions into the files. While it
//!   changes the page size, it refuses each request for a read mark (`is_reader_kept_out`).
//! - [`exclusive`] has *exclusive use*, in which one application has a database in WAL mode to itself, and holds all
//!   its locks.

mod daemon;
mod exclusive;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::request::{APPLIER, Conflict, LockOwner, LockRequest, Owner, covers};
use crate::locks::{Lock, LockTable};
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

pub(super) use exclusive::ExclusiveUsePurpose;

/// The bytes of SHARED on the database file.
const SHARED: ByteRange =
    ByteRange { start: locks::SHARED_FIRST, end: locks::SHARED_FIRST + locks::SHARED_SIZE - 1 };

/// All bytes of the database file that SQLite locks.
const WHOLE_DATABASE: ByteRange = ByteRange { start: locks::PENDING, end: SHARED.end };

/// The bytes of the wal-index that are its read marks.
const READ_MARKS: std::ops::Range<u64> = locks::READ0..locks::READ0 + locks::READERS as u64;

/// The lock tables of a database file and of its wal-index, with the locks of applications and of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileLocks {
    database: LockTable<LockOwner>,
    shm: LockTable<LockOwner>,
    /// The read locks that the daemon's own connections hold during an application's exclusive use. They would conflict
    /// in the tables, so they are kept here. Exclusive use may last for months, and the daemon has to read meanwhile,
    /// for example to send a snapshot to another node. These locks do not outlive the daemon.
    #[serde(skip)]
    daemon_read_locks: Vec<(LockFile, Lock<LockOwner>)>,
}

const fn byte(offset: u64) -> ByteRange {
    ByteRange { start: offset, end: offset }
}

/// Queries about who holds which lock.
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
        let any_conflict =
            self.table(request.file).find_conflict(owner, request.range, request.kind)?;
        // Some lock conflicts. It is the answer, except in the second of SQLite's two questions about DMS:
        //
        // 1. An opener, which has no lock on DMS yet, asks whether it is the first. The daemon's lock must count.
        // 2. With the index open, newer versions ask whether others share it, before they request exclusive use
        //    (`unixIsSharingShmNode`). The conflict may be the daemon's lock, which must not count then. So the answer
        //    is another application's lock, or none.
        let asks_for_other_users =
            request.is_for_shm(locks::DMS) && self.has_index_open(request.owner);
        let Lock { range, kind, pid, .. } = if asks_for_other_users {
            self.dms_lock_of_other_application(request.owner)?
        } else {
            any_conflict
        };
        Some(Conflict { range, kind, pid })
    }

    fn dms_lock_of_other_application(&self, owner: Owner) -> Option<Lock<LockOwner>> {
        let mut held = self.shm.locks_in(byte(locks::DMS));
        held.find(|held| matches!(held.owner, LockOwner::App(other) if other != owner)).copied()
    }

    /// Whether this application has opened the wal-index. With `locking_mode=EXCLUSIVE` set before its first access,
    /// SQLite keeps an index of its own in memory.
    pub fn has_index_open(&self, owner: Owner) -> bool {
        self.shm.locks_of(LockOwner::App(owner)).any(|held| covers(held.range, locks::DMS))
    }

    /// Whether this application has a lock on any part of the SHARED range of the database file. SQLite locks nothing
    /// beyond that range, so the test looks only at where a lock ends.
    pub fn holds_shared_lock(&self, owner: Owner) -> bool {
        let owner = LockOwner::App(owner);
        self.database.locks_of(owner).any(|held| held.range.end >= locks::SHARED_FIRST)
    }

    /// Whether this application holds SQLite's EXCLUSIVE lock on the database file, in either journal mode.
    pub fn holds_exclusive_lock(&self, owner: Owner) -> bool {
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
        let readers = self.shm.locks().filter(|held| {
            matches!(held.owner, LockOwner::App(_)) && READ_MARKS.contains(&held.range.start)
        });
        readers.map(|held| held.pid).collect()
    }

    /// Returns the owner's pid if it holds SHARED on the database although it has not opened the wal-index, which would
    /// show as a lock on DMS.
    pub fn pid_if_reading_without_index(&self, owner: Owner) -> Option<u32> {
        let mut database_locks = self.database.locks_of(LockOwner::App(owner));
        let pid = database_locks.find(|held| covers(held.range, locks::SHARED_FIRST))?.pid;
        // With open file description locks, one process has a different owner for each file, so compare pids too. The
        // pid 0 names no process.
        let has_index = self.has_index_open(owner)
            || (pid != 0 && self.shm.locks_in(byte(locks::DMS)).any(|held| held.pid == pid));
        (!has_index).then_some(pid)
    }

    /// Whether this application holds any lock on `file`.
    pub fn holds_any_lock(&self, file: LockFile, owner: Owner) -> bool {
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
            .find_conflict(LockOwner::App(request.owner), request.range, request.kind)
            .map(|held| held.owner)
    }

    /// Whether this is a request on the wal-index while another application checkpoints. A writer must not begin then,
    /// because SQLite 3.7.0 to 3.51.2 can miss a WAL reset that happens during a checkpoint.
    pub(super) fn is_another_checkpointing(&self, request: LockRequest) -> bool {
        let owner = LockOwner::App(request.owner);
        request.file == LockFile::Shm
            && self
                .shm
                .find_conflict(owner, byte(locks::CKPT), LockKind::Exclusive)
                .is_some_and(|held| matches!(held.owner, LockOwner::App(_)))
    }

    /// Whether a writer is about to restart the WAL (`walRestartLog`, wal.c) while an application checkpoints. SQLite
    /// 3.7.0 to 3.51.2 would afterwards treat the new frames as already copied.
    ///
    /// [`Self::is_another_checkpointing`] stops only the writers of other processes. All threads of one process are one
    /// owner, so one thread can still write while another checkpoints. Its restart is recognised by two signs:
    ///
    /// - It asks for an exclusive lock on all read marks but the first.
    /// - It holds READ0. That tells it from a checkpoint that restarts the WAL itself, which asks for the same lock.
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
        Self { database: part(&self.database), shm: part(&self.shm), daemon_read_locks: Vec::new() }
    }

    /// Replaces the locks of these applications with those in `newer`, a later result of [`Self::restricted_to`].
    /// Returns false, and stops halfway, if the new locks conflict with those of other owners.
    #[must_use]
    pub fn replace_locks_of(&mut self, owners: &BTreeSet<Owner>, newer: &Self) -> bool {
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

    /// Removes the locks of the previous daemon, both of its connections and of its jobs.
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
            return self.unlock_index_during_exclusive_use(owner, range);
        }
        self.table_mut(request.file).unlock(owner, range);
        if is_exclusive && covers(range, locks::SHARED_FIRST) {
            self.end_exclusive_use(owner);
        }
    }
}
