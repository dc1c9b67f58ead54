//! Logs the failures and refusals of one database, and turns them into the errno that the application gets.
//!
//! An errno cannot explain anything, so the daemon's log says why an operation was refused and what to do instead.
//! Programs retry such operations in a loop, so each kind of warning is rate-limited.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::Mutex;

use crate::file_api::Errno;
use crate::stop::stop_to_recover;
use litefs_py_base::DatabaseName;
use litefs_py_store::StoreError;

/// Stands for a process that is not known, or that is outside the daemon's PID namespace.
pub const UNKNOWN_PID: u32 = 0;

/// Stands for the cause in [`ErrorLog::exit_to_recover`], if the failed call has logged it already.
pub const ALREADY_LOGGED: &str = "see above";

/// Writes the log messages about one database.
pub struct ErrorLog {
    name: DatabaseName,
    limiter: WarningLimiter,
}

impl ErrorLog {
    pub fn new(name: DatabaseName) -> Self {
        Self { name, limiter: WarningLimiter::default() }
    }

    /// Whether this kind of warning may be logged now. If so, its interval starts again.
    pub fn may_warn(&self, kind: &'static str) -> bool {
        self.limiter.try_start_interval(kind)
    }

    /// Logs why an operation of the process `pid` is refused, at most once in [`REPEAT_INTERVAL`] for each `kind`.
    pub fn refusal(&self, kind: &'static str, pid: u32, why: &str) {
        self.limiter.log_refusal(self.name.as_str(), kind, pid, why);
    }

    /// Logs the refusal of a connection that sees the database file without its directory, and would use a WAL of its
    /// own.
    pub fn missing_directory(&self, pid: u32) {
        self.refusal(
            "a database file without its directory",
            pid,
            "a program reads this database, which is in WAL mode, but not its WAL: perhaps the \
             file alone is bound into a container, where changes would be lost. Bind the directory, \
             not the file",
        );
    }

    /// Logs the error. A full disk becomes `ENOSPC`, so that SQLite reports `SQLITE_FULL`. All else becomes `EIO`.
    pub fn errno(&self, error: &StoreError) -> Errno {
        match error {
            StoreError::Io { source, .. } if is_full(source) => {
                tracing::error!(database = %self.name, %error, "the disk is full");
                Errno(libc::ENOSPC)
            }
            _ => {
                tracing::error!(database = %self.name, %error, "a file operation failed");
                Errno(libc::EIO)
            }
        }
    }

    /// Like [`Self::errno`], for the result of a plain I/O call.
    pub fn io<T>(&self, result: io::Result<T>) -> Result<T, Errno> {
        result.map_err(|error| {
            tracing::error!(database = %self.name, %error, "a file operation failed");
            Errno(if is_full(&error) { libc::ENOSPC } else { libc::EIO })
        })
    }

    /// Logs the failure of an operation that has committed nothing yet, and returns `EIO`.
    pub fn failed(&self, what: &str, error: &dyn fmt::Display) -> Errno {
        tracing::error!(database = %self.name, %error, "{what} failed");
        Errno(libc::EIO)
    }

    /// Logs a failure that came after a quorum had committed, and stops the process. Such a failure can be neither
    /// undone nor reported to the application, and the next start recovers from the Raft log.
    pub fn exit_to_recover(&self, what: &str, error: &dyn fmt::Display) -> ! {
        tracing::error!(
            database = %self.name, %error,
            "{what} failed after the cluster committed it; stopping to recover from the log"
        );
        stop_to_recover()
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
}

/// The same reason for the same database is logged again after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the rate of warnings, by remembering when each kind was last logged.
#[derive(Default)]
pub struct WarningLimiter(Mutex<HashMap<&'static str, Instant>>);

impl WarningLimiter {
    /// Logs a refusal, unless the same kind was logged a moment ago.
    pub fn log_refusal(&self, database: &str, kind: &'static str, pid: u32, what: &str) {
        if self.try_start_interval(kind) {
            tracing::warn!(database, pid, refused = kind, "{what}");
        }
    }

    /// Whether this kind may be logged now. If so, its interval starts again.
    pub fn try_start_interval(&self, kind: &'static str) -> bool {
        let mut seen = self.0.lock();
        let now = Instant::now();
        let due = seen.get(kind).is_none_or(|last| now.duration_since(*last) >= REPEAT_INTERVAL);
        if due {
            seen.insert(kind, now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn only_a_full_disk_is_not_an_io_error() {
        let log = ErrorLog::new(name("app.db"));
        let errno = |code| {
            let source = io::Error::from_raw_os_error(code);
            log.errno(&StoreError::Io { what: "writing", path: "wal".into(), source }).0
        };
        assert_eq!(
            [libc::ENOSPC, libc::EDQUOT, libc::EBADF].map(errno),
            [libc::ENOSPC, libc::ENOSPC, libc::EIO]
        );
    }

    #[test]
    fn each_kind_of_refusal_is_limited_by_itself() {
        let log = ErrorLog::new(name("app.db"));
        log.refusal("truncate", 7, "not here");
        assert!(!log.may_warn("truncate"));
        assert!(log.may_warn("unlink"));
    }
}
