//! Blocking helpers that retry a read of a database while writers block it, or poll a condition.

use std::io;
use std::time::{Duration, Instant};

use litefs_py_base::DatabaseName;
use litefs_py_store::StoreError;

const RETRY_DELAY: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Retries `work` until no writer blocks it, or until the timeout.
///
/// # Errors
/// The last busy error after the timeout, or any other error at once.
pub(super) fn retry_while_busy<T>(
    timeout: Duration,
    mut work: impl FnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let deadline = Instant::now() + timeout;
    loop {
        match work() {
            Err(StoreError::Busy { .. } | StoreError::Unpublished { .. })
                if Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_DELAY);
            }
            done => return done,
        }
    }
}

/// Polls a condition of a database until the timeout. `what` completes the error's message, which begins with "waited
/// 10s".
pub(super) fn wait_until(
    name: &DatabaseName,
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> bool,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{name}: waited {timeout:?} {what}"),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
