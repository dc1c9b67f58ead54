//! Replaces the content of a database that programs may have open by that of another SQLite file, as a restore does.
//!
//! It uses SQLite's online backup API, as an ordinary client. On the replicated FUSE mount, the replacement is
//! therefore one transaction like any other, and open connections see the new content in their next transaction.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::error::SqliteFileError;
use super::sqlite_check::read_schema;

/// The pause between two attempts while other connections use the database.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Copies the database `from` over `into` in one transaction, and creates `into` if it is missing.
///
/// `before_copy` runs when the transaction has the write lock and has changed nothing yet. If it fails, nothing is
/// replaced. The inner result is that of `before_copy`, and the outer one is SQLite's.
///
/// # Errors
/// Other connections use the database for longer than `timeout`, or SQLite fails.
pub fn replace<T, E>(
    from: &Path,
    into: &Path,
    timeout: Duration,
    before_copy: impl Fn() -> Result<T, E>,
) -> Result<Result<T, E>, SqliteFileError> {
    try_replace(from, into, timeout, before_copy)
        .map_err(|error| SqliteFileError::Replace { path: into.to_owned(), why: error.to_string() })
}

/// Whether SQLite can read this file as a database. If the mount has stored it as an ordinary file so far, opening it
/// makes the mount convert it into a replicated database.
#[must_use]
pub fn open_and_convert(path: &Path) -> bool {
    let count = "SELECT count(*) FROM sqlite_schema";
    // Look at the file without locks first, so that only a readable database is opened for writing and converted.
    if read_schema(path).is_err() {
        return false;
    }
    match Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE) {
        Ok(connection) => connection.query_row(count, [], |_| Ok(())).is_ok(),
        Err(_) => false,
    }
}

/// Does the work of [`replace`], and returns SQLite's error as it is.
fn try_replace<T, E>(
    from: &Path,
    into: &Path,
    timeout: Duration,
    before_copy: impl Fn() -> Result<T, E>,
) -> rusqlite::Result<Result<T, E>> {
    let source = Connection::open(from)?;
    let mut database = Connection::open(into)?;
    database.busy_timeout(timeout)?;
    let pragma = |connection: &Connection, name: &str| {
        connection.pragma_query_value(None, name, |row| row.get::<_, rusqlite::types::Value>(0))
    };
    // SQLite refuses to copy pages of another size into a database in WAL mode (`sqlite3_backup_step`, backup.c). In
    // that case, switch to a rollback journal for the copy, and back afterwards.
    let is_wal = pragma(&database, "journal_mode")? == "wal".to_owned().into();
    let leaves_wal = is_wal && pragma(&source, "page_size")? != pragma(&database, "page_size")?;
    if leaves_wal {
        set_journal_mode(&database, "delete", timeout)?;
    }
    let copied = copy(&source, &mut database, timeout, before_copy);
    // A failure to switch back is only logged. The content may be replaced by now, so this must not
    // look like a failure of the copy.
    if leaves_wal && let Err(error) = set_journal_mode(&database, "wal", timeout) {
        tracing::warn!(path = %into.display(), %error, "the database keeps a rollback journal; run PRAGMA journal_mode = wal on it");
    }
    copied
}

/// Changes to or from WAL mode, and retries until `timeout`. SQLite takes the exclusive lock for that without its busy
/// handler (`pagerExclusiveLock`, pager.c).
fn set_journal_mode(database: &Connection, mode: &str, timeout: Duration) -> rusqlite::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match database.pragma_update(None, "journal_mode", mode) {
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                    && Instant::now() < deadline =>
            {
                sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

/// Takes the write lock of `into`, runs `before_copy`, and copies all pages if that succeeds.
fn copy<T, E>(
    source: &Connection,
    into: &mut Connection,
    timeout: Duration,
    before_copy: impl Fn() -> Result<T, E>,
) -> rusqlite::Result<Result<T, E>> {
    let copy = Backup::new(source, into)?;
    // A step of no pages takes the write lock, and keeps it (`sqlite3_backup_step`).
    step(&copy, 0, timeout)?;
    let outcome = before_copy();
    if outcome.is_ok() {
        step(&copy, -1, timeout)?;
    }
    Ok(outcome)
}

/// Copies `pages` pages, or all with -1. Retries until `timeout` while the database is locked.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_page_size_waits_until_the_other_connections_have_closed() {
        let directory = tempfile::tempdir().unwrap();
        let (from, into) = (directory.path().join("from"), directory.path().join("into"));
        let source = "PRAGMA page_size = 1024; CREATE TABLE restored(x)";
        Connection::open(&from).unwrap().execute_batch(source).unwrap();
        let other = Connection::open(&into).unwrap();
        other.execute_batch("PRAGMA journal_mode = wal; CREATE TABLE t(x)").unwrap();
        let replace_within = |timeout| replace(&from, &into, timeout, || Ok::<(), ()>(()));

        let began = Instant::now();
        assert!(replace_within(5 * RETRY_DELAY).is_err());
        assert!(began.elapsed() >= 5 * RETRY_DELAY);

        drop(other);
        replace_within(RETRY_DELAY).unwrap().unwrap();
        let restored = Connection::open(&into).unwrap();
        restored.execute_batch("SELECT * FROM restored").unwrap();
        let mode = restored.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0));
        assert_eq!(mode.unwrap(), "wal");
    }
}
