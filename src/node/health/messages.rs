//! The messages in which nodes tell each other about their health, in JSON.
//!
//! Each node long-polls each other one with a [`HealthCall`]. A member's [`Health`] has two halves: the [`NodeInfo`],
//! which it knows without waiting for its disk, and the [`Condition`], which it has to measure. The *stamp* is a hash
//! of both. A poll sends the stamp of the last answer, and the member holds the poll until its stamp is another.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::safety::{Condition, UnknownBecause};
use litefs_py_base::engine::DiskCondition;
use litefs_py_logic::cluster::Fingerprint;
use litefs_py_mesh::calls;

calls! {
    /// Asks a node for its health.
    pub HealthCall = 92: Json<HealthRequest> => Json<HealthResponse>;
}

/// How long a node holds a long poll while its health does not change. It then answers, to show that it is alive.
pub const HOLD_TIME: Duration = Duration::from_secs(4);

/// The stamp counts a node's capacity in steps of this size, so that small changes do not end a long poll.
const CAPACITY_STEP_BYTES: u64 = 256 << 10;

/// When and how thoroughly a node is to answer with its health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthRequest {
    /// Answer at once.
    Now,
    /// Answer when the health no longer has this stamp, or after [`HOLD_TIME`].
    #[serde(rename = "Change")]
    WaitForChange(u64),
    /// Run a self-test first: catch up with the log, write to the disk, make the witness write, and read the backup's
    /// targets.
    #[serde(rename = "Exercise")]
    SelfTest,
}

/// The response to a [`HealthCall`]. The fields beside `health` change all the time, so each response has them.
#[derive(Debug, Serialize, Deserialize)]
pub struct HealthResponse {
    /// `None` if the health still has the stamp of the request.
    pub health: Option<Health>,
    pub stamp: u64,
    /// How long the node has taken to answer.
    pub held_ms: u64,
    /// How long a sync of its disk takes.
    pub sync_ms: u64,
    /// The time by the node's clock, in milliseconds since 1970.
    pub unix_ms: i64,
    /// The time by the clock of the witness, if the cluster has one that votes. That is the third voter of two nodes.
    pub witness_unix_ms: Option<i64>,
    /// Its last log entry, with a digest of its databases at that entry.
    #[serde(rename = "data")]
    pub fingerprint: Fingerprint,
}

/// The part of a node's health that is sent only when it has changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Health {
    #[serde(rename = "message")]
    pub envelope: NodeInfoMessage,
    pub condition: Result<Condition, UnknownBecause>,
}

impl Health {
    /// Hashes the health, without the figures that change all the time. Only the node that has made a stamp compares
    /// it, so the hash need not be stable between releases.
    pub fn stamp(&self) -> u64 {
        let mut health = self.clone();
        if let Some(NodeInfo { capacity, disk, .. }) = &mut health.envelope.info {
            if let Some(capacity) = capacity {
                capacity.tree_bytes_max /= CAPACITY_STEP_BYTES;
            }
            disk.sync_ms = 0;
        }
        let mut hasher = DefaultHasher::new();
        // These types have no value that JSON refuses.
        hasher.write(&serde_json::to_vec(&health).unwrap_or_default());
        hasher.finish()
    }
}

calls! {
    /// Sends this node's [`NodeInfo`], and gets the other's in return. A node uses it to announce its restart.
    pub NodeInfoCall = 86: Json<NodeInfoMessage> => Json<NodeInfoMessage>;
}

/// The envelope in which a [`NodeInfo`] is sent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeInfoMessage {
    /// The sender's facts. `None` if the node only asks.
    #[serde(rename = "standing")]
    pub info: Option<NodeInfo>,
    /// This is always empty, and is sent only because release 0.5.0 requires the field.
    #[serde(default)]
    pub settings: serde_json::Map<String, serde_json::Value>,
}

/// What a node can say about itself without waiting for its disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeInfo {
    /// A digest of each setting that has to be equal on all nodes.
    pub digests: BTreeMap<String, String>,
    /// Whether its mount holds ordinary files too.
    pub has_files: bool,
    #[serde(rename = "successor")]
    pub restart: RestartSupport,
    /// `None` if the file system does not report its size.
    #[serde(rename = "room")]
    pub capacity: Option<Capacity>,
    pub disk: DiskCondition,
}

/// Whether a next daemon can resume the node's applications when this one ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartSupport {
    /// The node cannot keep its mount open between two daemons, because it has no file descriptor store of systemd.
    Impossible,
    /// A next daemon could resume them, but none is announced.
    Possible,
    /// The daemon is restarting now.
    Announced,
}

/// How much room a node's disk has for ordinary files.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Capacity {
    /// The internal database that stores the ordinary files (the *tree*) may grow to this size, before the node's disk is
    /// down to the reserve that it keeps free.
    pub tree_bytes_max: u64,
    /// Something other than files has used up most of the reserve.
    pub is_exhausted: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(change: fn(&mut NodeInfo, &mut Condition)) -> u64 {
        let mut info = NodeInfo {
            digests: BTreeMap::new(),
            has_files: true,
            restart: RestartSupport::Possible,
            capacity: Some(Capacity { tree_bytes_max: 1 << 30, is_exhausted: false }),
            disk: DiskCondition { sync_ms: 3, fault: None },
        };
        let mut condition = Condition::default();
        change(&mut info, &mut condition);
        let envelope = NodeInfoMessage { info: Some(info), ..NodeInfoMessage::default() };
        Health { envelope, condition: Ok(condition) }.stamp()
    }

    #[test]
    fn a_fault_is_news_and_noise_is_not() {
        let usual = stamp(|_, _| {});
        assert_eq!(usual, stamp(|it, _| it.disk.sync_ms = 9));
        assert_eq!(usual, stamp(|it, _| it.capacity.as_mut().unwrap().tree_bytes_max += 4096));
        assert_ne!(usual, stamp(|it, _| it.capacity.as_mut().unwrap().tree_bytes_max -= 1 << 20));
        assert_ne!(usual, stamp(|it, _| it.disk.fault = Some("full".into())));
        assert_ne!(usual, stamp(|_, it| it.blocks.missing_bytes = 1));
    }
}
