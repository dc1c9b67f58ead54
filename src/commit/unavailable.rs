//! Builds the [`TransferError`]s that several modules return.

use litefs_py_base::transfer::TransferError;

/// The error for a request that may succeed if it is repeated.
pub fn unavailable(why: impl std::fmt::Display) -> TransferError {
    TransferError::Unavailable(format!("{why}; try again"))
}
