//! The state of the backup, as `/cluster` reports it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of a backup target. A follower reports what the leader told it a second ago.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupStatus {
    pub url: String,
    /// How long the target has been behind the cluster, or 0 if it is up to date.
    pub behind_ms: u64,
    /// Why uploads to the target fail, or null if they work.
    pub failure: Option<String>,
    /// The time of the target's newest state, in milliseconds since 1970, or null if it is unknown.
    pub stored_ms: Option<i64>,
    /// The earliest time to which all databases and files can be restored, in milliseconds since 1970, or null if it is
    /// unknown.
    #[serde(default)]
    pub restorable_from_ms: Option<i64>,
    /// When a test restore of all databases from the target last passed, in milliseconds since 1970, or null if none has.
    pub proven_ms: Option<i64>,
    /// The node that did the last test restore.
    pub drill_node: Option<String>,
    /// The problem that the last test restore found, or null if it found none.
    pub drill_failure: Option<String>,
}

/// Why the backup could not be brought up to date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupRefusal {
    /// There is no target, or one fails.
    #[error("{0}")]
    Failed(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The options of `POST /backup`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "BackupBody")]
pub struct BackupRequest {
    /// Continue in a target that holds another cluster's backup, or transactions that this cluster does not have.
    pub take_over: bool,
    /// Answer as soon as one target has everything, and only with that target.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub any_target: bool,
    /// Afterwards, name the state as a restore point that never expires, or forget such a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<Naming>,
}

/// A change of the named restore points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Naming {
    Keep(PointName),
    Forget(PointName),
}

/// The name of a restore point. No time is written like it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct PointName(String);

/// A text that is not allowed as the name of a restore point.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} cannot name a restore point: begin with a letter, use at most 64 letters, digits, dots, hyphens and \
     underscores, and avoid the words now and yesterday"
)]
pub struct InvalidPointName(String);

impl PointName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for PointName {
    type Error = InvalidPointName;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        let is_valid = name.len() <= 64
            && name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
            && !matches!(name.to_lowercase().as_str(), "now" | "yesterday");
        if is_valid { Ok(Self(name)) } else { Err(InvalidPointName(name)) }
    }
}

impl From<PointName> for String {
    fn from(name: PointName) -> Self {
        name.0
    }
}
