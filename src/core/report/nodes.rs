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

/// What a node says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeReport {
    pub status: Status,
    /// The size of the disk with the data folder.
    pub disk_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    /// When its certificate (`node`) and that of the CA (`ca`) expire: seconds since 1970.
    pub certificates_expire_seconds: BTreeMap<String, u64>,
    /// The databases whose write lock it knows to be held or waited for: a thousand at most, the busy ones first.
    pub locked: Vec<DatabaseStatus>,
    /// What it has set aside.
    pub diverged: Vec<Diverged>,
}

/// A bearer token for this node's API and page. It ends when the node restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Login {
    pub token: String,
    pub valid_seconds: u64,
}
