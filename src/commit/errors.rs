//! Builds the [`TransferError`]s that several modules return.

use std::io;

use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;

/// The error for a request that may succeed if it is repeated.
pub fn unavailable(why: impl std::fmt::Display) -> TransferError {
    TransferError::Unavailable(format!("{why}; try again"))
}

/// Converts an error of the node's disk during an import or an export.
pub(crate) fn disk_error(name: &DatabaseName, error: &io::Error) -> TransferError {
    if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
        TransferError::NoSpace(format!(
            "{name}: the node's disk is full; free some space in its data directory, and retry"
        ))
    } else {
        tracing::error!(database = %name, %error, "an import cannot use the disk");
        TransferError::Unavailable(format!("{name}: the node cannot use its disk: {error}"))
    }
}
