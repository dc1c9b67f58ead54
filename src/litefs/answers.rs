//! Answers the requests of other nodes ([`Request`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinError;

use super::client::ClientError;
use super::data::litefs_checksum_at;
use super::error::LeaseError;
use super::messages::{LitefsCall, RemoteError, Request};
use super::node::Litefs;
use super::positions::{Comparison, Positions, compare};
use super::timing;
use litefs_py_base::{NodeId, Position};
use litefs_py_logic::cluster::LeaseChange;
use litefs_py_mesh::{HandlerError, RpcHandler};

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
    Encoding(#[from] HandlerError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Litefs {
    /// Answers another node.
    async fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: Request,
    ) -> Result<Bytes, AnswerError> {
        match request {
            Request::Hello => json(&()),
            Request::Change(change) => {
                if let LeaseChange::Acquire { node, .. } | LeaseChange::End { node, .. } = &change
                    && *node != from
                {
                    return Err(AnswerError::OtherNode);
                }
                json(&self.propose_here(change).await?)
            }
            Request::Renew { session } => {
                let within = timing::answer(self.settings.ttl);
                json(&self.renew_here(&session, within).await?)
            }
            Request::Standing => json(&self.current_status(STATUS_TIMEOUT).await),
            Request::Compare(positions) => json(&self.compare(positions).await?),
            Request::Check { database, within_ms } => {
                json(&self.check_here(&database, Duration::from_millis(within_ms)).await)
            }
            Request::HandOver { to, asked, within_ms } => {
                let within = Duration::from_millis(within_ms);
                let done = self.hand_over(to, Some(asked), within).await;
                json(&done.map_err(|error| RemoteError(error.to_string())))
            }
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

fn json<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, AnswerError> {
    Ok(LitefsCall::write_answer(value)?)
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
            let request = <LitefsCall>::read_request(&request)?;
            this.answer(from, request).await.map_err(HandlerError::failed)
        })
    }
}
