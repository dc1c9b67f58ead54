//! How the backup is doing, as `/cluster` reports it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A target of the backup. A follower reports what the leader said a second ago.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupStatus {
    pub url: String,
    /// For how long it has lacked something; 0 if it has everything.
    pub behind_ms: u64,
    /// Why something does not get there; null if it works.
    pub failure: Option<String>,
    /// The time of its newest state: milliseconds since 1970; null if that is not known.
    pub stored_ms: Option<i64>,
    /// From when on all databases and files can be restored: milliseconds since 1970; null if that is not known.
    #[serde(default)]
    pub restorable_from_ms: Option<i64>,
    /// When a drill last restored all databases from there: milliseconds since 1970; null if never.
    pub proven_ms: Option<i64>,
    /// The node that did the last drill.
    pub drill_node: Option<String>,
    /// What the last drill found wrong; null if nothing.
    pub drill_failure: Option<String>,
}

/// Why the backup does not have everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupRefusal {
    /// There is no target, or one fails.
    #[error("{0}")]
    Failed(String),
    /// Another try may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// What `POST /backup` is asked for.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "BackupBody")]
pub struct BackupRequest {
    /// Go on in a target that has the backup of another cluster, or transactions that this one lacks.
    pub take_over: bool,
    /// Answer as soon as one target has everything, and only with that target.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub any_target: bool,
}
