//! The *handover* is the last object that a leader writes. It names the lines that the next leader may continue, so that a
//! change of the leader costs no further whole copy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::names::CATALOG_DIRECTORY;
use super::record::{self, RECORD_BYTES_MAX};
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::Position;
use litefs_py_logic::cluster::Claim;

/// A leader's promise that no file of its own will ever arrive in these lines (Rule 23). Only the leader whose claim
/// directly follows this one may rely on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub claim: Claim,
    /// The position at which each line ends, by the line's directory.
    pub lines: BTreeMap<String, Position>,
    /// No file in these lines has a later time.
    pub time_ms: i64,
    /// Until when the cluster had the state of this leader's newest moment. The head says that only every few minutes.
    pub unchanged_until_ms: Option<i64>,
}

fn path() -> String {
    format!("{CATALOG_DIRECTORY}/handover")
}

impl Handover {
    /// Returns `None` if the object is missing or damaged, or is that of another claim.
    pub fn read(target: &Target, claim: Claim) -> Result<Option<Self>, BackupError> {
        let path = path();
        let json = target.read_all(&path, RECORD_BYTES_MAX);
        match json.and_then(|json| record::decode::<Self>(target, &path, &json)) {
            Ok(handover) if handover.claim == claim => Ok(Some(handover)),
            Err(error) if !error.is_damage() => Err(error),
            _ => Ok(None),
        }
    }

    pub fn put(&self, target: &Target) -> Result<(), BackupError> {
        record::put(target, &path(), self, self.time_ms)
    }
}
