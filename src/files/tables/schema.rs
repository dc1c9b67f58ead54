//! The format of the tree.

use std::cell::RefCell;
use std::time::{SystemTime, UNIX_EPOCH};

use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension, Params, Row};

use crate::files::error::{FileError, Result};

const FORMAT: i64 = 1;

const SCHEMA: &str = "
-- One row. Ids, versions and renewals all come from last_number, so none is used twice.
CREATE TABLE totals (format, last_number, entries);
INSERT INTO totals VALUES (1, 1, 0);

-- parent is 0 for an entry that was removed a moment ago. node is 0, except for a socket or a pipe of one node.
-- content is the target of a link, or the ids of a file's pieces: 8 bytes each, big-endian, 0 for a piece of zeros.
CREATE TABLE entries (
    id INTEGER PRIMARY KEY, parent, name, mode, uid, gid, size, mtime_ns, ctime_ns, version, stamp, node, content,
    UNIQUE (parent, name, node)
);
INSERT INTO entries VALUES (1, -1, x'', 16877, 0, 0, 0, 0, 0, 1, 0, 0, x'');

-- A piece stands for 64 KiB of a file. Zeros follow its bytes.
CREATE TABLE pieces (id INTEGER PRIMARY KEY, sha256 UNIQUE, uses, expires_ns);
CREATE INDEX unused_pieces ON pieces (expires_ns) WHERE uses = 0;
CREATE TABLE piece_bytes (id INTEGER PRIMARY KEY, bytes);

-- How much of its draft with this stamp a node has appended to a file.
CREATE TABLE appends (file, node, stamp, size, PRIMARY KEY (file, node)) WITHOUT ROWID;

CREATE TABLE locks (
    file, is_flock, node, owner, first_byte, last_byte, is_exclusive, pid,
    PRIMARY KEY (file, is_flock, node, owner, first_byte)
) WITHOUT ROWID;
CREATE TABLE leases (node INTEGER PRIMARY KEY, renewal);
";

/// What version 0.2.0 has added. The format stays the same: version 0.1.0 ignores the table, and its SQLite keeps the
/// index up to date. A tree of that version gets them with its next change.
const ADDITIONS: [&str; 2] = [
    // For the link counts of folders.
    "CREATE INDEX IF NOT EXISTS subfolders ON entries (parent) WHERE mode & 61440 = 16384",
    // The nodes that wait for an exclusive lock, and in which order.
    "CREATE TABLE IF NOT EXISTS lock_waiters (
        file, is_flock, first_byte, last_byte, node, number,
        PRIMARY KEY (file, is_flock, first_byte, last_byte, node)
    ) WITHOUT ROWID",
];

pub fn now_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

pub struct Tables<'a> {
    pub sql: &'a Connection,
    /// The node that reads or writes, and its time.
    pub node: i64,
    pub now_ns: i64,
    /// The keys of what the transaction has changed, for the other nodes (Rule 49).
    pub changed: RefCell<Vec<u64>>,
}

impl<'a> Tables<'a> {
    pub fn new(sql: &'a Connection, node: i64, now_ns: i64) -> Self {
        Self { sql, node, now_ns, changed: RefCell::default() }
    }

    pub fn create(&self) -> Result<()> {
        self.sql.execute_batch(SCHEMA)?;
        self.extend()
    }

    pub fn extend(&self) -> Result<()> {
        ADDITIONS.iter().try_for_each(|statement| self.run(statement, []).map(drop))
    }

    /// Undoes what `work` has changed, unless it returns true. Returns what it returned.
    pub fn under_savepoint(&self, work: impl FnOnce() -> bool) -> Result<bool> {
        self.run("SAVEPOINT change", [])?;
        let has_succeeded = work();
        if !has_succeeded {
            self.run("ROLLBACK TO change", [])?;
        }
        self.run("RELEASE change", []).map(|_| has_succeeded)
    }

    pub fn check_format(&self) -> Result<()> {
        match self.value("SELECT format FROM totals", [])? {
            Some(FORMAT) => Ok(()),
            _ => Err(FileError::refused(
                libc::EIO,
                "a later version wrote the tree of files; upgrade litefs-py",
            )),
        }
    }

    pub fn next_number(&self) -> Result<i64> {
        self.run("UPDATE totals SET last_number = last_number + 1", [])?;
        Ok(self.value("SELECT last_number FROM totals", [])?.unwrap_or_default())
    }

    /// Returns how many rows it changed.
    pub fn run(&self, statement: &str, values: impl Params) -> Result<usize> {
        Ok(self.sql.prepare_cached(statement)?.execute(values)?)
    }

    pub(super) fn value<T: FromSql>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        Ok(self.sql.prepare_cached(query)?.query_row(values, |row| row.get(0)).optional()?)
    }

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
