//! Answers openraft in the place of the witness, a third voter that stores no data and gets no Raft messages.
//!
//! The network client passes everything that is addressed to the witness to the [`Proxy`]. While this node has borrowed
//! the witness's vote, the proxy is started, and grants votes and acknowledges entries, so that this node is a quorum
//! by itself. Otherwise the proxy is stopped, and answers like a node that is down.
//!
//! # Rules
//! - **The proxy acknowledges only what its own node has synced.** Without it, node B and the proxy of node A commit an
//!   entry, A loses its power and that entry, and A elects itself while B is away.
//! - **The log is not kept for the witness.** A stopped proxy fails within a moment, and compaction ignores the witness.
//!   Without it, the log fills the disk.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, unfold};
use futures::{Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult, VoteRequest, VoteResponse};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::links::LinkError;
use crate::log::Log;
use crate::types::{LogId, Types};
use litefs_py_base::NodeId;

/// A stopped proxy fails a request after this time, or the log would fill the disk. openraft retries at once, and
/// purges no entry that is in flight (`try_purge_log` in `engine/handler/replication_handler/mod.rs`, 0.10.2).
const STOPPED_PAUSE: Duration = Duration::from_millis(250);

/// The local stand-in for the witness. Its methods take the voter id to which openraft has addressed a request.
pub struct Proxy {
    /// The id of the witness whose vote this node casts, or `None` while the proxy is stopped.
    voter: watch::Sender<Option<NodeId>>,
    log: Log,
}

fn stopped() -> Unreachable<Types> {
    Unreachable::new(&LinkError::new("this node does not hold the witness's vote"))
}

impl Proxy {
    pub fn new(log: Log) -> Arc<Self> {
        Arc::new(Self { voter: watch::Sender::default(), log })
    }

    pub fn voter(&self) -> Option<NodeId> {
        *self.voter.borrow()
    }

    pub fn start(&self, voter: NodeId) {
        self.voter.send_replace(Some(voter));
    }

    pub fn stop(&self) {
        self.voter.send_replace(None);
    }

    /// Waits until the proxy is next started.
    pub async fn next_start(&self) {
        let mut voter = self.voter.subscribe();
        while voter.changed().await.is_ok() && voter.borrow_and_update().is_none() {}
    }

    /// Succeeds if the proxy is running for this voter.
    pub fn check(&self, voter: u64) -> Result<(), RPCError<Types>> {
        if self.voter() == Some(NodeId(voter)) { Ok(()) } else { Err(stopped().into()) }
    }

    /// Waits up to [`STOPPED_PAUSE`] for the proxy to run for this voter.
    async fn wait_briefly(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        let mut now = self.voter.subscribe();
        let started = async { now.wait_for(|now| *now == Some(NodeId(voter))).await.is_ok() };
        timeout(STOPPED_PAUSE, started).await.map(drop).map_err(|_| stopped())
    }

    /// Grants a request for a vote or a pre-vote, if the proxy is running.
    pub fn grant(
        &self,
        voter: u64,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check(voter).map(|()| VoteResponse::new(request.vote, None, true))
    }

    /// Acknowledges a snapshot without sending it. It has only entries that this node has synced, so a crash loses none
    /// that are acknowledged here.
    pub async fn acknowledge_snapshot(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        self.wait_briefly(voter).await
    }

    /// Returns the answers to these append requests, up to the first error.
    pub fn acknowledge_all(
        self: Arc<Self>,
        voter: u64,
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> BoxStream<'static, Result<AppendResult<Types>, RPCError<Types>>> {
        let next = move |state: Option<(Arc<Self>, _)>| async move {
            let (proxy, mut requests) = state?;
            // Asking for a request makes openraft read the log, so a stopped proxy does not ask.
            let answer = match proxy.wait_briefly(voter).await {
                Ok(()) => proxy.acknowledge(voter, StreamExt::next(&mut requests).await?).await,
                Err(error) => Err(error.into()),
            };
            let state = answer.is_ok().then_some((proxy, requests));
            Some((answer.map(Ok), state))
        };
        unfold(Some((self, requests)), next).boxed()
    }

    async fn acknowledge(
        &self,
        voter: u64,
        request: AppendEntriesRequest<Types>,
    ) -> Result<Option<LogId>, RPCError<Types>> {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        if let Some(last) = last {
            cov_mark::hit!(proxy_waits_for_the_disk);
            // A leader sends entries before it has synced them. If the proxy acknowledged those, a power cut could lose a
            // committed entry.
            self.log.wait_flushed(last.index).await.map_err(|error| Unreachable::new(&error))?;
        }
        self.check(voter).map(|()| last)
    }
}
