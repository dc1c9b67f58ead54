//! The time of a database's last commit, which programs see as its modification time.
//!
//! The file `commit-time` in the database's directory stores it for transactions that the log does not replay. The file
//! is not synced. If it is lost, the node asks the other nodes.

use std::fs;

use serde::{Deserialize, Serialize};

use super::database::Database;
use super::error::{StoreError, io_at};

const FILE: &str = "commit-time";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitTime {
    /// The index of the log entry. `txid` is the number of the transaction in that entry.
    pub index: u64,
    pub txid: u64,
    /// The time by the clock of the node that made the transaction.
    pub unix_ms: i64,
    /// The transaction only converted an ordinary file into a database. No program has written to it.
    pub is_copy: bool,
}

impl Database {
    pub fn saved_commit_time(&self) -> Option<CommitTime> {
        serde_json::from_slice(&fs::read(self.folder().join(FILE)).ok()?).ok()
    }

    pub fn save_commit_time(&self, time: CommitTime) -> Result<(), StoreError> {
        let path = self.folder().join(FILE);
        let bytes = serde_json::to_vec(&time).map_err(std::io::Error::from);
        bytes.and_then(|bytes| fs::write(&path, bytes)).map_err(io_at("writing", &path))
    }
}
