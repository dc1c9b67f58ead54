//! Lets the bundled SQLite check a database file that no node serves, or roll back an unfinished transaction in it.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::error::SqliteFileError;
use crate::files::bytes::read_full;

/// Memory that SQLite may use for pages during a check, in KiB.
const CHECK_CACHE_KIB: u32 = 16 << 10;

/// Runs `PRAGMA quick_check` on a file that nobody changes at the same time. Ignores a WAL or
/// journal beside it, and writes nothing.
///
/// # Errors
/// SQLite found the file damaged.
pub fn quick_check(path: &Path) -> Result<(), SqliteFileError> {
    let damaged = |why: String| SqliteFileError::Damaged { path: path.to_owned(), why };
    match run_quick_check(path) {
        Ok(None) => Ok(()),
        Ok(Some(complaint)) => Err(damaged(complaint)),
        Err(error) => Err(damaged(error.to_string())),
    }
}

/// Returns the corruption that [`quick_check`] finds, if any. SQLite cannot check a database that needs a collation or
/// a function of its application. It then reports `SQLITE_ERROR`, which does not count as corruption.
pub fn find_corruption(path: &Path) -> Option<String> {
    run_quick_check(path).unwrap_or_else(|error| {
        // `Unknown` is rusqlite's name for `SQLITE_ERROR`. An error without a code did not come from SQLite.
        let is_unchecked = matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown));
        (!is_unchecked).then(|| error.to_string())
    })
}

/// Reads the schema of a file that nobody changes at the same time.
///
/// # Errors
/// The file is encrypted, or so damaged that SQLite can run no statement on it.
pub fn read_schema(path: &Path) -> Result<(), SqliteFileError> {
    let count = "SELECT count(*) FROM sqlite_schema";
    let damaged = |error: rusqlite::Error| SqliteFileError::Damaged {
        path: path.to_owned(),
        why: error.to_string(),
    };
    let connection = open_immutable(path).map_err(damaged)?;
    connection.query_row(count, [], |_| Ok(())).map_err(damaged)
}

fn open_immutable(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
        | OpenFlags::SQLITE_OPEN_URI
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    Connection::open_with_flags(immutable_uri(path), flags)
}

/// Returns SQLite's first complaint about the file, or `None` if it has none.
fn run_quick_check(path: &Path) -> rusqlite::Result<Option<String>> {
    let connection = open_immutable(path)?;
    // A CHECK constraint may call a function that only the application defines.
    let settings = format!(
        "PRAGMA cache_size = -{CHECK_CACHE_KIB}; PRAGMA ignore_check_constraints = ON; \
         PRAGMA trusted_schema = OFF;"
    );
    connection.execute_batch(&settings)?;
    let found: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    Ok((found != "ok").then(|| found.replace('\n', " ")))
}

/// Rolls back the unfinished transaction of a hot journal, if there is one. Both files must have
/// the names that SQLite expects.
///
/// # Errors
/// SQLite cannot open the database or roll the transaction back.
pub fn roll_back_hot_journal(path: &Path) -> Result<(), SqliteFileError> {
    if !is_hot(&beside(path, "-journal"))? {
        return Ok(());
    }
    let damaged = |error: rusqlite::Error| SqliteFileError::Damaged {
        path: path.to_owned(),
        why: error.to_string(),
    };
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags).map_err(damaged)?;
    // SQLite looks for a journal when it first reads.
    let schema = "SELECT count(*) FROM sqlite_schema";
    connection.query_row(schema, [], |row| row.get::<_, i64>(0)).map_err(damaged)?;
    connection.close().map_err(|(_, error)| damaged(error))
}

/// Whether SQLite would play this journal back, which is so if it exists and its first byte is not 0.
pub fn is_hot(journal: &Path) -> Result<bool, SqliteFileError> {
    let file = match File::open(journal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file.map_err(SqliteFileError::io("open", journal))?,
    };
    let mut first = [0];
    let read = read_full(&file, 0, &mut first).map_err(SqliteFileError::io("read", journal))?;
    Ok(read == 1 && first != [0])
}

/// Returns the path that SQLite gives to a file beside a database. `suffix` is `-wal`, `-shm` or `-journal`.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// A URI that tells SQLite that nobody changes the file and that it has no WAL.
pub fn immutable_uri(path: &Path) -> PathBuf {
    let mut uri = b"file:".to_vec();
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b'%' | b'?' | b'#' => uri.extend_from_slice(format!("%{byte:02X}").as_bytes()),
            _ => uri.push(*byte),
        }
    }
    uri.extend_from_slice(b"?immutable=1");
    OsString::from_vec(uri).into()
}
