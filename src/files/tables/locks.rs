//! The locks of `flock` and `fcntl` on ordinary files, and the lease of each node that has one.

use std::collections::BTreeSet;

use rusqlite::params;
use serde::{Deserialize, Serialize};

use super::entries::FileId;
use super::schema::Tables;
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

/// A lock that programs wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Wanted {
    pub file: FileId,
    pub is_flock: bool,
    pub first_byte: u64,
    pub last_byte: u64,
    pub is_exclusive: bool,
}

/// The rows of `lock_waiters` for one lock.
const OF_WANTED: &str = "file = ?1 AND is_flock = ?2 AND first_byte = ?3 AND last_byte = ?4";

/// Its owner is a node, and an owner on it.
pub type FileLock = Lock<(i64, i64)>;

impl Tables<'_> {
    fn lock_table(&self, locker: Locker) -> Result<LockTable<(i64, i64)>> {
        let mut table = LockTable::new();
        let query = "SELECT node, owner, pid, first_byte, last_byte, is_exclusive FROM locks WHERE file = ? AND is_flock = ?";
        self.rows(query, params![locker.file, locker.is_flock], |row| {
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
            let Some(lock) = table.get_lock((self.node, locker.owner), range, kind) else {
                return Ok(None);
            };
            let (node, owner) = lock.owner;
            if node != self.node {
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
        let owner = (self.node, locker.owner);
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
                self.node,
                locker.owner,
                first,
                last,
                is_exclusive,
                pid
            ];
            rows += self.run("INSERT INTO locks VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)?;
        }
        Ok(rows > 0)
    }

    pub fn unlock(&self, locker: Locker) -> Result<()> {
        let values = params![locker.file, locker.is_flock, self.node, locker.owner];
        self.run(
            "DELETE FROM locks WHERE file = ? AND is_flock = ? AND node = ? AND owner = ?",
            values,
        )
        .map(drop)
    }

    pub fn has_lock(&self, locker: Locker) -> Result<bool> {
        let query = "SELECT 1 FROM locks WHERE file = ? AND is_flock = ? AND node = ? AND owner = ? LIMIT 1";
        Ok(self
            .value::<i64>(query, params![locker.file, locker.is_flock, self.node, locker.owner])?
            .is_some())
    }

    /// Whether the locker would still have a lock if it released this range.
    pub fn has_lock_outside(&self, locker: Locker, range: ByteRange) -> Result<bool> {
        let mut table = self.lock_table(locker)?;
        let owner = (self.node, locker.owner);
        table.unlock(owner, range);
        Ok(table.locks().any(|lock| lock.owner == owner))
    }

    /// Whether a program on another node has a record lock on this byte.
    pub fn is_locked_elsewhere(&self, file: FileId, byte: u64) -> Result<bool> {
        let table = self.lock_table(Locker { file, is_flock: false, owner: 0 })?;
        Ok(table.locks().any(|lock| {
            lock.owner.0 != self.node && (lock.range.start..=lock.range.end).contains(&byte)
        }))
    }

    /// The ranges of a file that have record locks, on any node.
    pub fn locked_ranges(&self, file: FileId) -> Result<Vec<ByteRange>> {
        let table = self.lock_table(Locker { file, is_flock: false, owner: 0 })?;
        Ok(table.locks().map(|lock| lock.range).collect())
    }

    fn waiter(&self, wanted: Wanted) -> [i64; 5] {
        let Wanted { file, is_flock, first_byte, last_byte, .. } = wanted;
        [file, is_flock.into(), first_byte.cast_signed(), last_byte.cast_signed(), self.node]
    }

    /// Gives this node the last place among those that wait, unless it has a place.
    pub fn begin_waiting(&self, wanted: Wanted) -> Result<()> {
        let insert = format!(
            "INSERT OR IGNORE INTO lock_waiters
             SELECT ?1, ?2, ?3, ?4, ?5, coalesce(max(number), 0) + 1 FROM lock_waiters WHERE {OF_WANTED}"
        );
        self.run(&insert, self.waiter(wanted)).map(drop)
    }

    pub fn has_earlier_waiter(&self, wanted: Wanted) -> Result<bool> {
        let first = format!(
            "SELECT node <> ?5 FROM lock_waiters WHERE {OF_WANTED} ORDER BY number LIMIT 1"
        );
        Ok(self.value(&first, self.waiter(wanted))?.unwrap_or(false))
    }

    /// Gives up this node's place. `overtakes`: the first node has not taken its turn, and loses its place, too.
    pub fn stop_waiting(&self, wanted: Wanted, overtakes: bool) -> Result<()> {
        let first = format!("number = (SELECT min(number) FROM lock_waiters WHERE {OF_WANTED})");
        let others = if overtakes { first.as_str() } else { "FALSE" };
        let delete =
            format!("DELETE FROM lock_waiters WHERE {OF_WANTED} AND (node = ?5 OR {others})");
        self.run(&delete, self.waiter(wanted)).map(drop)
    }

    /// The lockers of this node.
    pub fn lockers(&self) -> Result<Vec<Locker>> {
        self.rows(
            "SELECT DISTINCT file, is_flock, owner FROM locks WHERE node = ?",
            [self.node],
            |row| Ok(Locker { file: row.get(0)?, is_flock: row.get(1)?, owner: row.get(2)? }),
        )
    }

    /// Gives a node a lease, or renews it.
    pub fn renew_lease(&self, node: i64) -> Result<()> {
        self.run("REPLACE INTO leases VALUES (?, ?)", [node, self.next_number()?]).map(drop)
    }

    /// Removes this node's lease, and leaves its locks as they are.
    pub fn drop_lease(&self) -> Result<()> {
        self.run("DELETE FROM leases WHERE node = ?", [self.node]).map(drop)
    }

    /// The nodes that have a lock outside the directories whose grant they have. `holder_of` gives the node that has the
    /// grant at a path.
    pub fn nodes_in_need_of_a_lease(
        &self,
        holder_of: impl Fn(&[u8]) -> Option<i64>,
    ) -> Result<BTreeSet<i64>> {
        let mut nodes = BTreeSet::new();
        let query = "SELECT DISTINCT node, file FROM locks";
        for (node, file) in self.rows(query, [], |row| <(i64, FileId)>::try_from(row))? {
            if !nodes.contains(&node)
                && (self.named(file)?.is_none() || holder_of(&self.path(file)?) != Some(node))
            {
                nodes.insert(node);
            }
        }
        Ok(nodes)
    }

    /// Each node that has a lease, with the number of its last renewal.
    pub fn leases(&self) -> Result<Vec<(i64, i64)>> {
        self.rows("SELECT node, renewal FROM leases", [], |row| row.try_into())
    }

    /// The files on which any node has a lock.
    pub fn locked_files(&self) -> Result<Vec<FileId>> {
        self.rows("SELECT DISTINCT file FROM locks", [], |row| row.get(0))
    }

    pub fn unlock_file(&self, file: FileId) -> Result<()> {
        self.run("DELETE FROM locks WHERE file = ?", [file]).map(drop)
    }

    /// Frees the locks of a node, unless it has renewed its lease since. Returns whether it did.
    pub fn end_lease(&self, node: i64, renewal: i64) -> Result<bool> {
        Ok(self.run("DELETE FROM leases WHERE node = ? AND renewal = ?", [node, renewal])? > 0
            && self.run("DELETE FROM locks WHERE node = ?", [node])? > 0)
    }
}
