//! The changes of the cluster's settings, as they are stored and sent to other nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use litefs_py_base::NodeId;

pub type Settings = BTreeMap<String, Setting>;

/// The last change of a setting that was made for all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Null means that the change was reverted.
    pub(super) value: Value,
    /// A time in milliseconds, always above that of the previous version, and the node that made the change. The higher
    /// version wins.
    pub(super) version: (u64, NodeId),
}
