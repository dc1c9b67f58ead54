//! The error for a request that may succeed if it is repeated.

use litefs_py_base::transfer::TransferError;

pub fn unavailable(why: impl std::fmt::Display) -> TransferError {
    TransferError::Unavailable(format!("{why}; try again"))
}
