//! What a node tells the others about itself without being asked.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use litefs_py_base::engine::DiskCondition;
use litefs_py_mesh::calls;

calls! {
    /// Sends this node's [`NodeInfo`], and gets the other's in return. A node uses it to announce its restart.
    pub StandingCall = 86: Json<Message> => Json<Message>;
}

/// The envelope in which a [`NodeInfo`] is sent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Message {
    /// `None` if the node only asks, or has not answered.
    pub standing: Option<Standing>,
    /// This is always empty, and is sent only because release 0.5.0 requires the field.
    #[serde(default)]
    pub settings: serde_json::Map<String, serde_json::Value>,
}

/// What a node can say about itself without waiting for its disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Standing {
    /// A digest of each setting that has to be equal on all nodes.
    pub digests: BTreeMap<String, String>,
    /// Whether its mount holds ordinary files too.
    pub has_files: bool,
    #[serde(rename = "successor")]
    pub restart: Restart,
    /// `None` if the file system does not report its size.
    pub room: Option<Room>,
    pub disk: DiskCondition,
}

/// Whether a next daemon can resume the node's applications when this one ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restart {
    /// The node has no fd store.
    Impossible,
    Possible,
    /// The daemon is restarting now.
    Announced,
}

/// How much room a node's disk has for ordinary files.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Room {
    /// The tree may grow to this size before the node's disk is down to its reserve.
    pub tree_bytes_max: u64,
    /// Something other than files has used up most of the reserve.
    pub is_exhausted: bool,
}
