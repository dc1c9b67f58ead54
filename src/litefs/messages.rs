//! The messages that nodes send each other about LiteFS: one method of the mesh, JSON both ways.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::node::Litefs;
use super::positions::Positions;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::LeaseChange;
use litefs_py_mesh::CallError;

/// The number of the method in the mesh.
pub const METHOD: u8 = 90;

/// A request. `answers` says what each of them returns.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Checks whether the node supports leases.
    Hello,
    /// Asks the leader to change the lease.
    Change(LeaseChange),
    /// Asks the leader to confirm a session.
    Renew { session: String },
    /// Asks for the status of the node's LiteFS.
    Standing,
    /// Asks the primary to compare these positions with its own.
    Compare(Positions),
    /// Asks the node to read and check its copy of a database.
    Check { database: String, within_ms: u64 },
    /// Asks the primary to hand the lease over. `asked` says who requested the switchover.
    HandOver { to: Option<NodeId>, asked: String, within_ms: u64 },
}

/// The error in the answer to [`Request::HandOver`]. It is sent as plain text.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct RemoteError(pub String);

impl Litefs {
    /// Sends a request to another node.
    ///
    /// # Errors
    /// The node cannot be reached, did not answer in time, or refused.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        within: Duration,
    ) -> Result<T, CallError> {
        let unreadable =
            |error: serde_json::Error| CallError::Unreadable { node, why: error.to_string() };
        let request = serde_json::to_vec(request).map_err(unreadable)?;
        let answer = self.mesh.call(node, METHOD, request.into(), within).await?;
        serde_json::from_slice(&answer).map_err(unreadable)
    }
}
