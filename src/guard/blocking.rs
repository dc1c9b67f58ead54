//! Runs work that blocks on another thread, so that the guard goes on renewing its grant.

use std::io;

use tokio::task::spawn_blocking;

use super::error::GuardError;

/// Runs `work` on the blocking thread pool. A panic there is returned as an I/O error.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Like [`run`], for work that returns a [`GuardError`]. `what` names the work in the error for a panic.
pub async fn check<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, GuardError> + Send + 'static,
) -> Result<T, GuardError> {
    match spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) => Err(GuardError::System { what, source: error.into() }),
    }
}
