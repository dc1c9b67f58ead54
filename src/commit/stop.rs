//! Stops the process after a failure that only recovery can repair, such as a failed write of a committed transaction.
//!
//! If the wal-index is mapped through the mount, the kernel waits for an answer from this process while it tears the
//! process down, and never gets one. So the mount is ended first.

use parking_lot::Mutex;

/// `EX_SOFTWARE`: the supervisor restarts the daemon, which recovers.
const EXIT_RECOVER: i32 = 70;

type Action = Box<dyn FnOnce() + Send>;

/// The action that [`before_stopping`] has set.
static LAST: Mutex<Option<Action>> = Mutex::new(None);

/// Sets the action that ends the mount right before this process stops to recover.
pub fn before_stopping(action: impl FnOnce() + Send + 'static) {
    *LAST.lock() = Some(Box::new(action));
}

/// Exits the process. The next start recovers from the log.
pub(super) fn stop_to_recover() -> ! {
    let last = LAST.lock().take();
    if let Some(last) = last {
        last();
    }
    std::process::exit(EXIT_RECOVER)
}
