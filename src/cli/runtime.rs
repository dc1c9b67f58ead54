//! Helpers for the asynchronous parts of the subcommands: running a task, signals, and blocking work.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Exit, Failure};

/// Replaces the default action of a signal, and returns the stream of its arrivals.
pub fn listen_for(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind)
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot listen for signals: {error}")))
}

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
