//! The API's requests and answers for restoring from the backup (`/restore`), and for listing what the backup holds.
//!
//! A restore takes a database, a file or a directory on the mount back to an earlier *state*. It runs in the background,
//! and clients poll its [`RestoreStatus`]. A state can be named in four ways:
//!
//! - By a time. The backup records the state of the whole cluster, a *restore point*, about once a second.
//! - By the name that an operator has given to a restore point ([`KeptPoint`]).
//! - By the index of an entry of the Raft log, written `entry:NUMBER`. This is exact, where a time may not be.
//! - For one database, by its *position*, which is its transaction number with its checksum. Files and directories are
//!   stored in an internal database, the *tree*, so the position that is reported for them is the tree's.
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference, so notes for developers on those
//! types are plain comments.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// At most one of `at`, `position` and `state` may be given, and without any of them the newest state is restored. The
// node passes the fields on as options of `litefs-py restore`.
/// What to restore into the cluster. Without `at` and `position`, the newest state is restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The path of a database, a file or a directory. This field may also be named `path`.
    #[serde(alias = "path")]
    pub database: String,
    /// Restore the last state before this time, such as 2026-11-29T12:00:00Z or 10m, or the restore point of this name.
    // A time of day alone, such as 22:30, is in the zone of the node's machine. A date needs a zone, unless that is UTC.
    #[serde(default)]
    pub at: Option<String>,
    /// Restore a database to exactly this position.
    #[serde(default)]
    pub position: Option<String>,
    /// In place of `at` and `position`: the name of a restore point, a time or a position, whichever the text is. A time
    /// without a zone is in UTC.
    // The node's web page uses this for a text that the user has typed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Restore to this path. By default, the original path is backed up and then replaced.
    #[serde(default)]
    pub new_name: Option<String>,
    /// If a part of the backup is damaged, restore the intact files and databases, and list the others in `skipped`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
}

/// A restore. It is in progress while `restored` and `failure` are both null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RestoreStatus {
    pub request: RestoreRequest,
    /// When it began, in milliseconds since 1970.
    pub began_ms: i64,
    pub restored: Option<RestoredState>,
    pub failure: Option<String>,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoredState {
    /// The restored position. For a file or a directory, it is the position of the tree that stores it.
    pub position: String,
    /// When the state was backed up, in milliseconds since 1970.
    pub time_ms: i64,
    // To undo the restore of a database, request `undo_position` as `position`. For a file or a directory, request
    // `undo_entry` as `at`, in the form `entry:NUMBER`. These fields are `None` if the replaced content was not backed up.
    /// The position that was replaced. Restore to it to undo this restore.
    pub undo_position: Option<String>,
    /// The index of the log entry as of which a file or a directory was restored.
    pub index: Option<u64>,
    /// The time to restore to in order to undo the restore of a file or a directory.
    pub undo_at: Option<String>,
    // The log entry for the time `undo_at`.
    /// The entry of the log that this time stands for. `entry:NUMBER` names it wherever a time can be given.
    #[serde(default)]
    pub undo_entry: Option<u64>,
    /// What the restore has not done, such as bringing back the code of that time.
    // For example, if an application has been updated since the restored state, it keeps its present program.
    #[serde(default)]
    pub notes: Vec<String>,
    /// What `skip_damaged` has left out.
    #[serde(default)]
    pub skipped: Vec<SkippedPath>,
}

/// A file or a database that was not restored, because its backup is damaged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SkippedPath {
    /// The path on the mount.
    pub path: String,
    /// What is wrong with its backup.
    pub why: String,
}

/// What a path held at some time.
// This is the answer to a `ContentsRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupContents {
    /// When the cluster had this state: milliseconds since 1970.
    pub time_ms: i64,
    /// The index of the log entry, or null if the backup has no common state of all databases for that time.
    // It is the entry of the Raft log as of which the path is listed.
    pub index: Option<u64>,
    /// The entries. Each directory comes before its content.
    // These are directory entries, and have nothing to do with the log.
    pub entries: Vec<BackupEntry>,
    /// Why this state is older than the one that was asked for, or null if it is not.
    #[serde(default)]
    pub older: Option<String>,
    /// The daily, weekly, monthly and named states, the oldest first.
    #[serde(default)]
    pub kept: Vec<KeptPoint>,
}

/// A state that stays restorable beyond `backup.keep`.
// It is a restore point that is kept for the long term: a daily, weekly or monthly one, or one with a name. The other
// restore points expire after the time of the setting `backup.keep`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeptPoint {
    /// When the cluster reached this state: milliseconds since 1970.
    pub time_ms: i64,
    /// Until when the cluster is known to have had it. Each time from `time_ms` to this one restores it.
    pub until_ms: i64,
    /// Its names. A state that has one never expires.
    pub names: Vec<String>,
    /// Whether a part of it is known to be lost.
    pub damaged: bool,
}

/// A database, a file, a symbolic link or a directory in the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupEntry {
    pub path: String,
    pub kind: EntryKind,
    pub bytes: u64,
    /// The owner's id. The owner, the group and the mode are null if they come from the mount's settings.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<u32>,
    /// The modification time in milliseconds since 1970, or null for a database.
    pub modified_ms: Option<i64>,
}

// The type of an entry in the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    Database,
    File,
    Link,
    #[serde(rename = "folder")]
    Directory,
}

/// Which contents of the backup are asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContentsRequest {
    /// The path on the mount. `None` means the whole mount.
    pub path: Option<String>,
    /// The time of the state, or the name of a restore point. A time of day alone is in the zone of the node's machine.
    /// Without `at` and `state`, the present state is listed.
    pub at: Option<String>,
    /// The same as `at`, except that a time without a zone is in UTC. Unlike in a [`RestoreRequest`], both may be given,
    /// and this one is then used.
    pub state: Option<String>,
}

impl RestoreStatus {
    pub fn is_under_way(&self) -> bool {
        self.restored.is_none() && self.failure.is_none()
    }
}

/// A restore was refused, because a node runs only one at a time. The text is the path that it is restoring.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node still restores {0}; GET /restore says when that has ended")]
pub struct RestoreUnderWay(pub String);
