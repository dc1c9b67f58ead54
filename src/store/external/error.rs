//! The errors for SQLite databases outside the store.

use std::io;
use std::path::{Path, PathBuf};

use litefs_py_logic::ltx::LtxError;
use litefs_py_logic::sqlite::HeaderError;

/// Why an SQLite file outside the store cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SqliteFileError {
    #[error("the content of {} cannot be replaced, and is unchanged: {why}", path.display())]
    Replace { path: PathBuf, why: String },
    #[error("the pages of {} cannot be updated: {why}", path.display())]
    Update { path: PathBuf, why: String },
    #[error("cannot {what} {}: {source}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is no SQLite database: {source}", path.display())]
    NotADatabase { path: PathBuf, source: HeaderError },
    #[error("{} is empty: no database yet", .0.display())]
    Empty(PathBuf),
    #[error(
        "{} holds a transaction that was not ended: a program is writing, or was killed while it wrote. Stop the \
         program, then open the database once with sqlite3, which rolls the transaction back", .0.display()
    )]
    HotJournal(PathBuf),
    #[error("{} is damaged: {why}", path.display())]
    Damaged { path: PathBuf, why: String },
    #[error("cannot read or write {} as LTX: {source}", path.display())]
    Ltx { path: PathBuf, source: LtxError },
}

impl SqliteFileError {
    /// For `map_err` on an I/O operation. `what` is a verb: "cannot *open* /path".
    pub fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { what, path: path.to_owned(), source }
    }
}
