//! The request for a part of an application's log, and its answer.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A part of an application's log on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationLog {
    /// The oldest line comes first.
    pub lines: Vec<LogLine>,
    /// Give this as `after` to get the lines that follow.
    pub cursor: Option<String>,
    /// Give this as `before` to get the lines that precede. It is null if the answer has no lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_cursor: Option<String>,
    /// Whether the journal of that machine has the application's log. It does if the guard is a systemd service.
    pub is_kept: bool,
}

// One line of an application's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLine {
    /// Unix time, by the clock of that machine.
    pub time_ms: i64,
    pub text: String,
}

/// Which lines of an application's log are wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The answer has the lines after this cursor. Without a cursor, it has the last lines.
    pub after: Option<String>,
    /// The answer has the last lines before this cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    pub lines: usize,
}
