//! The error type of this crate, and the `errno` that a program gets for each error.

use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Txid};
use litefs_py_blocks::BlockError;
use litefs_py_commit::UnconfirmedProposal;

/// Why an operation on a file has failed.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An error that any file system could return, such as ENOENT. It is not logged.
    #[error("{}", std::io::Error::from_raw_os_error(*.0))]
    Errno(i32),
    /// The mount refuses an operation that a local file system would allow.
    #[error("{why}")]
    Refused { errno: i32, why: String },
    #[error("{0} is a database now; open it again")]
    IsDatabase(DatabaseName),
    /// A piece (64 KiB of a file's content) has expired, because no current version used it.
    #[error("the file was replaced long ago, and its content is gone; open it again")]
    PieceGone,
    /// A block was sent to a quorum of a set of voters that has changed since.
    #[error("the voters have changed while a file was sent; try again")]
    VotersChanged,
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error(transparent)]
    Cluster(#[from] TransferError),
    /// A transaction of the tree may still be committed, with this number.
    #[error("no quorum answered in time, and the outcome is open")]
    Undecided(UnconfirmedProposal, Txid),
    #[error("the disk failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("the tree of files cannot be read or changed: {0}")]
    Tree(#[from] rusqlite::Error),
}

/// The result of an operation on a file.
pub type Result<T> = std::result::Result<T, FileError>;

impl FileError {
    pub fn refused(errno: i32, why: impl Into<String>) -> Self {
        Self::Refused { errno, why: why.into() }
    }

    /// The error for work that this node cannot do for now, usually because it is stopping.
    pub(super) fn unavailable() -> Self {
        TransferError::Unavailable("the node is stopping".to_owned()).into()
    }

    /// Whether the cluster is temporarily unavailable.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self,
            Self::Cluster(TransferError::Unavailable(_))
                | Self::Block(
                    BlockError::NoQuorum | BlockError::Unreachable(_) | BlockError::Stopping
                )
        )
    }

    /// Whether a later attempt will succeed without anybody's help, once a quorum answers.
    pub(super) fn is_temporary(&self) -> bool {
        self.is_unavailable() || matches!(self, Self::VotersChanged)
    }

    /// `status` already reports an unavailable cluster, and a plain error number concerns only the calling program.
    pub(super) fn is_worth_logging(&self) -> bool {
        !matches!(self, Self::Cluster(_) | Self::Errno(_))
    }

    /// Returns an equivalent error, for another change of the same transaction. The type cannot be `Clone`.
    pub(super) fn duplicate(&self) -> Self {
        match self {
            Self::Errno(errno) => Self::Errno(*errno),
            Self::Cluster(TransferError::Unavailable(why)) => {
                TransferError::Unavailable(why.clone()).into()
            }
            Self::Undecided(undecided, _) => Self::Cluster(undecided.clone().into()),
            other => Self::refused(other.errno(), other.to_string()),
        }
    }

    pub fn errno(&self) -> i32 {
        match self {
            Self::Errno(errno) | Self::Refused { errno, .. } => *errno,
            Self::IsDatabase(_) | Self::PieceGone => libc::ESTALE,
            Self::Cluster(TransferError::NoSpace(_)) => libc::ENOSPC,
            Self::Io(error) if error.kind() == std::io::ErrorKind::StorageFull => libc::ENOSPC,
            Self::Block(error) if error.is_out_of_room() => libc::ENOSPC,
            Self::Cluster(_)
            | Self::Undecided(..)
            | Self::Io(_)
            | Self::Tree(_)
            | Self::Block(_)
            | Self::VotersChanged => libc::EIO,
        }
    }
}
