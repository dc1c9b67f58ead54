//! The errors of [`super::WalCapture`].

use std::io;

use crate::sqlite::wal::WalError;

/// Why a write to the WAL must not be carried out.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("reading back from the WAL: {0}")]
    Read(#[from] io::Error),
    #[error("the write at {offset} of the WAL ends beyond the maximum size of a WAL")]
    TooFar { offset: u64 },
    #[error("the header written to the WAL cannot be used: {0}")]
    Header(#[from] WalError),
    #[error(
        "a frame was written to a WAL that has no valid header: its wal-index is not the daemon's"
    )]
    NoHeader,
    #[error("the WAL's page size changes from {from} to {to}; a WAL cannot do that")]
    PageSize { from: u32, to: u32 },
    #[error("page size {0} of the wal-index is not one that SQLite knows")]
    UnknownPageSize(u32),
    #[error("the write changes byte {offset} of the WAL, which belongs to a committed frame")]
    Committed { offset: u64 },
    #[error("frame {frame} of a transaction that spilled was not written by it")]
    Gap { frame: u32 },
    #[error(
        "a second transaction begins at byte {offset} of the WAL within one hold of the write lock"
    )]
    SecondTransaction { offset: u64 },
}
