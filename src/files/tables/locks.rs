//! The tables that make `flock` and `fcntl` locks on ordinary files hold across the cluster.
//!
//! They belong to the *tree*, the replicated SQLite database of all ordinary files, so each change is ordered by Raft.
//!
//! - [`LockRows`] has a row for each locked range. To decide on a request, it loads a file's rows into a [`LockTable`],
//!   which implements the POSIX rules.
//! - [`LockWaiters`] queues the nodes that wait for an exclusive lock.
//! - [`LeaseTable`] has each node's *lease*. A node keeps renewing it, and the others delete its locks if it stops.
//!
//! "This node" is the node on whose behalf the transaction runs.

use std::collections::BTreeSet;

use rusqlite::params;
use serde::{Deserialize, Serialize};

use super::entries::Entries;
use super::entry::FileId;
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_logic::locks::{Lock, LockTable};

/// One owner of locks on one file, on this node. `flock` locks and `fcntl` locks do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Locker {
    pub file: FileId,
    pub is_flock: bool,
    /// The kernel's id of the lock owner.
    pub owner: i64,
}

/// A lock of any node. Its owner is the pair of a node's id and a lock owner on that node.
pub type FileLock = Lock<(i64, i64)>;

/// The table `locks`.
pub struct LockRows<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> LockRows<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    /// Loads the locks of all nodes on the locker's file: its `flock` locks or its `fcntl` locks, as `is_flock` says.
    fn lock_table(&self, locker: Locker) -> Result<LockTable<(i64, i64)>> {
        let mut table = LockTable::new();
        let query = "SELECT node, owner, pid, first_byte, last_byte, is_exclusive FROM locks WHERE file = ? AND is_flock = ?";
        // The closure inserts each row into `table`. Stored locks do not conflict, so the results of `try_lock` are not
        // used.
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

    /// Returns a lock that conflicts with this request, if any. Its pid is 0 if its holder runs on another node.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        self.conflict_ignoring_released((locker, range, kind), |_| false)
    }

    /// Like [`Self::conflict`], but ignores the lockers of this node for which `is_released` holds. Their programs have
    /// released them, and only the commit of that is missing.
    pub fn conflict_ignoring_released(
        &self,
        (locker, range, kind): (Locker, ByteRange, LockKind),
        is_released: impl Fn(Locker) -> bool,
    ) -> Result<Option<FileLock>> {
        let mut table = self.lock_table(locker)?;
        loop {
            let Some(lock) =
                table.find_conflict((self.transaction.node(), locker.owner), range, kind)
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
            // Remove the released lock from this copy in memory, and look for the next conflict.
            table
                .try_lock(lock.owner, lock.pid, lock.range, LockKind::Unlock)
                .map_err(|_| FileError::Errno(libc::EIO))?;
        }
    }

    /// Sets or releases a range for the locker, and fails with EAGAIN in a conflict. Returns whether the locker has any
    /// lock afterwards.
    pub fn lock(&self, locker: Locker, pid: u32, range: ByteRange, kind: LockKind) -> Result<bool> {
        let mut table = self.lock_table(locker)?;
        let owner = (self.transaction.node(), locker.owner);
        table.try_lock(owner, pid, range, kind).map_err(|_| FileError::Errno(libc::EAGAIN))?;
        // The request may have split or joined the locker's ranges, so all its rows are written anew.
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

    /// Removes all locks of the locker.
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

    /// Loads the `fcntl` locks of all nodes on a file.
    fn fcntl_locks(&self, file: FileId) -> Result<LockTable<(i64, i64)>> {
        // `lock_table` does not look at the owner.
        self.lock_table(Locker { file, is_flock: false, owner: 0 })
    }

    /// Whether a program on another node has an `fcntl` lock on this byte.
    pub fn is_locked_elsewhere(&self, file: FileId, byte: u64) -> Result<bool> {
        let table = self.fcntl_locks(file)?;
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
            others.any(|other| {
                other.range.start <= own.range.end && own.range.start <= other.range.end
            })
        }))
    }

    /// Whether the locker has a shared lock anywhere in the file, and no exclusive one on this byte.
    pub fn has_shared_but_no_exclusive_on(&self, locker: Locker, byte: u64) -> Result<bool> {
        let table = self.lock_table(locker)?;
        let owner = (self.transaction.node(), locker.owner);
        let own_locks =
            |kind| table.locks().filter(move |lock| lock.owner == owner && lock.kind == kind);
        let has_byte = |lock: &FileLock| (lock.range.start..=lock.range.end).contains(&byte);
        Ok(own_locks(LockKind::Shared).next().is_some()
            && !own_locks(LockKind::Exclusive).any(has_byte))
    }

    /// Returns the ranges of a file that have `fcntl` locks, on any node.
    pub fn locked_ranges(&self, file: FileId) -> Result<Vec<ByteRange>> {
        let table = self.fcntl_locks(file)?;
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

    /// Removes the locks of all nodes on a file.
    pub fn unlock_file(&self, file: FileId) -> Result<()> {
        self.transaction.run("DELETE FROM locks WHERE file = ?", [file]).map(drop)
    }
}

/// A lock that programs wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WantedLock {
    pub file: FileId,
    pub is_flock: bool,
    pub first_byte: u64,
    pub last_byte: u64,
    pub is_exclusive: bool,
}

/// The SQL condition for the rows of `lock_waiters` that belong to one lock.
const OF_WANTED: &str = "file = ?1 AND is_flock = ?2 AND first_byte = ?3 AND last_byte = ?4";

/// The table `lock_waiters`, which has the order in which nodes get an exclusive lock that they wait for.
pub struct LockWaiters<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> LockWaiters<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    /// Returns the parameters `?1` to `?5` of the statements: the lock, and this node.
    fn waiter(&self, wanted: WantedLock) -> [i64; 5] {
        let WantedLock { file, is_flock, first_byte, last_byte, .. } = wanted;
        [
            file,
            is_flock.into(),
            first_byte.cast_signed(),
            last_byte.cast_signed(),
            self.transaction.node(),
        ]
    }

    /// Gives this node the last place among those that wait, unless it has a place.
    pub fn join(&self, wanted: WantedLock) -> Result<()> {
        let insert = format!(
            "INSERT OR IGNORE INTO lock_waiters
             SELECT ?1, ?2, ?3, ?4, ?5, coalesce(max(number), 0) + 1 FROM lock_waiters WHERE {OF_WANTED}"
        );
        self.transaction.run(&insert, self.waiter(wanted)).map(drop)
    }

    /// Whether another node is the first in the queue.
    pub fn has_earlier(&self, wanted: WantedLock) -> Result<bool> {
        let first = format!(
            "SELECT node <> ?5 FROM lock_waiters WHERE {OF_WANTED} ORDER BY number LIMIT 1"
        );
        Ok(self.transaction.value(&first, self.waiter(wanted))?.unwrap_or(false))
    }

    /// Gives up this node's place.
    pub fn leave(&self, wanted: WantedLock) -> Result<()> {
        let delete = format!("DELETE FROM lock_waiters WHERE {OF_WANTED} AND node = ?5");
        self.transaction.run(&delete, self.waiter(wanted)).map(drop)
    }

    /// Like [`Self::leave`], but it also removes the first node of the queue. Call it if that node has left the free
    /// lock untaken for too long, because it may be gone.
    pub fn overtake(&self, wanted: WantedLock) -> Result<()> {
        let first = format!("number = (SELECT min(number) FROM lock_waiters WHERE {OF_WANTED})");
        let delete =
            format!("DELETE FROM lock_waiters WHERE {OF_WANTED} AND (node = ?5 OR {first})");
        self.transaction.run(&delete, self.waiter(wanted)).map(drop)
    }
}

/// The table `leases`, with a row for each node that has to keep renewing its locks.
pub struct LeaseTable<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
}

impl<'a> LeaseTable<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, entries: Entries::new(transaction) }
    }

    /// Gives a node a lease, or renews it. A renewal is a new number and not a time, so no clocks are compared.
    pub fn renew(&self, node: i64) -> Result<()> {
        self.transaction
            .run("REPLACE INTO leases VALUES (?, ?)", [node, self.transaction.next_number()?])
            .map(drop)
    }

    /// Removes this node's lease, and leaves its locks as they are.
    pub fn drop_own(&self) -> Result<()> {
        self.transaction
            .run("DELETE FROM leases WHERE node = ?", [self.transaction.node()])
            .map(drop)
    }

    /// Returns the nodes that need a lease for their locks.
    ///
    /// A lock needs none if its file lies in the directory of an application (a service that the cluster runs on one
    /// node at a time), and its node runs that application. If that node dies, the application's next start frees the
    /// lock. `holder_of` returns the node that runs the application which owns a path.
    pub fn nodes_with_leased_locks(
        &self,
        holder_of: impl Fn(&[u8]) -> Option<i64>,
    ) -> Result<BTreeSet<i64>> {
        let mut nodes = BTreeSet::new();
        let query = "SELECT DISTINCT node, file FROM locks";
        for (node, file) in
            self.transaction.rows(query, [], |row| <(i64, FileId)>::try_from(row))?
        {
            // A removed file lies in no directory.
            if !nodes.contains(&node)
                && (self.entries.get_unless_removed(file)?.is_none()
                    || holder_of(&self.entries.path(file)?) != Some(node))
            {
                cov_mark::hit!(lock_needs_a_lease);
                nodes.insert(node);
            }
        }
        Ok(nodes)
    }

    /// Returns each node that has a lease, with the number of its last renewal.
    pub fn all(&self) -> Result<Vec<(i64, i64)>> {
        self.transaction.rows("SELECT node, renewal FROM leases", [], |row| row.try_into())
    }

    /// Ends a node's lease and frees its locks, unless it has renewed since this `renewal`. Returns whether locks were
    /// freed.
    pub fn end(&self, node: i64, renewal: i64) -> Result<bool> {
        let ended_leases = self
            .transaction
            .run("DELETE FROM leases WHERE node = ? AND renewal = ?", [node, renewal])?;
        if ended_leases == 0 {
            return Ok(false);
        }
        let freed_locks = self.transaction.run("DELETE FROM locks WHERE node = ?", [node])?;
        Ok(freed_locks > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};
    use crate::tables::{Entry, ExpectedKind, Locker, ROOT, Tables};
    use litefs_py_base::ports::{ByteRange, LockKind};

    /// A program that has closed a file must not keep the next one from locking it.
    #[test]
    fn a_lock_that_this_node_has_released_is_no_conflict_before_its_commit() {
        let sql = tree();
        let file = on(&sql, 1, 0).entries().insert(ROOT, b"a", FILE, b"").unwrap().id;
        let locker = |owner| Locker { file, is_flock: false, owner };
        let range = ByteRange { start: 0, end: 9 };
        let asked = (locker(9), range, LockKind::Exclusive);
        let conflict = |released| {
            on(&sql, 1, 0)
                .locks()
                .conflict_ignoring_released(asked, |it| it.owner == released)
                .unwrap()
        };
        on(&sql, 1, 0).locks().lock(locker(5), 55, range, LockKind::Shared).unwrap();
        assert_eq!([conflict(4), conflict(5)].map(|lock| lock.map(|it| it.pid)), [Some(55), None]);
        on(&sql, 2, 0).locks().lock(locker(5), 66, range, LockKind::Shared).unwrap();
        assert_eq!(conflict(5).map(|it| it.pid), Some(0), "the same owner on another node");
    }

    #[test]
    fn nodes_keep_their_order_unless_the_first_is_overtaken() {
        let sql = tree();
        let wanted =
            WantedLock { file: 2, is_flock: true, first_byte: 0, last_byte: 9, is_exclusive: true };
        for node in [3, 1, 2, 3] {
            on(&sql, node, 0).lock_waiters().join(wanted).unwrap();
        }
        let has_earlier = |node| on(&sql, node, 0).lock_waiters().has_earlier(wanted).unwrap();
        assert_eq!([1, 2, 3].map(has_earlier), [true, true, false]);
        on(&sql, 1, 0).lock_waiters().overtake(wanted).unwrap();
        assert_eq!([1, 2, 3].map(has_earlier), [true, false, true]);
    }

    /// A node that still trusts its locks must not lose them.
    #[test]
    fn a_lease_that_was_renewed_meanwhile_is_not_ended() {
        let sql = tree();
        let first = on(&sql, 1, 0);
        let second = on(&sql, 2, 0);
        let locker = Locker { file: 5, is_flock: true, owner: 9 };
        let lock = |tables: &Tables<'_>| {
            tables
                .locks()
                .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Exclusive)
                .is_ok()
        };
        assert!(lock(&first));
        let [old, new] = [(); 2]
            .map(|()| first.leases().renew(1).and_then(|()| second.leases().all()).unwrap()[0].1);
        assert!(!second.leases().end(1, old).unwrap() && !lock(&second));
        assert!(second.leases().end(1, new).unwrap() && lock(&second));
    }

    /// A lock that the next start of an application does not free needs a lease, or it would outlive a dead machine.
    #[test]
    fn only_locks_outside_a_nodes_own_grants_need_a_lease() {
        cov_mark::check!(lock_needs_a_lease);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let guarded = tables.entries().insert(ROOT, b"app", DIRECTORY, b"").unwrap();
        let [inside, outside] = [guarded.id, ROOT]
            .map(|directory| tables.entries().insert(directory, b"lock", FILE, b"").unwrap());
        let lock = |node, file: &Entry| {
            let locker = Locker { file: file.id, is_flock: true, owner: 9 };
            on(&sql, node, 0)
                .locks()
                .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Shared)
                .unwrap();
        };
        let in_need = |holder: Option<i64>| {
            let holder_of = |path: &[u8]| if path.starts_with(b"app/") { holder } else { None };
            Vec::from_iter(tables.leases().nodes_with_leased_locks(holder_of).unwrap())
        };
        lock(1, &inside);
        lock(2, &inside);
        assert_eq!([Some(1), Some(2), None].map(in_need), [vec![2], vec![1], vec![1, 2]]);
        lock(1, &outside);
        assert_eq!(in_need(Some(1)), [1, 2]);
        tables.entries().remove(&inside, ExpectedKind::File).unwrap();
        assert_eq!(in_need(Some(2)), [1, 2], "no epoch frees the lock of a removed file");
    }
}
