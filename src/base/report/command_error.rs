//! The error that a command prints with `--json`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The last line on the standard error of a command that has failed with `--json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandError {
    /// The name of the exit code, such as `try_again`.
    pub code: String,
    /// What has failed, and on what. It has a line for each problem.
    pub message: String,
    /// What to do, if the command knows that.
    pub advice: Option<String>,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.advice.iter().try_for_each(|advice| write!(f, "; {advice}"))
    }
}
