//! Answers openraft in the witness's place: with success while this node holds the vote, and otherwise as a node that is down.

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

/// Rule 100: a stopped proxy fails after this time, or the log would fill the disk. openraft retries at once, and
/// purges no entry that is in flight (`try_purge_log` in `engine/handler/replication_handler/mod.rs`, 0.10.2).
const STOPPED_PAUSE: Duration = Duration::from_millis(250);

pub struct Proxy {
    /// The witness whose vote this node casts.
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

    pub async fn next_start(&self) {
        let mut voter = self.voter.subscribe();
        while voter.changed().await.is_ok() && voter.borrow_and_update().is_none() {}
    }

    pub fn check(&self, voter: u64) -> Result<(), RPCError<Types>> {
        if self.voter() == Some(NodeId(voter)) { Ok(()) } else { Err(stopped().into()) }
    }

    async fn wait_briefly(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        let mut now = self.voter.subscribe();
        let started = async { now.wait_for(|now| *now == Some(NodeId(voter))).await.is_ok() };
        timeout(STOPPED_PAUSE, started).await.map(drop).map_err(|_| stopped())
    }

    pub fn grant(
        &self,
        voter: u64,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check(voter).map(|()| VoteResponse::new(request.vote, None, true))
    }

    /// Rule 10: a snapshot has only entries that this node has synced, so a crash loses none that are acknowledged
    /// here.
    pub async fn acknowledge_snapshot(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        self.wait_briefly(voter).await
    }

    /// The answers to these requests, up to the first error.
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
            // Rule 89: a leader sends entries before it has synced them. If the proxy acknowledged those, a power cut
            // could lose a committed entry.
            self.log.wait_flushed(last.index).await.map_err(|error| Unreachable::new(&error))?;
        }
        self.check(voter).map(|()| last)
    }
}
