//! Retries a read of a database while writers block it.

use std::time::{Duration, Instant};

use litefs_py_store::StoreError;

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Retries `work` until no writer blocks it, or until the timeout. Blocks.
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
