//! The error type of this crate.

use std::io;
use std::path::{Path, PathBuf};

use crate::seed::SEED_BYTES_MAX;
use litefs_py_base::report::size;

/// Why a seed cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    #[error("cannot {what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "this is not a whole seed ({0}); use the file litefs-py.seed that litefs-py seed has written"
    )]
    Damaged(String),
    #[error(
        "a later version of litefs-py has made this seed; make it with the version of this machine"
    )]
    LaterVersion,
    #[error(
        "the seed is too large: the limit is {}; leave large files out of it",
        size(SEED_BYTES_MAX)
    )]
    TooLarge,
    /// The user has to change the description, a file that it names, or the machine.
    #[error("{0}")]
    Input(String),
}

/// Returns a function that turns an I/O error into that of the action `what` on `path`.
pub fn failed(what: &'static str, path: &Path) -> impl Fn(io::Error) -> SeedError {
    let path = path.to_owned();
    move |source| SeedError::File { what, path: path.clone(), source }
}

/// Returns the error for a seed whose content is invalid.
pub fn damaged(why: impl std::fmt::Display) -> SeedError {
    SeedError::Damaged(why.to_string())
}
