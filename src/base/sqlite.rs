//! What crates that parse no database have to know of SQLite: its magic number and its journal modes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The first bytes of every database (SQLite file format, 1.3.1).
pub const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// How a database commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JournalMode {
    Wal,
    Rollback,
}
