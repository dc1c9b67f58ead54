//! The progress of databases that are being sent from node to node, for the API.

use super::engine::EmbeddedEngine;
use litefs_py_base::engine::{SnapshotProgress, SnapshotStage};
use litefs_py_raft::{DatabaseTransfer, Stage};

impl EmbeddedEngine {
    /// The progress of the databases that this node is receiving or sending as part of a Raft snapshot.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        let progress = |transfer: DatabaseTransfer| SnapshotProgress {
            database: transfer.database,
            node: self.name_of(transfer.node),
            stage: match transfer.stage {
                Stage::Comparing => SnapshotStage::Comparing,
                Stage::Sending => SnapshotStage::Sending,
                Stage::Receiving => SnapshotStage::Receiving,
                Stage::Installing => SnapshotStage::Installing,
            },
            bytes: transfer.of,
            done: transfer.done,
            there_before: transfer.before,
            running_ms: u64::try_from(transfer.since.as_millis()).unwrap_or(u64::MAX),
        };
        self.raft.transfers().into_iter().map(progress).collect()
    }
}
