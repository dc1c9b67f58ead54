//! The *head* names the newest moment. Nothing else would show that the last objects of a backup are missing, or that
//! the leader has not reached the target for a while (Rule 171).

use serde::{Deserialize, Serialize};

use super::names::CATALOG_DIRECTORY;
use super::record::{self, RECORD_BYTES_MAX};
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_logic::cluster::Claim;

/// A leader writes the head when changes pause, when somebody waits for the backup, and at least this often.
pub const HEAD_PERIOD_MS: i64 = 10 * 60_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub claim: Claim,
    /// The path of the moment.
    pub moment: String,
    /// The cluster had no later state until this time.
    pub time_ms: i64,
}

fn path() -> String {
    format!("{CATALOG_DIRECTORY}/head")
}

impl Head {
    pub fn read(target: &Target) -> Result<Option<Self>, BackupError> {
        let path = path();
        match target.read_all(&path, RECORD_BYTES_MAX) {
            Err(error) if error.is_damage() && !target.has(&path)? => Ok(None),
            json => record::decode(target, &path, &json?).map(Some),
        }
    }

    pub fn put(&self, target: &Target) -> Result<(), BackupError> {
        record::put(target, &path(), self, self.time_ms)
    }
}
