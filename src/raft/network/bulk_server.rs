//! Serves the streams on which another node sends a snapshot, or asks for a database or a large transaction's file.

use openraft::type_config::alias::SnapshotOf;

use super::server::Services;
use crate::links::{LinkError, Stream};
use crate::log::staged::StagedName;
use crate::snapshot::messages::Request;
use crate::snapshot::transfer::receive;
use crate::snapshot::{SnapshotData, database, receive_snapshot};
use crate::types::{SnapshotMeta, Types, Vote, log_id};
use crate::wire::{WireMeta, WireVote};
use litefs_py_mesh::LogThrottle;

/// Limits a log line: a node with a bad connection breaks off one transfer after the other.
static FAILED_TRANSFERS: LogThrottle = LogThrottle::new();

impl Services {
    /// Serves a stream for a snapshot, a database or a staged file.
    pub async fn serve_transfer(&self, from: u64, stream: Stream) {
        if let Err(error) = self.transfer(from, stream).await
            && let Some(others) = FAILED_TRANSFERS.may_log()
        {
            tracing::warn!(from, %error, others, "a transfer failed");
        }
    }

    /// Reads the request that opens a transfer stream, and carries it out.
    async fn transfer(&self, from: u64, mut stream: Stream) -> Result<(), LinkError> {
        match receive(&mut *stream.receiver, "a request").await? {
            Request::Snapshot { vote, meta } => {
                self.check_append_or_halt(from, vote, meta.applied)?;
                let install = |data| self.install(vote, meta, data);
                let received = receive_snapshot(&self.inbox, from, stream, install).await;
                received.inspect_err(|error| self.health.note_failure(error.to_string()))
            }
            Request::Database(wanted) => database::send(&self.inbox, from, wanted, stream).await,
            // These two variants of an earlier protocol hold an empty enum, so they cannot be decoded.
            Request::LtxSnapshot(retired) | Request::LtxDatabase(retired) => match retired {},
            Request::Staged { sha256, len } => {
                self.staged.send(StagedName { sha256, len }, stream).await
            }
        }
    }

    /// Hands a complete snapshot to openraft, and returns this node's vote afterwards.
    async fn install(
        &self,
        vote: WireVote,
        meta: WireMeta,
        data: SnapshotData,
    ) -> Result<Vote, LinkError> {
        let link_error = |error: &dyn std::fmt::Display| LinkError::new(error.to_string());
        // The check is repeated, because the transfer may have taken hours.
        self.check_append_or_halt(vote.node, vote, meta.applied)?;
        let last_membership = meta.membership().map_err(|error| link_error(&error))?;
        let meta = SnapshotMeta { last_log_id: meta.applied.map(log_id), last_membership };
        let snapshot = SnapshotOf::<Types, SnapshotData> { meta, snapshot: data };
        let installed = self.raft()?.install_full_snapshot(vote.into_openraft(), snapshot).await;
        Ok(installed.map_err(|error| link_error(&error))?.vote)
    }
}
