//! The two ways in which SQLite commits.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a database commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JournalMode {
    Wal,
    Rollback,
}
