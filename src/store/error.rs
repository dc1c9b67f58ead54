//! The errors of this crate.

use std::io;
use std::path::{Path, PathBuf};

use litefs_py_base::{DatabaseName, EntryId, Position};
use litefs_py_logic::ltx::LtxError;
use litefs_py_logic::sqlite::{HeaderError, IndexError};

/// The error numbers of a file system that found its own data damaged.
const EIO: i32 = 5;
const EUCLEAN: i32 = 117;
const EBADMSG: i32 = 74;

/// What failed, on which database or file, and what to do.
///
/// If the cluster has already committed the transaction, the caller must stop the process rather than go on without it.
/// The next start recovers.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{what} failed on {}: {source}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },

    /// The metadata file of a database is missing or unusable.
    #[error("the record {} cannot be used: {reason}; set the directory aside and fetch the database again", path.display())]
    Record { path: PathBuf, reason: String },

    #[error("{name}: the transaction's LTX file cannot be applied: {source}")]
    Ltx { name: DatabaseName, source: LtxError },

    #[error("{name}: the wal-index cannot be used: {source}; restart the node to rebuild it")]
    Index { name: DatabaseName, source: IndexError },

    #[error("{name}: the database file has no valid SQLite header: {source}")]
    Header { name: DatabaseName, source: HeaderError },

    /// The transaction or the file does not belong to the cluster's history of this database. Nothing of it is visible.
    #[error(
        "{name}: diverged: {what} is {found}, and must be {expected}; set the database aside and \
         fetch it again"
    )]
    Diverged { name: DatabaseName, what: &'static str, expected: Position, found: Position },

    /// A committed transaction is not visible yet, because neither its writer nor
    /// `publish_if_needed` has published it.
    #[error(
        "{name}: the transaction of entry {} is not visible yet; retry once its writer has \
         released the write lock", entry.index
    )]
    Unpublished { name: DatabaseName, entry: EntryId },

    /// Somebody else holds a lock, or a reader uses the WAL.
    #[error("{name}: {what}; try again")]
    Busy { name: DatabaseName, what: &'static str },

    /// The call is not possible in the present state.
    #[error("{name}: {reason}")]
    Invalid { name: DatabaseName, reason: String },

    #[error("{name}: {what} by SQLite failed: {source}")]
    Sqlite { name: DatabaseName, what: &'static str, source: rusqlite::Error },
}

impl StoreError {
    /// Whether a write has found no room, or has exceeded a quota.
    pub fn is_disk_full(&self) -> bool {
        let (Self::Io { source, .. } | Self::Ltx { source: LtxError::Write { source, .. }, .. }) =
            self
        else {
            return false;
        };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Whether the files are damaged. A full disk, a missing permission or a failed sync
    /// ([`litefs_py_base::durable::sync_error`]) damages nothing.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Record { .. }
            | Self::Ltx { .. }
            | Self::Header { .. }
            | Self::Diverged { .. } => true,
            Self::Io { source, .. } => {
                let kind = source.kind();
                matches!(kind, io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
                    || matches!(source.raw_os_error(), Some(EIO | EUCLEAN | EBADMSG))
            }
            Self::Index { .. }
            | Self::Unpublished { .. }
            | Self::Busy { .. }
            | Self::Invalid { .. }
            | Self::Sqlite { .. } => false,
        }
    }
}

/// For `map_err` on an I/O operation.
pub fn io_at(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { what, path: path.to_owned(), source }
}
