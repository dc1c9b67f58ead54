//! The note that a Raft leader leaves in a backup *target* for the next leader.
//!
//! The target stores each database in a *line*, a directory with one full copy and the later changes. A *claim* is the
//! token that identifies a leader.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::json_file::{self, JSON_BYTES_MAX};
use super::lines::CATALOG_DIRECTORY;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::Position;
use litefs_py_logic::cluster::BackupClaim;

/// The last object that a leader writes. It names the lines that the next leader may continue, so that a change of the
/// leader costs no further full copy.
///
/// It is a promise that no file of this leader will ever arrive in these lines, so that each line has one writer at a
/// time. Only the leader whose claim directly follows this one may rely on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub claim: BackupClaim,
    /// The position at which each line ends, by the line's directory.
    pub lines: BTreeMap<String, Position>,
    /// No file in these lines has a later time.
    pub time_ms: i64,
    /// The cluster did not change from this leader's newest restore point up to this time. [`super::Head`] says that
    /// too, but is written only every few minutes.
    pub unchanged_until_ms: Option<i64>,
}

fn handover_path() -> String {
    format!("{CATALOG_DIRECTORY}/handover")
}

impl Handover {
    /// Returns `None` if the object is missing or damaged, or is that of another claim.
    pub fn read(target: &Target, claim: BackupClaim) -> Result<Option<Self>, BackupError> {
        let path = handover_path();
        let json = target.read_all(&path, JSON_BYTES_MAX);
        match json.and_then(|json| json_file::decode::<Self>(target, &path, &json)) {
            Ok(handover) if handover.claim == claim => Ok(Some(handover)),
            Err(error) if !error.is_damage() => Err(error),
            _ => Ok(None),
        }
    }

    pub fn put(&self, target: &Target) -> Result<(), BackupError> {
        json_file::put(target, &handover_path(), self, self.time_ms)
    }
}
