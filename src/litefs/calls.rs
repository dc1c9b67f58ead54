//! The remote procedure calls (RPCs) between the daemons of a cluster that runs LiteFS, and their handler.
//!
//! LiteFS has one *primary*, which takes all writes: the node whose Consul-style session holds the *lease*. The lease is
//! stored in the daemons' Raft log. So calls about the lease go to the Raft *leader*, and calls about data go to the
//! primary, which may be another node. All calls share one method number of the mesh (the TLS connections between the
//! nodes), and a JSON tag tells them apart. The `impl RpcHandler for Litefs` below answers them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use super::client::ClientError;
use super::data::litefs_checksum_at;
use super::node::Litefs;
use super::positions::{Comparison, LitefsStatus, Positions, compare};
use super::timing;
use litefs_py_base::engine::Copy;
use litefs_py_base::{NodeId, Position};
use litefs_py_logic::cluster::{ChangeRefusal, LeaseChange};
use litefs_py_mesh::{Call, HandlerError, Json, RpcHandler, calls};

/// The method number that all calls of this crate share.
pub const LITEFS_METHOD: u8 = ChangeCall::NUMBER;

// Each line reads: name = method number: request type as "JSON tag" => answer type.
calls! {
    /// To the leader: change the lease.
    pub ChangeCall = 90: Json<LeaseChange> as "Change" => Json<Result<(), ChangeRefusal>>;
    /// To the leader: does this session still hold the lease?
    pub RenewCall = 90: Json<Renewal> as "Renew" => Json<bool>;
    /// To any node: report the status of your LiteFS.
    pub StatusCall = 90: Json<()> as "Standing" => Json<LitefsStatus>;
    /// To the primary: compare these positions (each database's last transaction id and checksum) with your own.
    pub CompareCall = 90: Json<Positions> as "Compare" => Json<BTreeMap<String, Comparison>>;
    /// To any node: read your copy of a database, and verify its checksum. `Copy` is the result, and not Rust's trait.
    pub CheckCall = 90: Json<Check> as "Check" => Json<Copy>;
    /// To the primary: hand the lease over, and answer with the new primary.
    pub HandOverCall = 90: Json<Handover> as "HandOver" => Json<Result<NodeId, RemoteError>>;
}

/// The request of a [`RenewCall`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Renewal {
    pub session: String,
}

/// The request of a [`CheckCall`], with the time that the check may take.
#[derive(Debug, Serialize, Deserialize)]
pub struct Check {
    pub database: String,
    pub within_ms: u64,
}

/// The request of a [`HandOverCall`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The next primary. `None` lets the present primary choose it.
    pub to: Option<NodeId>,
    /// Who requested the switchover.
    pub asked: String,
    /// How long the handover may block writers.
    pub within_ms: u64,
}

/// The error in the answer to a [`HandOverCall`]. It is sent as plain text.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct RemoteError(pub String);

/// How long LiteFS may take to report its status for another node. After that, its files are read instead.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long LiteFS may take to report its status for a comparison, which its files cannot replace.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request of another node was not answered. Its text is sent to that node.
#[derive(Debug, thiserror::Error)]
enum AnswerError {
    #[error("a node may acquire or end the lease only for itself")]
    OtherNode,
    #[error("this node is not primary")]
    NotPrimary,
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Litefs {
    /// Dispatches a request of the node `from` by its tag, and returns the encoded answer. The methods that end in `_here`
    /// do the work on this node, and forward nothing.
    async fn answer(self: &Arc<Self>, from: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        match Json::tag(request) {
            ChangeCall::TAG => {
                let change = ChangeCall::read_request(request)?;
                if let LeaseChange::Acquire { node, .. } | LeaseChange::End { node, .. } = &change
                    && *node != from
                {
                    return Err(HandlerError::failed(AnswerError::OtherNode));
                }
                let outcome = self.propose_here(change).await;
                ChangeCall::write_answer(&outcome.map_err(HandlerError::failed)?)
            }
            RenewCall::TAG => {
                let session = RenewCall::read_request(request)?.session;
                let holds = self.renew_here(&session, timing::answer(self.settings.ttl)).await;
                RenewCall::write_answer(&holds.map_err(HandlerError::failed)?)
            }
            StatusCall::TAG => StatusCall::write_answer(&self.current_status(STATUS_TIMEOUT).await),
            CompareCall::TAG => {
                let compared = self.compare(CompareCall::read_request(request)?).await;
                CompareCall::write_answer(&compared.map_err(HandlerError::failed)?)
            }
            CheckCall::TAG => {
                let Check { database, within_ms } = CheckCall::read_request(request)?;
                let copy = self.check_here(&database, Duration::from_millis(within_ms)).await;
                CheckCall::write_answer(&copy)
            }
            HandOverCall::TAG => {
                let Handover { to, asked, within_ms } = HandOverCall::read_request(request)?;
                let done = self
                    .switch_over_as_primary(to, Some(asked), Duration::from_millis(within_ms))
                    .await;
                HandOverCall::write_answer(&done.map_err(|error| RemoteError(error.to_string())))
            }
            _ => Err(HandlerError::UnknownTag(LITEFS_METHOD)),
        }
    }

    /// Compares another node's databases with those of this node, which must be primary: the
    /// databases of a replica may be about to be overwritten themselves.
    async fn compare(
        &self,
        theirs: Positions,
    ) -> Result<BTreeMap<String, Comparison>, AnswerError> {
        let status = self.client.status(COMPARE_TIMEOUT).await?;
        if !status.primary {
            return Err(AnswerError::NotPrimary);
        }
        let directory = self.settings.directory.clone();
        let compared = tokio::task::spawn_blocking(move || {
            let compare_one = |(name, their_position): (String, Position)| {
                let ours = status.positions.get(&name).copied();
                // If the other node is merely behind, our history has its checksum at its last transaction.
                let ours_at_their_txid = litefs_checksum_at(&directory, &name, their_position.txid);
                (name, compare(their_position, ours, ours_at_their_txid))
            };
            theirs.into_iter().map(compare_one).collect()
        });
        Ok(compared.await?)
    }
}

impl RpcHandler for Litefs {
    fn call(
        &self,
        from: NodeId,
        _method: u8,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move {
            let this = self.this().ok_or_else(|| HandlerError::failed("the node is stopping"))?;
            this.answer(from, &request).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged() {
        let change = br#"{"Change":{"Identify":{"cluster_id":"c"}}}"#;
        ChangeCall::assert_wire(90, change, br#"{"Err":"LeaseHeld"}"#);
        RenewCall::assert_wire(90, br#"{"Renew":{"session":"s"}}"#, b"true");
        let status = concat!(
            r#"{"running":true,"primary":false,"attached_to":"a","litefs_id":"1","#,
            r#""cluster_id":"c","positions":{},"tenure":2}"#
        );
        StatusCall::assert_wire(90, br#""Standing""#, status.as_bytes());
        CompareCall::assert_wire(90, br#"{"Compare":{}}"#, br#"{"a.db":"Follows"}"#);
        let check = br#"{"Check":{"database":"a.db","within_ms":5}}"#;
        CheckCall::assert_wire(90, check, br#"{"state":"missing"}"#);
        let handover = br#"{"HandOver":{"to":2,"asked":"a","within_ms":5}}"#;
        HandOverCall::assert_wire(90, handover, br#"{"Err":"no"}"#);
    }
}
