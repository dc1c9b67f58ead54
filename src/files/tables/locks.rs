//! The locks of `flock` and `fcntl` on ordinary files.

use rusqlite::params;
use serde::{Deserialize, Serialize};

use super::entry::FileId;
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_logic::locks::{Lock, LockTable};

/// One owner of locks on one file, on this node. The two kinds of locks do not see each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Locker {
    pub file: FileId,
    pub is_flock: bool,
    pub owner: i64,
}

/// Its owner is a node, and an owner on it.
pub type FileLock = Lock<(i64, i64)>;

/// The table `locks`.
pub struct LockRows<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> LockRows<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    fn lock_table(&self, locker: Locker) -> Result<LockTable<(i64, i64)>> {
        let mut table = LockTable::new();
        let query = "SELECT node, owner, pid, first_byte, last_byte, is_exclusive FROM locks WHERE file = ? AND is_flock = ?";
        self.transaction.rows(query, params![locker.file, locker.is_flock], |row| {
            let byte = |column: usize| row.get(column).map(i64::cast_unsigned);
            let kind = if row.get(5)? { LockKind::Exclusive } else { LockKind::Shared };
            Ok(table.try_lock(
                (row.get(0)?, row.get(1)?),
                row.get(2)?,
                ByteRange { start: byte(3)?, end: byte(4)? },
                kind,
            ))
        })?;
        Ok(table)
    }

    /// The conflicting lock. Its pid is 0 if its holder runs on another node.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        self.held_conflict((locker, range, kind), |_| false)
    }

    /// Like [`Self::conflict`], but leaves out the lockers of this node for which `is_released` holds.
    pub fn held_conflict(
        &self,
        (locker, range, kind): (Locker, ByteRange, LockKind),
        is_released: impl Fn(Locker) -> bool,
    ) -> Result<Option<FileLock>> {
        let mut table = self.lock_table(locker)?;
        loop {
            let Some(lock) = table.get_lock((self.transaction.node(), locker.owner), range, kind)
            else {
                return Ok(None);
            };
            let (node, owner) = lock.owner;
            if node != self.transaction.node() {
                return Ok(Some(Lock { pid: 0, ..lock }));
            }
            if !is_released(Locker { owner, ..locker }) {
                return Ok(Some(lock));
            }
            table
                .try_lock(lock.owner, lock.pid, lock.range, LockKind::Unlock)
                .map_err(|_| FileError::Errno(libc::EIO))?;
        }
    }

    /// Returns whether the locker has any lock afterwards.
    pub fn lock(&self, locker: Locker, pid: u32, range: ByteRange, kind: LockKind) -> Result<bool> {
        let mut table = self.lock_table(locker)?;
        let owner = (self.transaction.node(), locker.owner);
        table.try_lock(owner, pid, range, kind).map_err(|_| FileError::Errno(libc::EAGAIN))?;
        self.unlock(locker)?;
        let mut rows = 0;
        for Lock { pid, range, kind, .. } in table.locks().filter(|lock| lock.owner == owner) {
            let first = range.start.cast_signed();
            let last = range.end.cast_signed();
            let is_exclusive = *kind == LockKind::Exclusive;
            let values = params![
                locker.file,
                locker.is_flock,
                self.transaction.node(),
                locker.owner,
                first,
                last,
                is_exclusive,
                pid
            ];
            rows += self
                .transaction
                .run("INSERT INTO locks VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)?;
        }
        Ok(rows > 0)
    }

    pub fn unlock(&self, locker: Locker) -> Result<()> {
        let values = params![locker.file, locker.is_flock, self.transaction.node(), locker.owner];
        self.transaction
            .run(
                "DELETE FROM locks WHERE file = ? AND is_flock = ? AND node = ? AND owner = ?",
                values,
            )
            .map(drop)
    }

    pub fn has_lock(&self, locker: Locker) -> Result<bool> {
        let query = "SELECT 1 FROM locks WHERE file = ? AND is_flock = ? AND node = ? AND owner = ? LIMIT 1";
        Ok(self
            .transaction
            .value::<i64>(
                query,
                params![locker.file, locker.is_flock, self.transaction.node(), locker.owner],
            )?
            .is_some())
    }

    /// Whether the locker would still have a lock if it released this range.
    pub fn has_lock_outside(&self, locker: Locker, range: ByteRange) -> Result<bool> {
        let mut table = self.lock_table(locker)?;
        let owner = (self.transaction.node(), locker.owner);
        table.unlock(owner, range);
        Ok(table.locks().any(|lock| lock.owner == owner))
    }

    /// Whether a program on another node has a record lock on this byte.
    pub fn is_locked_elsewhere(&self, file: FileId, byte: u64) -> Result<bool> {
        let table = self.lock_table(Locker { file, is_flock: false, owner: 0 })?;
        Ok(table.locks().any(|lock| {
            lock.owner.0 != self.transaction.node()
                && (lock.range.start..=lock.range.end).contains(&byte)
        }))
    }

    /// Whether a program on another node has a lock on a byte that the locker has locked too.
    pub fn is_shared_with_another_node(&self, locker: Locker) -> Result<bool> {
        let table = self.lock_table(locker)?;
        let node = self.transaction.node();
        Ok(table.locks().filter(|own| own.owner == (node, locker.owner)).any(|own| {
            let mut others = table.locks().filter(|other| other.owner.0 != node);
            others.any(|it| it.range.start <= own.range.end && own.range.start <= it.range.end)
        }))
    }

    /// Whether the locker has a shared lock, and no exclusive one on this byte.
    pub fn shares_without_owning(&self, locker: Locker, byte: u64) -> Result<bool> {
        let table = self.lock_table(locker)?;
        let owner = (self.transaction.node(), locker.owner);
        let own = |kind| table.locks().filter(move |lock| lock.owner == owner && lock.kind == kind);
        let has_byte = |lock: &FileLock| (lock.range.start..=lock.range.end).contains(&byte);
        Ok(own(LockKind::Shared).next().is_some() && !own(LockKind::Exclusive).any(has_byte))
    }

    /// The ranges of a file that have record locks, on any node.
    pub fn locked_ranges(&self, file: FileId) -> Result<Vec<ByteRange>> {
        let table = self.lock_table(Locker { file, is_flock: false, owner: 0 })?;
        Ok(table.locks().map(|lock| lock.range).collect())
    }

    /// The lockers of this node.
    pub fn lockers(&self) -> Result<Vec<Locker>> {
        self.transaction.rows(
            "SELECT DISTINCT file, is_flock, owner FROM locks WHERE node = ?",
            [self.transaction.node()],
            |row| Ok(Locker { file: row.get(0)?, is_flock: row.get(1)?, owner: row.get(2)? }),
        )
    }

    /// The files on which any node has a lock.
    pub fn locked_files(&self) -> Result<Vec<FileId>> {
        self.transaction.rows("SELECT DISTINCT file FROM locks", [], |row| row.get(0))
    }

    pub fn unlock_file(&self, file: FileId) -> Result<()> {
        self.transaction.run("DELETE FROM locks WHERE file = ?", [file]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    /// Rule 127: a program that has closed a file must not keep the next one from locking it.
    #[test]
    fn a_lock_that_this_node_has_released_is_no_conflict_before_its_commit() {
        let sql = tree();
        let file = on(&sql, 1, 0).entries().insert(ROOT, b"a", FILE, b"").unwrap().id;
        let locker = |owner| Locker { file, is_flock: false, owner };
        let range = ByteRange { start: 0, end: 9 };
        let asked = (locker(9), range, LockKind::Exclusive);
        let conflict = |released| {
            on(&sql, 1, 0).locks().held_conflict(asked, |it| it.owner == released).unwrap()
        };
        on(&sql, 1, 0).locks().lock(locker(5), 55, range, LockKind::Shared).unwrap();
        assert_eq!([conflict(4), conflict(5)].map(|lock| lock.map(|it| it.pid)), [Some(55), None]);
        on(&sql, 2, 0).locks().lock(locker(5), 66, range, LockKind::Shared).unwrap();
        assert_eq!(conflict(5).map(|it| it.pid), Some(0), "the same owner on another node");
    }
}
