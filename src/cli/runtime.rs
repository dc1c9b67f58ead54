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

/// Runs blocking work on a thread that this process does not wait for when it exits.
pub async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(work()));
    receiver.await.map_err(|_| Failure::new(Exit::Software, "a thread has panicked"))?
}
