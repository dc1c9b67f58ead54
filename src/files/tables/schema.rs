//! The SQL definitions of the tree, the database of all directories and ordinary files, and the largest file that it
//! allows. They are in groups, because [`crate::old_formats::tree`] adds the later groups to the trees of earlier
//! releases.

use rusqlite::Connection;

use crate::error::{FileError, Result};

pub const FORMAT: u32 = 3;

pub const FILE_BYTES_MAX: u64 = 256 << 30;

const ENTRIES: &str = "
-- One row. Ids, versions and renewals all come from last_number, so none is used twice.
CREATE TABLE totals (format, last_number, entries);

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

pub const BLOCKS: &str = "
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

pub const PATCHES: &str = "
-- A patch has its row in pieces, and this one in place of that in piece_bytes. bytes is a Patch as postcard.
CREATE TABLE patches (id INTEGER PRIMARY KEY, base, bytes);
";

pub const MARKS_AND_WAITERS: &str = "
-- Up to which number the tree has the records of a node in the directory of an application.
CREATE TABLE IF NOT EXISTS marks (node, directory, number, PRIMARY KEY (node, directory)) WITHOUT ROWID;

-- For the link counts of directories.
CREATE INDEX IF NOT EXISTS subfolders ON entries (parent) WHERE mode & 61440 = 16384;

-- The nodes that wait for an exclusive lock, and in which order.
CREATE TABLE IF NOT EXISTS lock_waiters (
    file, is_flock, first_byte, last_byte, node, number,
    PRIMARY KEY (file, is_flock, first_byte, last_byte, node)
) WITHOUT ROWID;
";

pub fn create(sql: &Connection) -> Result<()> {
    Ok(sql.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; {ENTRIES}{BLOCKS}{PATCHES}{MARKS_AND_WAITERS}
        INSERT INTO totals VALUES ({FORMAT}, 1, 0)"
    ))?)
}

/// Fails for the format of a later release.
pub fn format_of(sql: &Connection) -> Result<u32> {
    let format =
        sql.prepare_cached("SELECT format FROM totals")?.query_row([], |row| row.get(0))?;
    if !(1..=FORMAT).contains(&format) {
        let why = "a later version wrote the tree of files; upgrade litefs-py";
        return Err(FileError::refused(libc::EIO, why));
    }
    Ok(format)
}

pub fn check_size(size: u64) -> Result<()> {
    if size > FILE_BYTES_MAX {
        let why = format!("an ordinary file has at most {} GiB; split it", FILE_BYTES_MAX >> 30);
        return Err(FileError::refused(libc::EFBIG, why));
    }
    Ok(())
}
