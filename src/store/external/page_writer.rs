//! Brings a copy of a database up to date with its original, by writing only the pages that differ.
//!
//! `litefs-py app add` copies an application's databases onto the replicated FUSE mount while the application still
//! runs. [`PageWriter`] then writes what has changed since. It is an ordinary SQLite client of the mount, so its
//! transaction is replicated like that of any program. It uses the table `sqlite_dbpage` as `sqlite3_rsync` does
//! (sqlite.org/dbpage.html), which `.cargo/config.toml` turns on.
//!
//! The caller runs [`PageWriter::begin`], then [`PageWriter::write`] for each part of the original, then
//! [`PageWriter::commit`], and at last [`PageWriter::checksum`] to verify the result.
//!
//! The copy is verified by checksums, where that of a database is the XOR of those of its pages. Page 1 is left out
//! ([`ChecksumWithoutPage1`]), because some counters in its header differ between a copy and its original.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, OptionalExtension};

use super::error::SqliteFileError;
use super::sqlite_check::beside;
use super::sqlite_file::SqliteFile;
use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{lock_page, page_checksum};
use litefs_py_logic::sqlite::{DatabaseHeader, header};

/// How long to wait for a lock. Nobody but the daemon competes for it, but the cluster may be electing a leader.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// The bytes of the header in which a copy may differ from its original: the journal mode, and what SQLite sets at a
/// commit (`pager_write_changecounter`, pager.c).
const HEADER_BYTES_KEPT_BY_COPY: [Range<usize>; 3] = [18..20, 24..28, 92..100];
const PAGE_COUNT: Range<usize> = 28..32;
/// A restore raises this number, so that other connections read the schema again (`sqlite3_backup_step`, backup.c).
const SCHEMA_COOKIE: Range<usize> = 40..44;

/// The XOR of the checksums of pages other than page 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChecksumWithoutPage1(Checksum);

impl ChecksumWithoutPage1 {
    /// The checksum of no pages.
    pub const NONE: Self = Self(Checksum(Checksum::FLAG));

    /// Computes the checksum of the complete pages in `bytes`, which were read from `offset` of a database.
    pub fn from_pages(page_size: u32, offset: u64, bytes: &[u8]) -> Self {
        let sums =
            later_pages(page_size, offset, bytes).map(|(number, page)| page_checksum(number, page));
        Self(sums.fold(Self::NONE.0, Checksum::toggle))
    }

    /// Returns the checksum of these pages together with `others`.
    #[must_use]
    pub fn combine(self, others: Self) -> Self {
        Self(self.0.toggle(others.0))
    }
}

/// Splits `bytes` into numbered pages, and leaves out page 1 and SQLite's lock-byte page.
fn later_pages(page_size: u32, offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    let numbers = (offset / u64::from(page_size)) as u32 + 1..;
    let pages = numbers.zip(bytes.chunks_exact(page_size as usize));
    pages.filter(move |(number, _)| *number != 1 && *number != lock_page(page_size))
}

/// An open transaction on the copy, which is rolled back if this is dropped. SQLite does not check that the written
/// pages make a valid database.
pub struct PageWriter {
    connection: Connection,
    path: PathBuf,
    /// Page 1 of the copy when the transaction began.
    first_page: Vec<u8>,
    header: DatabaseHeader,
}

impl PageWriter {
    /// Opens the copy and begins the transaction. If the mount has stored `path` as an ordinary file so far, it
    /// converts it into a database, which takes as long as copying it.
    ///
    /// # Errors
    /// SQLite cannot read the file.
    pub fn begin(path: &Path) -> Result<Self, SqliteFileError> {
        let begin = || {
            let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
            let connection = Connection::open_with_flags(path, flags)?;
            connection.busy_timeout(BUSY_TIMEOUT)?;
            // Halfway through the update, the copy mixes old and new pages, and its schema may look damaged.
            // `writable_schema` makes SQLite ignore most such damage. The pages are written through a temporary table,
            // because a statement on that does not read the schema again when page 1 has changed.
            connection.execute_batch(
                "PRAGMA writable_schema = ON; PRAGMA temp_store = MEMORY;
                 CREATE VIRTUAL TABLE temp.pages USING sqlite_dbpage; BEGIN",
            )?;
            let first_page = read(&connection, 1)?.unwrap_or_default();
            Ok((connection, first_page))
        };
        let (connection, first_page) = begin().map_err(failed(path))?;
        let header = DatabaseHeader::parse(&first_page)
            .map_err(|source| SqliteFileError::NotADatabase { path: path.to_owned(), source })?;
        Ok(Self { connection, path: path.to_owned(), first_page, header })
    }

    /// Whether the pages of a database with the header `original` can be written into this copy.
    pub fn accepts_pages_of(&self, original: &DatabaseHeader) -> bool {
        // If the pages have reserved bytes, an extension may keep a page checksum there. The copy keeps some header
        // bytes of its own, so that checksum would be wrong for its page 1.
        original.page_size == self.header.page_size
            && original.reserved == 0
            // An original in WAL mode needs a copy in WAL mode, because the journal mode is not copied.
            && (self.header.is_wal() || !original.is_wal())
    }

    /// Writes those pages of `bytes` that differ from the copy's, except page 1. `offset` is where the original has
    /// them.
    ///
    /// # Errors
    /// SQLite fails.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), SqliteFileError> {
        let write_page = |(number, page): (u32, &[u8])| {
            let is_equal = read(&self.connection, number)?.is_some_and(|in_copy| in_copy == page);
            if is_equal { Ok(()) } else { write(&self.connection, number, Some(page)) }
        };
        let mut pages = later_pages(self.header.page_size, offset, bytes);
        pages.try_for_each(write_page).map_err(failed(&self.path))
    }

    /// Writes the original's page 1, truncates the copy to `pages` pages, and commits. It commits nothing if nothing
    /// differs. The original must have passed [`Self::accepts_pages_of`].
    ///
    /// # Errors
    /// SQLite fails.
    pub fn commit(&self, mut first_page: Vec<u8>, pages: u32) -> Result<(), SqliteFileError> {
        for range in HEADER_BYTES_KEPT_BY_COPY {
            first_page[range.clone()].copy_from_slice(&self.first_page[range]);
        }
        first_page[PAGE_COUNT].copy_from_slice(&pages.to_be_bytes());
        let commit = || {
            let pages_in_copy: u32 =
                self.connection.pragma_query_value(None, "page_count", |row| row.get(0))?;
            if first_page != self.first_page {
                write(&self.connection, 1, Some(&first_page))?;
            }
            // The truncation comes last, because each write cancels it (`dbpageUpdate`, dbpage.c).
            if pages < pages_in_copy {
                write(&self.connection, pages + 1, None)?;
            }
            self.connection.execute_batch("COMMIT")
        };
        commit().map_err(failed(&self.path))
    }

    /// Returns the checksum of the copy's committed pages without reading them. The mount shows the transaction number
    /// and the checksum of each database in the file `<name>-pos`.
    ///
    /// # Errors
    /// The file is no database of a mount, or SQLite fails.
    pub fn checksum(self) -> Result<ChecksumWithoutPage1, SqliteFileError> {
        // Page 1 and the `-pos` file must be of the same state. The open read transaction keeps the daemon from
        // changing the journal mode, and with it page 1, between the two reads.
        let begin = || {
            if self.connection.is_autocommit() {
                self.connection.execute_batch("BEGIN")?;
            }
            read(&self.connection, 1)
        };
        let first_page = begin().map_err(failed(&self.path))?.unwrap_or_default();
        let path = beside(&self.path, "-pos");
        let position = fs::read_to_string(&path).map_err(SqliteFileError::io("read", &path))?;
        let sum = position
            .trim()
            .split_once('/')
            .and_then(|(_txid, hex)| u64::from_str_radix(hex, 16).ok());
        let why = "it has no position".to_owned();
        let sum = sum.ok_or(SqliteFileError::Damaged { path, why })?;
        // That is the checksum of all pages. `toggle` is an XOR, and takes page 1 out of it.
        Ok(ChecksumWithoutPage1(Checksum(sum).toggle(page_checksum(1, &first_page))))
    }

    /// Whether the copy has every page of `file`, apart from the counters in the header that each commit sets.
    ///
    /// # Errors
    /// The database is not on a mount, or one of the two cannot be read.
    pub fn has_content_of(self, file: &SqliteFile) -> Result<bool, SqliteFileError> {
        let first_page = file.page(1)?;
        let later_pages =
            ChecksumWithoutPage1(file.checksum()?.toggle(page_checksum(1, &first_page)));
        let [copy, original] = [self.first_page.clone(), first_page].map(|mut page| {
            for counter in HEADER_BYTES_KEPT_BY_COPY.into_iter().chain([PAGE_COUNT, SCHEMA_COOKIE])
            {
                page[counter].fill(0);
            }
            page
        });
        Ok(copy == original && self.checksum()? == later_pages)
    }

    /// Sets the page count in the header of a file to the number of pages that the file has, so that a copy that was
    /// made while its original grew can be opened.
    ///
    /// # Errors
    /// The file is no database, or cannot be written.
    pub fn fix_page_count(path: &Path) -> Result<(), SqliteFileError> {
        let fix = || {
            let file = fs::File::options().read(true).write(true).open(path)?;
            let mut head = [0; header::SIZE];
            file.read_exact_at(&mut head, 0)?;
            let header = DatabaseHeader::parse(&head).map_err(std::io::Error::other)?;
            let pages = (file.metadata()?.len() / u64::from(header.page_size)) as u32;
            if header.pages.is_some_and(|in_header| in_header != pages) {
                file.write_all_at(&pages.to_be_bytes(), PAGE_COUNT.start as u64)?;
            }
            file.sync_all()
        };
        fix().map_err(SqliteFileError::io("write", path))
    }
}

/// Reads a page. Returns `None` beyond the end of the database.
fn read(connection: &Connection, number: u32) -> rusqlite::Result<Option<Vec<u8>>> {
    let mut select = connection.prepare_cached("SELECT data FROM sqlite_dbpage WHERE pgno = ?")?;
    select.query_row([number], |row| row.get(0)).optional()
}

/// Writes a page. With `None`, truncates the database so that it ends before this page.
fn write(connection: &Connection, number: u32, page: Option<&[u8]>) -> rusqlite::Result<()> {
    let insert = "INSERT INTO temp.pages(pgno, data) VALUES (?, ?)";
    connection.prepare_cached(insert)?.execute((number, page)).map(drop)
}

fn failed(path: &Path) -> impl FnOnce(rusqlite::Error) -> SqliteFileError {
    move |error| SqliteFileError::Update { path: path.to_owned(), why: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqliteFile;

    fn bytes_of(path: &Path) -> Vec<u8> {
        let file = SqliteFile::open(path).unwrap();
        let mut bytes = vec![0; file.bytes() as usize];
        file.read_at(0, &mut bytes).unwrap();
        for own in HEADER_BYTES_KEPT_BY_COPY {
            bytes[own].fill(0);
        }
        bytes
    }

    #[test]
    fn a_copy_follows_its_original_as_that_grows_shrinks_and_changes_its_schema() {
        let rows = "INSERT INTO t SELECT randomblob(3000) FROM t, (VALUES (1), (2), (3), (4), (5))";
        for mode in ["journal_mode = wal", "journal_mode = delete", "auto_vacuum = full"] {
            let directory = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
            let first = format!("PRAGMA {mode}; CREATE TABLE t(x); INSERT INTO t VALUES (1)");
            Connection::open(&from).unwrap().execute_batch(&first).unwrap();
            // It was copied while it grew.
            fs::write(&to, [fs::read(&from).unwrap(), vec![7; 8192]].concat()).unwrap();
            PageWriter::fix_page_count(&to).unwrap();
            assert!(SqliteFile::open(&to).unwrap().ends_with_last_page().unwrap());
            let original = Connection::open(&from).unwrap();
            let changes =
                ["", rows, rows, "CREATE INDEX i ON t(x)", "DROP INDEX i; DELETE FROM t; VACUUM"];
            for change in changes {
                original.execute_batch(change).unwrap();
                let file = SqliteFile::open(&from).unwrap();
                let writer = PageWriter::begin(&to).unwrap();
                writer.write(0, &bytes_of(&from)).unwrap();
                writer.commit(file.page(1).unwrap(), file.pages()).unwrap();
                drop(writer);
                assert!(bytes_of(&to) == bytes_of(&from), "{mode}: {change}");
            }
            let sum = SqliteFile::open(&to).unwrap().checksum().unwrap();
            fs::write(beside(&to, "-pos"), format!("{:016x}/{:016x}\n", 1, sum.0)).unwrap();
            let found = PageWriter::begin(&to).unwrap().checksum().unwrap();
            assert_eq!(found, ChecksumWithoutPage1::from_pages(4096, 0, &bytes_of(&from)));
        }
    }
}
