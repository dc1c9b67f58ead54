//! [`Transaction`], through which all tables run their SQL during one transaction of the *tree*, the replicated SQLite
//! database of all ordinary files.
//!
//! Besides the connection, it has what the tables share:
//!
//! - the node on whose behalf the SQL runs, and that node's time;
//! - the one counter from which all ids and versions ("numbers") are allocated;
//! - a reader for *blocks*, the files outside the tree that hold large content;
//! - the list of the names and entries that the transaction has changed.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension, Params, Row};

use crate::error::{FileError, Result};
use litefs_py_blocks::{Block, BlockError};

/// How long content that no file uses any more is kept, because a program may still be reading it. It is deleted sooner
/// if all nodes report that none of their programs needs it.
pub const EXPIRY: Duration = Duration::from_mins(2);

/// Returns the wall-clock time in nanoseconds since 1970.
pub fn now_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// Reads the piece (64 KiB) with this index from a block.
pub type BlockReader<'a> = &'a dyn Fn(&Block, usize) -> std::result::Result<Vec<u8>, BlockError>;

/// Runs statements on behalf of one node at one time, allocates numbers, and collects what has changed.
pub struct Transaction<'a> {
    sql: &'a Connection,
    /// The id of the node that reads or writes.
    node: i64,
    /// That node's wall-clock time, which stays the same for the whole transaction.
    now_ns: i64,
    /// [`EXPIRY`], unless [`Self::with_expiry`] has set another time.
    retention_ns: i64,
    read_block: BlockReader<'a>,
    /// A key for each name and entry that has changed. The committer sends these keys to the other nodes, which then
    /// stop answering from their caches.
    changed: RefCell<Vec<u64>>,
    /// Numbers that an earlier transaction has reserved. If this is set, numbers are taken from here, and the tree's
    /// counter stays as it is. That is for a change that is replicated as a [record](crate::records): a description
    /// that the other nodes replay later, and which therefore cannot advance the shared counter.
    reserved: RefCell<Option<Range<i64>>>,
}

impl<'a> Transaction<'a> {
    pub fn new(sql: &'a Connection, node: i64, now_ns: i64) -> Self {
        Self {
            sql,
            node,
            now_ns,
            retention_ns: EXPIRY.as_nanos() as i64,
            read_block: &|block, _| Err(BlockError::Missing(*block)),
            changed: RefCell::default(),
            reserved: RefCell::default(),
        }
    }

    /// Returns another handle on the same SQLite transaction, for replaying a change that `node` made at `now_ns`.
    pub(super) fn acting_as(&self, node: i64, now_ns: i64) -> Self {
        Self { retention_ns: self.retention_ns, ..Self::new(self.sql, node, now_ns) }
    }

    pub fn with_expiry(self, expiry: Duration) -> Self {
        Self { retention_ns: expiry.as_nanos() as i64, ..self }
    }

    /// Sets the reader of blocks. Without one, all blocks count as missing.
    pub fn with_block_reader(self, read_block: BlockReader<'a>) -> Self {
        Self { read_block, ..self }
    }

    pub(super) fn sql(&self) -> &Connection {
        self.sql
    }

    pub(super) fn node(&self) -> i64 {
        self.node
    }

    pub(super) fn now_ns(&self) -> i64 {
        self.now_ns
    }

    pub(super) fn retention_ns(&self) -> i64 {
        self.retention_ns
    }

    /// Returns a value for the column `expires_ns` that lets unused content be deleted as soon as no node needs it. That
    /// is what an odd value [means](super::expiry). It is made from the time only so that it differs from the last one.
    pub(super) fn releasable_stamp(&self) -> i64 {
        (self.now_ns + self.retention_ns) | 1
    }

    /// Like [`Self::releasable_stamp`], for unused content that somebody wants, and that stays until it expires.
    pub(super) fn wanted_stamp(&self) -> i64 {
        self.releasable_stamp() & !1
    }

    pub(super) fn read_piece(&self, block: &Block, index: usize) -> Result<Vec<u8>> {
        Ok((self.read_block)(block, index)?)
    }

    pub fn begin(&self) -> Result<()> {
        self.run("BEGIN", []).map(drop)
    }

    pub fn commit(&self) -> Result<()> {
        self.run("COMMIT", []).map(drop)
    }

    /// Runs `work`, which returns whether it has succeeded, and rolls its changes back if it has not. Returns that
    /// result.
    pub fn under_savepoint(&self, work: impl FnOnce() -> bool) -> Result<bool> {
        self.run("SAVEPOINT change", [])?;
        let has_succeeded = work();
        if !has_succeeded {
            self.run("ROLLBACK TO change", [])?;
        }
        self.run("RELEASE change", []).map(|_| has_succeeded)
    }

    pub(super) fn note_changed(&self, keys: impl Iterator<Item = u64>) {
        self.changed.borrow_mut().extend(keys);
    }

    /// Returns the keys of what has changed since the last call.
    pub fn take_changed(&self) -> Vec<u64> {
        self.changed.take()
    }

    /// From now on, takes numbers from this range, which an earlier transaction has reserved.
    pub fn use_reserved(&self, numbers: Range<i64>) {
        self.reserved.replace(Some(numbers));
    }

    /// Returns the highest number that the tree has allocated.
    pub fn last_number(&self) -> Result<i64> {
        Ok(self.value("SELECT last_number FROM totals", [])?.unwrap_or_default())
    }

    pub fn next_number(&self) -> Result<i64> {
        Ok(self.next_numbers(1)?.start)
    }

    /// Allocates `count` consecutive numbers that were never used before.
    pub fn next_numbers(&self, count: i64) -> Result<Range<i64>> {
        if let Some(reserved) = &mut *self.reserved.borrow_mut() {
            let numbers = reserved.start..reserved.start + count;
            // A request that is too large uses up the rest of the reservation.
            reserved.start = numbers.end.min(reserved.end);
            if numbers.end > reserved.end {
                let why = "a change needs more numbers than were reserved";
                return Err(FileError::refused(libc::EIO, why));
            }
            return Ok(numbers);
        }
        self.run("UPDATE totals SET last_number = last_number + ?", [count])?;
        let end = self.last_number()? + 1;
        Ok(end - count..end)
    }

    /// Runs a statement, and returns how many rows it changed.
    pub(super) fn run(&self, statement: &str, values: impl Params) -> Result<usize> {
        Ok(self.sql.prepare_cached(statement)?.execute(values)?)
    }

    /// Returns the first column of a query's first row, or `None` if there is no row.
    pub(super) fn value<T: FromSql>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        Ok(self.sql.prepare_cached(query)?.query_row(values, |row| row.get(0)).optional()?)
    }

    /// Returns all rows of a query, each converted by `read`.
    pub(super) fn rows<T>(
        &self,
        query: &str,
        values: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        Ok(self
            .sql
            .prepare_cached(query)?
            .query_map(values, read)?
            .collect::<rusqlite::Result<_>>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::tree;

    #[test]
    fn reserved_numbers_leave_the_tree_unchanged_and_run_out() {
        let sql = tree();
        let numbers = Transaction::new(&sql, 1, 0).next_numbers(2).unwrap();
        let transaction = Transaction::new(&sql, 1, 0);
        transaction.use_reserved(numbers.clone());
        let drawn = [(); 3].map(|()| transaction.next_number().ok());
        assert_eq!(drawn, [Some(numbers.start), Some(numbers.start + 1), None]);
        assert_eq!(transaction.last_number().unwrap(), numbers.end - 1);
    }

    #[test]
    fn a_savepoint_undoes_only_the_work_that_failed() {
        let sql = tree();
        let transaction = Transaction::new(&sql, 1, 0);
        let before = transaction.last_number().unwrap();
        transaction.under_savepoint(|| transaction.next_number().is_ok()).unwrap();
        transaction.under_savepoint(|| transaction.next_numbers(9).is_err()).unwrap();
        assert_eq!(transaction.last_number().unwrap(), before + 1);
    }
}
