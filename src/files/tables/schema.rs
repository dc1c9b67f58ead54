//! The definitions of the tables in each format.

use super::format::Format;
use super::transaction::Transaction;
use crate::error::{FileError, Result};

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

/// Creates and upgrades the tables, and tells the transaction their format.
pub struct Schema<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> Schema<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    pub fn create(&self, format: Format) -> Result<()> {
        if format >= Format::Two {
            self.transaction.sql().execute_batch("PRAGMA auto_vacuum = INCREMENTAL")?;
        }
        self.transaction.sql().execute_batch(FORMAT_ONE)?;
        self.extend()?;
        self.upgrade(format)
    }

    /// Raises the format to `goal`, unless it is that or a later one already.
    pub fn upgrade(&self, goal: Format) -> Result<()> {
        for (format, statements) in [(Format::Two, FORMAT_TWO), (Format::Three, FORMAT_THREE)] {
            if self.transaction.format() < format && format <= goal {
                self.transaction.sql().execute_batch(statements)?;
                self.transaction.set_format(format);
            }
        }
        Ok(())
    }

    pub fn extend(&self) -> Result<()> {
        ADDITIONS.iter().try_for_each(|statement| self.transaction.run(statement, []).map(drop))
    }

    pub fn check_format(&self) -> Result<()> {
        self.transaction.set_format(
            match self.transaction.value("SELECT format FROM totals", [])? {
                Some(1) => Format::One,
                Some(2) => Format::Two,
                Some(3) => Format::Three,
                _ => {
                    let why = "a later version wrote the tree of files; upgrade litefs-py";
                    return Err(FileError::refused(libc::EIO, why));
                }
            },
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::on;

    #[test]
    fn an_upgrade_is_stored_and_never_goes_back() {
        let sql = rusqlite::Connection::open_in_memory().unwrap();
        on(&sql, 1, 0).schema().create(Format::One).unwrap();
        let upgrade = |goal| {
            on(&sql, 1, 0).schema().upgrade(goal).unwrap();
            on(&sql, 2, 0).format()
        };
        assert_eq!(
            [Format::Two, Format::One, Format::Three].map(upgrade),
            [Format::Two, Format::Two, Format::Three]
        );
    }
}
