//! What a node tells the others about itself without being asked.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use litefs_py_base::engine::DiskCondition;
use litefs_py_mesh::calls;

calls! {
    /// Here is my standing; answer with yours. It announces a restart.
    pub StandingCall = 86: Json<Message> => Json<Message>;
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Message {
    /// `None`: the node only asks.
    pub standing: Option<Standing>,
    /// It is always empty. Release 0.5.0 requires the field.
    #[serde(default)]
    pub settings: serde_json::Map<String, serde_json::Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Standing {
    /// A digest of each setting that has to be equal on all nodes.
    pub digests: BTreeMap<String, String>,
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

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Room {
    /// The tree may grow to this size before the node's disk is down to its reserve.
    pub tree_bytes_max: u64,
    /// Something other than files has used up most of the reserve.
    pub is_exhausted: bool,
}
