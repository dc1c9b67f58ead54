//! The time of a database's last commit, which programs see as its modification time.
//!
//! The file `commit-time` in the database's directory stores it for transactions that the Raft log does not replay. The
//! file is not synced. If it is lost, the node asks the other nodes.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{StoreError, io_at};

const FILE: &str = "commit-time";

/// When the last transaction of a database was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitTime {
    /// The index of the Raft log entry. `txid` is the number of the transaction in that entry.
    pub index: u64,
    pub txid: u64,
    /// The time by the clock of the node that made the transaction.
    pub unix_ms: i64,
    /// Whether the transaction only converted an ordinary file into a database, so that no program has written to it.
    pub is_copy: bool,
}

impl CommitTime {
    /// Returns `None` if the file is missing or damaged.
    pub(crate) fn load(directory: &Path) -> Option<Self> {
        let bytes = fs::read(directory.join(FILE)).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), StoreError> {
        let path = directory.join(FILE);
        let bytes = serde_json::to_vec(self).map_err(|e| io_at("writing", &path)(e.into()))?;
        fs::write(&path, bytes).map_err(io_at("writing", &path))
    }
}
