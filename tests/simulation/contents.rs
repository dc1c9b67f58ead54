//! What a node has of a database, or of the shared files, at the end of a run.

use litefs_py_commit::file_api::Errno;
use litefs_py_files::FileError;

/// The list of numbers, and a hash of all content.
pub type Contents = (Vec<u64>, u64);

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot open the database: {0:?}")]
    Open(Errno),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("integrity_check: {0}")]
    Integrity(String),
    #[error("the file {0} is not what was written")]
    WrongContent(u64),
    #[error("newest-wins: the slot of n{0} has an older number than was acknowledged")]
    StaleSlot(usize),
    #[error("newest-wins: the counter has gone back")]
    StaleCounter,
}
