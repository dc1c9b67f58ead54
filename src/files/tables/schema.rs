//! The format of the tree.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension, Params, Row};

use super::actions::Action;
use crate::error::{FileError, Result};
use litefs_py_blocks::{Block, BlockError};

/// How long content stays after its last use, for programs that still have it open.
pub const EXPIRY: Duration = Duration::from_mins(2);

/// A tree has the latest format that all members knew when it was made, until `litefs-py files upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    One = 1,
    /// It adds blocks, hard links and extended attributes.
    Two = 2,
    /// It adds patches, and says that all members know records.
    Three = 3,
}

const FORMAT_ONE: &str = "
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

-- A piece stands for 64 KiB of a file. Zeros follow its bytes. The hash is NULL if no other file may share it.
-- Versions 0.3 and earlier put the id and an epoch there for a piece whose zeros they overwrite with later appends.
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

const FORMAT_TWO: &str = "
UPDATE totals SET format = 2;

-- uses counts pieces. published is drawn from last_number at the block's first use.
CREATE TABLE blocks (id INTEGER PRIMARY KEY, sha256 UNIQUE, bytes, uses, expires_ns, published);
CREATE INDEX unused_blocks ON blocks (expires_ns) WHERE uses = 0;
CREATE INDEX published_blocks ON blocks (published) WHERE published IS NOT NULL;

-- One row. bytes is the size of all published blocks, and removed counts those that have expired. voters has the ids of
-- the nodes that vote, or are about to, and voters_number rises when that changes. The files up to the id
-- unexamined_up_to are from format 1, and may have to be listed in loose_files.
CREATE TABLE block_totals (bytes, removed, voters, voters_number, unexamined_up_to);
INSERT INTO block_totals SELECT 0, 0, x'', 0, coalesce(max(id), 0) FROM entries WHERE id > 1;

-- The files that have a range which should become a block.
CREATE TABLE loose_files (file INTEGER PRIMARY KEY, due_ns);

-- An entry with the mode 0 is a further name of a file. Its version is the id of that file.
CREATE INDEX hard_links ON entries (version) WHERE mode = 0;

CREATE TABLE xattrs (file, name, value, PRIMARY KEY (file, name)) WITHOUT ROWID;
";

const FORMAT_THREE: &str = "
UPDATE totals SET format = 3;

-- A patch has its row in pieces, and this one in place of that in piece_bytes. bytes is a Patch as postcard.
CREATE TABLE patches (id INTEGER PRIMARY KEY, base, bytes);
";

/// What was added to format 1 later. The number stays the same: earlier versions ignore the tables, and their SQLite
/// keeps the index up to date. A tree of such a version gets them with its next change.
const ADDITIONS: [&str; 3] = [
    // Up to which number the tree has the records of a node in the directory of an application.
    "CREATE TABLE IF NOT EXISTS marks (node, directory, number, PRIMARY KEY (node, directory)) WITHOUT ROWID",
    // For the link counts of directories.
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

/// Reads one piece of a block.
pub type BlockReader<'a> = &'a dyn Fn(&Block, usize) -> std::result::Result<Vec<u8>, BlockError>;

pub struct Tables<'a> {
    pub sql: &'a Connection,
    /// The node that reads or writes, and its time.
    pub node: i64,
    pub now_ns: i64,
    pub expiry_ns: i64,
    pub read_block: BlockReader<'a>,
    /// It is known after [`Self::create`] or [`Self::check_format`].
    format: Cell<Format>,
    /// The keys of what the transaction has changed, for the other nodes (Rule 49).
    pub changed: RefCell<Vec<u64>>,
    /// What [`Self::perform`] has done.
    pub actions: RefCell<Vec<Action>>,
    /// If it is set, numbers are taken from here. An earlier transaction has drawn them.
    pub reserved: RefCell<Option<Range<i64>>>,
}

impl<'a> Tables<'a> {
    pub fn new(sql: &'a Connection, node: i64, now_ns: i64) -> Self {
        Self {
            sql,
            node,
            now_ns,
            expiry_ns: EXPIRY.as_nanos() as i64,
            read_block: &|block, _| Err(BlockError::Missing(*block)),
            format: Cell::new(Format::One),
            changed: RefCell::default(),
            actions: RefCell::default(),
            reserved: RefCell::default(),
        }
    }

    /// The same transaction, for a change that this node has made at this time.
    pub fn as_of(&self, node: i64, now_ns: i64) -> Self {
        Self { expiry_ns: self.expiry_ns, ..Self::new(self.sql, node, now_ns) }
            .with_format(self.format())
    }

    /// For a tree whose format was checked before, and cannot have changed.
    pub fn with_format(self, format: Format) -> Self {
        self.format.set(format);
        self
    }

    pub fn format(&self) -> Format {
        self.format.get()
    }

    pub fn has_blocks(&self) -> bool {
        self.format() >= Format::Two
    }

    pub fn create(&self, format: Format) -> Result<()> {
        if format >= Format::Two {
            self.sql.execute_batch("PRAGMA auto_vacuum = INCREMENTAL")?;
        }
        self.sql.execute_batch(FORMAT_ONE)?;
        self.extend()?;
        self.upgrade(format)
    }

    /// Raises the format to `goal`, unless it is that or a later one already.
    pub fn upgrade(&self, goal: Format) -> Result<()> {
        for (format, statements) in [(Format::Two, FORMAT_TWO), (Format::Three, FORMAT_THREE)] {
            if self.format() < format && format <= goal {
                self.sql.execute_batch(statements)?;
                self.format.set(format);
            }
        }
        Ok(())
    }

    /// Fails in format 1. `what` is a plural.
    pub fn require_format_two(&self, errno: i32, what: &str) -> Result<()> {
        if self.has_blocks() {
            return Ok(());
        }
        let why = format!("{what} need format 2 of the tree; run litefs-py files upgrade");
        Err(FileError::refused(errno, why))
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
        self.format.set(match self.value("SELECT format FROM totals", [])? {
            Some(1) => Format::One,
            Some(2) => Format::Two,
            Some(3) => Format::Three,
            _ => {
                let why = "a later version wrote the tree of files; upgrade litefs-py";
                return Err(FileError::refused(libc::EIO, why));
            }
        });
        Ok(())
    }

    pub fn last_number(&self) -> Result<i64> {
        Ok(self.value("SELECT last_number FROM totals", [])?.unwrap_or_default())
    }

    pub fn next_number(&self) -> Result<i64> {
        Ok(self.next_numbers(1)?.start)
    }

    pub fn next_numbers(&self, count: i64) -> Result<Range<i64>> {
        if let Some(reserved) = &mut *self.reserved.borrow_mut() {
            let numbers = reserved.start..reserved.start + count;
            reserved.start = numbers.end.min(reserved.end);
            let too_many =
                || FileError::refused(libc::EIO, "a change needs more numbers than were reserved");
            return (numbers.end <= reserved.end).then_some(numbers).ok_or_else(too_many);
        }
        self.run("UPDATE totals SET last_number = last_number + ?", [count])?;
        let end = self.last_number()? + 1;
        Ok(end - count..end)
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
