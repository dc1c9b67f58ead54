//! [`Failure`], the error type of all subcommands: a message for the user, and an exit code for scripts.
//!
//! `main` prints it to standard error, as text or with `--json` as one line of JSON, and exits with its code. The `From`
//! implementations here and beside the subcommands decide which code each error of another crate gets.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use hyper::StatusCode;
use serde::Serialize;

use crate::output::{eprint_line, json_line};
use litefs_py_api::ClientError;
use litefs_py_base::report::CommandError;
use litefs_py_supervision::StartError;

/// Exit codes (sysexits(3)). Their names are the codes of errors in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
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
    /// An update of an application has failed, and its earlier version does not run again by itself. This code is not in
    /// sysexits(3).
    ReleaseFailed = 79,
}

/// Why a command did not do what it was asked for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Failure {
    pub exit: Exit,
    /// One line for each problem. It says what failed and on what, and after a semicolon what to do.
    pub message: String,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    pub fn code(&self) -> ExitCode {
        ExitCode::from(self.exit as u8)
    }

    /// Writes the failure to standard error, as JSON if the command line asks for that.
    pub fn print(&self) {
        match json_line(&self.report()) {
            Ok(line) if is_json_wanted() => eprint_line(line.trim_end()),
            _ => eprint_line(&self.to_string()),
        }
    }

    /// Returns the JSON form, in which the advice after the first semicolon has a field of its own.
    fn report(&self) -> CommandError {
        // The code is the name of the variant, as serde writes it.
        let code = serde_json::json!(self.exit).as_str().unwrap_or_default().to_owned();
        match self.message.split_once("; ") {
            // With several problems, each line keeps its own advice.
            Some((message, advice)) if !self.message.contains('\n') => {
                CommandError { code, message: message.to_owned(), advice: Some(advice.to_owned()) }
            }
            _ => CommandError { code, message: self.message.clone(), advice: None },
        }
    }
}

/// Returns whether the command line has `--json`. It reads the raw arguments, so it also works if they cannot be parsed.
pub fn is_json_wanted() -> bool {
    std::env::args_os().take_while(|word| word != "--").any(|word| word == "--json")
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (exit, advice) = match &error {
            ClientError::Unreachable { source, .. }
                if source.kind() == std::io::ErrorKind::PermissionDenied =>
            {
                (
                    Exit::NoPermission,
                    "; run this as root, or as a member of the socket's group (api.socket_group)",
                )
            }
            ClientError::Unreachable { .. } => {
                (Exit::Unavailable, "; is it running there? (--config, --dir or --api say where)")
            }
            ClientError::Timeout { .. } => (Exit::TryAgain, ""),
            ClientError::Broken { .. } => (Exit::Unavailable, ""),
            ClientError::InvalidToken => (Exit::Usage, ""),
            ClientError::Unexpected { .. } => (Exit::Software, ""),
            ClientError::Refused { code, .. } => (exit_of_status(*code), ""),
        };
        Self::new(exit, format!("{error}{advice}"))
    }
}

/// Returns the exit code for an HTTP status with which the node has refused a request.
fn exit_of_status(code: StatusCode) -> Exit {
    match code {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Exit::NoPermission,
        StatusCode::SERVICE_UNAVAILABLE => Exit::TryAgain,
        StatusCode::BAD_REQUEST => Exit::Usage,
        StatusCode::PRECONDITION_FAILED => Exit::Unavailable,
        StatusCode::NOT_FOUND => Exit::NoInput,
        StatusCode::CONFLICT => Exit::CannotCreate,
        StatusCode::UNPROCESSABLE_ENTITY => Exit::Data,
        StatusCode::INSUFFICIENT_STORAGE => Exit::Io,
        _ => Exit::Software,
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        Self::new(Exit::OsError, error.to_string())
    }
}

impl From<litefs_py_base::UpgradeUnfinished> for Failure {
    fn from(error: litefs_py_base::UpgradeUnfinished) -> Self {
        Self::new(Exit::Unavailable, error.to_string())
    }
}

/// Returns the failure of an operation on a file or a directory. `what` is the verb, such as "read".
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
