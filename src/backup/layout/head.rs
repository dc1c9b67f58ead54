//! The *head* of a backup names its newest restore point (*moment*), and says until when that was current.
//!
//! Nothing else would show that the last objects of a backup are missing, or that the leader has not reached the target
//! for a while.

use serde::{Deserialize, Serialize};

use super::json_file::{self, JSON_BYTES_MAX};
use super::lines::CATALOG_DIRECTORY;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_logic::cluster::BackupClaim;

/// A leader writes the head when changes pause, when somebody waits for the backup, and at least this often.
pub const HEAD_PERIOD_MS: i64 = 10 * 60_000;

/// The content of the head.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Identifies the leader that has written it.
    pub claim: BackupClaim,
    /// The path of the moment.
    pub moment: String,
    /// The cluster still had that moment's state at this time.
    #[serde(rename = "time_ms")]
    pub unchanged_until_ms: i64,
}

fn head_path() -> String {
    format!("{CATALOG_DIRECTORY}/head")
}

impl Head {
    /// Returns `None` if the target has no head.
    pub fn read(target: &Target) -> Result<Option<Self>, BackupError> {
        let path = head_path();
        match target.read_all(&path, JSON_BYTES_MAX) {
            Err(error) if error.is_damage() && !target.has(&path)? => Ok(None),
            json => json_file::decode(target, &path, &json?).map(Some),
        }
    }

    pub fn put(&self, target: &Target) -> Result<(), BackupError> {
        json_file::put(target, &head_path(), self, self.unchanged_until_ms)
    }
}
