//! Errors that imports and exports share.

use std::io;

use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;

/// Converts an error of the node's disk during an import or an export.
pub(crate) fn disk(name: &DatabaseName, error: &io::Error) -> TransferError {
    if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
        TransferError::NoSpace(format!(
            "{name}: the node's disk is full; free some space in its data directory, and retry"
        ))
    } else {
        tracing::error!(database = %name, %error, "an import cannot use the disk");
        TransferError::Unavailable(format!("{name}: the node cannot use its disk: {error}"))
    }
}
