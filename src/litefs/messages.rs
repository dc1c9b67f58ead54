//! The messages that nodes send each other about LiteFS: one method of the mesh, JSON both ways.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::node::Litefs;
use super::positions::Positions;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::LeaseChange;
use litefs_py_mesh::{CallError, Endpoint, Json};

/// The one call of this crate. The type of the answer, `T`, depends on the request.
pub type LitefsCall<T = ()> = Endpoint<90, Json<Request>, Json<T>>;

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
    pub(super) async fn ask<T: Serialize + DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        within: Duration,
    ) -> Result<T, CallError> {
        LitefsCall::call(&self.mesh, node, request, within).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_that_of_earlier_versions() {
        <LitefsCall>::assert_wire(90, br#""Hello""#, b"null");
        LitefsCall::<Result<NodeId, RemoteError>>::assert_wire(
            90,
            br#"{"HandOver":{"to":2,"asked":"a","within_ms":5}}"#,
            br#"{"Err":"no"}"#,
        );
    }
}
