//! Cleans up the *bare* mount point, which is the ordinary directory that is there while nothing is mounted on it.
//!
//! SQLite creates the file when it opens a database (`unixOpen`, `O_CREAT`), and writes to it later. So a program that
//! starts before the node leaves an empty database in that directory. The node calls [`clear`] to remove empty ones
//! before it mounts its file system over them. Files with content stay, and are reported.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, fcntl_lock};

use crate::files::bytes::read_full;
use litefs_py_logic::sqlite::{DatabaseHeader, header};

/// The type byte of a table leaf page (SQLite file format, 1.6). The b-tree header of page 1 begins with it at byte
/// 100.
const TABLE_LEAF: u8 = 0x0d;
/// Where the b-tree header has its number of cells. If page 1 is a leaf without cells, the database has no table.
const CELL_COUNT_OFFSET: usize = 3;
/// The length of the database header together with that b-tree header.
const HEADERS_LEN: usize = header::SIZE + 8;

/// This text is written into a file before it is removed. A program that still has it open gets the error "file
/// is not a database" and must open the database again. Otherwise it would write to a file that
/// nobody will ever read.
const GONE: &[u8] =
    b"This file lay in the bare mount point of litefs-py, held nothing, and was taken away \
                      when the databases were mounted: open the database anew.\n";

/// The content of a bare mount point.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BareContents {
    /// Paths of empty databases.
    pub empty_databases: Vec<PathBuf>,
    /// Names of everything else.
    pub other_names: Vec<String>,
}

/// Lists the directory. Changes nothing.
///
/// # Errors
/// The directory cannot be read.
pub fn inspect(directory: &Path) -> io::Result<BareContents> {
    let mut bare = BareContents::default();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && holds_nothing(&entry.path()).unwrap_or(false) {
            bare.empty_databases.push(entry.path());
        } else {
            bare.other_names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    // A wal-index alone is useless, so it counts as empty.
    if bare.other_names.iter().all(|name| is_index(Path::new(name))) {
        bare.empty_databases.extend(bare.other_names.drain(..).map(|name| directory.join(name)));
    }
    bare.empty_databases.sort_unstable();
    bare.other_names.sort_unstable();
    Ok(bare)
}

/// Removes empty databases, if the directory has nothing else. Otherwise removes nothing.
///
/// # Errors
/// The directory cannot be read or changed.
pub fn clear(directory: &Path) -> io::Result<RemainingFiles> {
    let BareContents { empty_databases, other_names } = inspect(directory)?;
    if !other_names.is_empty() {
        return Ok(RemainingFiles::Files(other_names));
    }
    for path in empty_databases {
        if !remove_empty(&path)? {
            return Ok(RemainingFiles::InUse(
                path.file_name().unwrap_or_default().to_string_lossy().into(),
            ));
        }
        tracing::warn!(
            path = %path.display(),
            "removed an empty database that a program had created in the bare mount point"
        );
    }
    Ok(RemainingFiles::Nothing)
}

/// What [`clear`] has left in the directory.
#[derive(Debug, PartialEq, Eq)]
pub enum RemainingFiles {
    Nothing,
    /// The names of files with content.
    Files(Vec<String>),
    /// A program has locked this file, and may write to it at any moment.
    InUse(String),
}

/// Removes a file unless a program has locked it or written to it meanwhile. Returns whether it did.
fn remove_empty(path: &Path) -> io::Result<bool> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
    // SQLite uses POSIX locks on parts of the file (`unixLock`).
    let free = fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
    if !free || !(is_blank(&file)? || is_index(path)) {
        return Ok(false);
    }
    (&file).write_all(GONE)?;
    std::fs::remove_file(path)?;
    Ok(true)
}

/// Whether this is a wal-index. SQLite creates it again when necessary, and locks it while it is in
/// use.
fn is_index(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"-shm")
}

fn holds_nothing(path: &Path) -> io::Result<bool> {
    is_blank(&File::open(path)?)
}

/// Whether the file is empty, or a database of one page without a table. `PRAGMA journal_mode=wal`
/// creates such a database.
fn is_blank(file: &File) -> io::Result<bool> {
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(true);
    }
    let mut headers = [0; HEADERS_LEN];
    let read = read_full(file, 0, &mut headers)?;
    let Ok(parsed) = DatabaseHeader::parse(&headers) else { return Ok(false) };
    let (database_header, btree_header) = headers.split_at(header::SIZE);
    // `user_version` and `application_id` belong to the application (file format 1.3).
    let has_application_numbers =
        database_header[60..64].iter().chain(&database_header[68..72]).any(|byte| *byte != 0);
    let cells = btree_header.get(CELL_COUNT_OFFSET..CELL_COUNT_OFFSET + 2);
    Ok(read == HEADERS_LEN
        && len == u64::from(parsed.page_size)
        && !has_application_numbers
        && btree_header.first() == Some(&TABLE_LEAF)
        && cells == Some(&[0, 0]))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rusqlite::Connection;

    use super::*;

    #[test]
    fn empty_databases_are_removed_and_open_connections_get_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        assert_eq!(clear(directory.path()).unwrap(), RemainingFiles::Nothing);
        let plain = Connection::open(at("a.db")).unwrap();
        plain.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).unwrap();
        Connection::open(at("b.db")).unwrap().pragma_update(None, "journal_mode", "wal").unwrap();
        fs::write(at("c.db-wal"), "").unwrap();
        fs::write(at("c.db-shm"), vec![7_u8; 32768]).unwrap();
        assert!(at("a.db").exists() && fs::metadata(at("b.db")).unwrap().len() > 0);
        assert_eq!(inspect(directory.path()).unwrap().empty_databases.len(), 4);
        assert_eq!(clear(directory.path()).unwrap(), RemainingFiles::Nothing);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        let told = plain.execute("CREATE TABLE t(x)", []).unwrap_err();
        assert_eq!(told.sqlite_error_code(), Some(rusqlite::ErrorCode::NotADatabase), "{told}");
    }

    #[test]
    fn nothing_is_removed_if_any_file_has_content() {
        for (name, statement) in [
            ("table.db", "CREATE TABLE t(x)"),
            ("version.db", "PRAGMA user_version = 1"),
            ("id.db", "PRAGMA application_id = 1"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join("empty.db"), "").unwrap();
            fs::write(directory.path().join("empty.db-shm"), "x").unwrap();
            let database = Connection::open(directory.path().join(name)).unwrap();
            database.execute_batch(statement).unwrap();
            drop(database);
            let rest = vec!["empty.db-shm".to_owned(), name.to_owned()];
            assert_eq!(clear(directory.path()).unwrap(), RemainingFiles::Files(rest));
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
        }
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("lost+found")).unwrap();
        assert_eq!(
            clear(directory.path()).unwrap(),
            RemainingFiles::Files(vec!["lost+found".into()])
        );
    }
}
