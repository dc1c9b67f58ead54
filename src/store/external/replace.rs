//! Replaces the content of a database that programs may have open with that of an SQLite file.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};

use super::error::SqliteFileError;
use super::sqlite_check::read_schema;

/// The pause between two attempts while other connections use the database.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Replaces the content in one transaction, as any program would. Creates `into` if it is missing. `before` runs when
/// the transaction has the write lock. If it fails, nothing is replaced.
///
/// # Errors
/// Other connections use the database for longer than `timeout`, or SQLite fails.
pub fn replace<T, E>(
    from: &Path,
    into: &Path,
    timeout: Duration,
    before: impl Fn() -> Result<T, E>,
) -> Result<Result<T, E>, SqliteFileError> {
    try_replace(from, into, timeout, before)
        .map_err(|error| SqliteFileError::Replace { path: into.to_owned(), why: error.to_string() })
}

/// Whether SQLite can read this file as a database. On the mount, that turns an ordinary file into a database.
#[must_use]
pub fn opens_as_database(path: &Path) -> bool {
    let count = "SELECT count(*) FROM sqlite_schema";
    if read_schema(path).is_err() {
        return false;
    }
    match Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE) {
        Ok(connection) => connection.query_row(count, [], |_| Ok(())).is_ok(),
        Err(_) => false,
    }
}

fn try_replace<T, E>(
    from: &Path,
    into: &Path,
    timeout: Duration,
    before: impl Fn() -> Result<T, E>,
) -> rusqlite::Result<Result<T, E>> {
    let source = Connection::open(from)?;
    let mut database = Connection::open(into)?;
    database.busy_timeout(timeout)?;
    let text = |of: &Connection, pragma: &str| {
        of.pragma_query_value(None, pragma, |row| row.get::<_, rusqlite::types::Value>(0))
    };
    // SQLite refuses another page size in WAL mode (`sqlite3_backup_step`, backup.c).
    let is_wal = text(&database, "journal_mode")? == "wal".to_owned().into();
    let leaves_wal = is_wal && text(&source, "page_size")? != text(&database, "page_size")?;
    if leaves_wal {
        database.pragma_update(None, "journal_mode", "delete")?;
    }
    let copied = copy(&source, &mut database, timeout, before);
    if leaves_wal {
        database.pragma_update(None, "journal_mode", "wal")?;
    }
    copied
}

fn copy<T, E>(
    source: &Connection,
    into: &mut Connection,
    timeout: Duration,
    before: impl Fn() -> Result<T, E>,
) -> rusqlite::Result<Result<T, E>> {
    let copy = Backup::new(source, into)?;
    // A step of no pages takes the write lock, and keeps it (`sqlite3_backup_step`).
    step(&copy, 0, timeout)?;
    let outcome = before();
    if outcome.is_ok() {
        step(&copy, -1, timeout)?;
    }
    Ok(outcome)
}

fn step(copy: &Backup<'_, '_>, pages: i32, timeout: Duration) -> rusqlite::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match copy.step(pages)? {
            StepResult::Done | StepResult::More => return Ok(()),
            _ if Instant::now() >= deadline => {
                let busy = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_BUSY);
                return Err(rusqlite::Error::SqliteFailure(busy, None));
            }
            _ => sleep(RETRY_DELAY),
        }
    }
}
