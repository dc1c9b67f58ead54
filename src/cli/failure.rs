//! Failures of a subcommand: a message and an exit code.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

/// Exit codes (sysexits(3)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// `EX_USAGE`: the command line is wrong.
    Usage = 64,
    /// `EX_DATAERR`: the input data is invalid.
    Data = 65,
    /// `EX_NOINPUT`: the input does not exist.
    NoInput = 66,
    /// `EX_UNAVAILABLE`: the node cannot be reached, or refuses.
    Unavailable = 69,
    /// `EX_SOFTWARE`: an internal error, or an unexpected answer.
    Software = 70,
    /// `EX_OSERR`: a system call failed unexpectedly.
    OsError = 71,
    /// `EX_CANTCREAT`: the output exists already, or cannot be created.
    CannotCreate = 73,
    /// `EX_IOERR`: a file cannot be read or written.
    Io = 74,
    /// `EX_TEMPFAIL`: a temporary failure; a retry may succeed.
    TryAgain = 75,
    /// `EX_NOPERM`: permission is denied.
    NoPermission = 77,
    /// `EX_CONFIG`: the configuration is wrong.
    Config = 78,
    /// A release has failed, and the one before it does not run again by itself.
    ReleaseFailed = 79,
}

/// Why a command did not do what it was asked for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Failure {
    pub exit: Exit,
    /// One line for each problem. It says what failed, on what, and what to do.
    pub message: String,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    pub fn code(&self) -> ExitCode {
        ExitCode::from(self.exit as u8)
    }
}

impl From<litefs_py_base::UpgradeUnfinished> for Failure {
    fn from(error: litefs_py_base::UpgradeUnfinished) -> Self {
        Self::new(Exit::Unavailable, error.to_string())
    }
}

/// The failure of an operation on a file or a directory.
pub fn file_failure(what: &str, path: &Path, error: &dyn fmt::Display) -> Failure {
    Failure::new(Exit::Io, format!("cannot {what} {}: {error}", path.display()))
}

/// Prefixes each line with the program's name.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = self.message.lines();
        write!(f, "litefs-py: {}", lines.next().unwrap_or_default())?;
        lines.try_for_each(|line| write!(f, "\nlitefs-py: {line}"))
    }
}
