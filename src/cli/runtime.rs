//! Runs the asynchronous part of a subcommand.

use super::{Exit, Failure};

/// Runs a task to its end, on this thread.
pub fn block_on<T>(task: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot start: {error}")))?
        .block_on(task)
}
