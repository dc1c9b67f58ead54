//! Errors that imports and exports share.

use std::io;

use crate::core::DatabaseName;
use crate::core::transfer::TransferError;

/// Converts an error of the node's disk.
pub(in crate::commit) fn disk(name: &DatabaseName, error: &io::Error) -> TransferError {
    if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
        TransferError::NoSpace(format!(
            "{name}: the node's disk is full; free some space in its data directory, and retry"
        ))
    } else {
        tracing::error!(database = %name, %error, "an import cannot use the disk");
        TransferError::Unavailable(format!("{name}: the node cannot use its disk: {error}"))
    }
}
