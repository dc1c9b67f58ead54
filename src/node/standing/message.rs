//! The message that two nodes exchange, in JSON. The answer has the same form as the request.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use litefs_py_base::NodeId;
use litefs_py_base::engine::DiskCondition;
use litefs_py_mesh::{CallError, Endpoint, Json, Transport};

/// Here are my standing and the cluster's settings; answer with yours. Earlier versions do not know this call.
pub type StandingCall = Endpoint<86, Json<Message>, Json<Message>>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Message {
    /// `None`: the node is starting, and only asks.
    pub standing: Option<Standing>,
    pub settings: BTreeMap<String, Setting>,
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
    /// Version 0.2.0 does not report this.
    pub disk: Option<DiskCondition>,
    /// How many bytes of blocks it lacks. Only version 0.2.0 reads this.
    #[serde(default)]
    pub missing_block_bytes: u64,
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

/// The last change of a setting that was made for all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Null means that the change was reverted.
    pub value: Value,
    /// A time in milliseconds, always above that of the previous version, and the node that made the change. The higher
    /// version wins.
    pub version: (u64, NodeId),
}

pub enum NoAnswer {
    EarlierVersion,
    Failed,
}

impl Message {
    pub async fn exchange(
        &self,
        transport: &impl Transport<Error = CallError>,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Self, NoAnswer> {
        StandingCall::call(transport, node, self, timeout).await.map_err(|error| match error {
            CallError::UnknownMethod { .. } => NoAnswer::EarlierVersion,
            _ => NoAnswer::Failed,
        })
    }
}
