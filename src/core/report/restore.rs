//! A restore from the backup that was asked for at `/restore`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::core::DatabaseName;

/// What to restore into the cluster. Without `at` and `position` it is the newest state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    pub database: DatabaseName,
    /// The last state before this moment, such as 2026-11-29T12:00:00Z.
    #[serde(default)]
    pub at: Option<String>,
    /// Exactly this state.
    #[serde(default)]
    pub position: Option<String>,
    /// Makes a new database of this name. Without it the database is backed up, and then replaced.
    #[serde(default)]
    pub new_name: Option<DatabaseName>,
}

/// A restore. It is under way for as long as `restored` and `failure` are both null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RestoreStatus {
    pub request: RestoreRequest,
    pub restored: Option<RestoredState>,
    pub failure: Option<String>,
}

/// What a restore has brought back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoredState {
    pub position: String,
    /// When it was backed up: milliseconds since 1970.
    pub time_ms: i64,
    /// The position that was replaced. A restore to it takes this one back.
    pub undo_position: Option<String>,
}

impl RestoreStatus {
    pub fn is_under_way(&self) -> bool {
        self.restored.is_none() && self.failure.is_none()
    }
}

/// A node runs one restore at a time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node still restores {0}; GET /restore says when that has ended")]
pub struct RestoreUnderWay(pub DatabaseName);
