//! What only a member itself knows, as `/nodes` collects it from all of them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::database::DatabaseStatus;
use super::status::Status;
use super::transfer::Diverged;

/// A member, and its report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReportedNode {
    pub name: String,
    pub report: Option<NodeReport>,
    /// Why there is no report.
    pub error: Option<String>,
}

/// A node's report about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeReport {
    pub status: Status,
    /// The size of the disk that holds the data directory.
    pub disk_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    /// When the node's certificate (`node`) and the CA's (`ca`) expire, in seconds since 1970.
    pub certificates_expire_seconds: BTreeMap<String, u64>,
    /// The databases whose write lock is held or waited for, as far as the node knows. The list has at most 1,000
    /// entries, with the busy databases first.
    pub locked: Vec<DatabaseStatus>,
    /// The databases that the node has set aside.
    pub diverged: Vec<Diverged>,
}

/// A bearer token for this node's API and web page. It becomes invalid when the node restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Login {
    pub token: String,
    pub valid_seconds: u64,
}
