//! Recognises SQLite's files by their names and their content.

use std::path::Path;

use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_files::{Entry, FileError, TreeCopy};

/// The suffixes of the files that SQLite keeps beside a database, and that have a part of its content. Both are called
/// journals here.
pub const JOURNAL_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

/// [`JOURNAL_SUFFIXES`], and then the empty suffix, which stands for the SQLite file itself.
pub const JOURNAL_AND_FILE_SUFFIXES: [&str; 3] = [JOURNAL_SUFFIXES[0], JOURNAL_SUFFIXES[1], ""];

/// The name that a database at this path would have, or `None` if no database can have that path.
pub fn database_name(path: &Path) -> Option<DatabaseName> {
    DatabaseName::from_path(path.to_str()?).ok()
}

/// Whether an entry is an ordinary file that begins with SQLite's magic string.
pub fn is_sqlite_file(tree: &TreeCopy, entry: &Entry) -> Result<bool, FileError> {
    Ok(entry.is_file() && tree.begins_with(entry, SQLITE_MAGIC)?)
}

/// The suffix from [`JOURNAL_SUFFIXES`] with which the path ends, or an empty string.
pub fn journal_suffix(path: &Path) -> &'static str {
    JOURNAL_SUFFIXES
        .into_iter()
        .find(|suffix| path.to_string_lossy().ends_with(suffix))
        .unwrap_or_default()
}
