//! Answers the calls of other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::task::JoinError;

use super::client::ClientError;
use super::data::litefs_checksum_at;
use super::messages::{
    ChangeCall, Check, CheckCall, CompareCall, HandOverCall, Handover, LITEFS_METHOD, RemoteError,
    RenewCall, StatusCall,
};
use super::node::Litefs;
use super::positions::{Comparison, Positions, compare};
use super::timing;
use litefs_py_base::{NodeId, Position};
use litefs_py_logic::cluster::LeaseChange;
use litefs_py_mesh::{Call, HandlerError, Json, RpcHandler};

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
    /// Answers another node.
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
                let done = self.hand_over(to, Some(asked), Duration::from_millis(within_ms)).await;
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
            let compare_one = |(name, at): (String, Position)| {
                let ours = status.positions.get(&name).copied();
                let then = litefs_checksum_at(&directory, &name, at.txid);
                let stand = compare(at, ours, then);
                (name, stand)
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
