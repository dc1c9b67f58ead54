//! A restore from the backup that was asked for at `/restore`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What to restore into the cluster. Without `at` and `position` it is the newest state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The path of a database, a file or a folder. It may also be named `path`.
    #[serde(alias = "path")]
    pub database: String,
    /// The last state before this time, such as 2026-11-29T12:00:00Z or 10m.
    #[serde(default)]
    pub at: Option<String>,
    /// Exactly this state of a database.
    #[serde(default)]
    pub position: Option<String>,
    /// Puts it at this path. Without it, what is there is backed up and then replaced.
    #[serde(default)]
    pub new_name: Option<String>,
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
    /// For a file or a folder, that of the database in which they are stored.
    pub position: String,
    /// When it was backed up: milliseconds since 1970.
    pub time_ms: i64,
    /// The position that was replaced. A restore to it takes this one back.
    pub undo_position: Option<String>,
    /// The entry of the log as of which a file or a folder was restored.
    pub index: Option<u64>,
    /// A restore to this time takes back that of a file or a folder.
    pub undo_at: Option<String>,
}

/// What a path held at some time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupContents {
    /// When the cluster had this state: milliseconds since 1970.
    pub time_ms: i64,
    /// The entry of the log; null if the backup has no common state of all databases for that time.
    pub index: Option<u64>,
    /// Each folder comes before its content.
    pub entries: Vec<BackupEntry>,
}

/// A database, a file, a symbolic link or a folder in the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupEntry {
    pub path: String,
    pub kind: EntryKind,
    pub bytes: u64,
    /// The owner, the group and the mode are null where the settings of the mount give them.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<u32>,
    /// Milliseconds since 1970; null for a database.
    pub modified_ms: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    Database,
    File,
    Link,
    Folder,
}

/// Which contents of the backup are asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContentsRequest {
    pub path: Option<String>,
    pub at: Option<String>,
}

impl RestoreStatus {
    pub fn is_under_way(&self) -> bool {
        self.restored.is_none() && self.failure.is_none()
    }
}

/// A node runs one restore at a time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node still restores {0}; GET /restore says when that has ended")]
pub struct RestoreUnderWay(pub String);
