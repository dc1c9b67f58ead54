//! Answers openraft in the place of the witness, a third voter that stores no data and gets no Raft messages.
//!
//! The network client passes everything that is addressed to the witness to the [`Proxy`]. While this node has borrowed
//! the witness's vote, the proxy is started, and grants votes and acknowledges entries, so that this node is a quorum
//! by itself. Otherwise the proxy is stopped, and answers like a node that is down.
//!
//! # Rules
//! - **The proxy acknowledges only what its own node has synced.** A leader sends entries before it has synced them.
//!   Without the rule, node B and the proxy of node A could be the quorum for an entry that is not on A's disk. A could
//!   then lose its power and that entry, and elect itself with the borrowed vote while B is away.
//! - **The witness does not hold back the compaction of the log.** A stopped proxy fails each request within a moment,
//!   and the compaction does not wait for the witness. Otherwise the log would fill the disk.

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

/// A stopped proxy waits this long to be started before it fails a request. It has to wait, because openraft retries at
/// once. It must not wait forever, because openraft purges no entry while a request for it is in flight (`try_purge_log`
/// in `engine/handler/replication_handler/mod.rs`, 0.10.2).
const STOPPED_PAUSE: Duration = Duration::from_millis(250);

/// The local stand-in for the witness. Its methods take the voter id to which openraft has addressed a request.
pub struct WitnessProxy {
    /// The id of the witness whose vote this node casts, or `None` while the proxy is stopped.
    voter: watch::Sender<Option<NodeId>>,
    log: Log,
}

fn stopped() -> Unreachable<Types> {
    Unreachable::new(&LinkError::new("this node does not hold the witness's vote"))
}

impl WitnessProxy {
    pub fn new(log: Log) -> Arc<Self> {
        Arc::new(Self { voter: watch::Sender::default(), log })
    }

    /// The id of the witness whose vote this node casts, or `None` while the proxy is stopped.
    pub fn borrowed_voter_id(&self) -> Option<NodeId> {
        *self.voter.borrow()
    }

    pub fn start(&self, voter: NodeId) {
        self.voter.send_replace(Some(voter));
    }

    pub fn stop(&self) {
        self.voter.send_replace(None);
    }

    /// Waits until this node next borrows the vote, and starts the proxy.
    pub async fn next_loan(&self) {
        let mut voter = self.voter.subscribe();
        while voter.changed().await.is_ok() {
            if voter.borrow_and_update().is_some() {
                return;
            }
        }
    }

    /// Succeeds if the proxy is running for this voter.
    pub fn check_borrowed(&self, voter: u64) -> Result<(), RPCError<Types>> {
        if self.borrowed_voter_id() == Some(NodeId(voter)) { Ok(()) } else { Err(stopped().into()) }
    }

    /// Succeeds as soon as the proxy runs for this voter, and fails if it does not within [`STOPPED_PAUSE`].
    async fn wait_until_started(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        let mut running_for = self.voter.subscribe();
        let started = async { running_for.wait_for(|id| *id == Some(NodeId(voter))).await.is_ok() };
        timeout(STOPPED_PAUSE, started).await.map(drop).map_err(|_| stopped())
    }

    /// Grants a request for a vote or a pre-vote, if the proxy is running.
    pub fn grant_vote(
        &self,
        voter: u64,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check_borrowed(voter)?;
        let (last_entry, is_granted) = (None, true);
        Ok(VoteResponse::new(request.vote, last_entry, is_granted))
    }

    /// Acknowledges a snapshot without sending it anywhere. There is no need to wait for the disk, because a snapshot
    /// has only entries that this node has synced.
    pub async fn acknowledge_snapshot(&self, voter: u64) -> Result<(), Unreachable<Types>> {
        self.wait_until_started(voter).await
    }

    /// Acknowledges these append requests one by one. The stream of answers ends after the last request, or after the
    /// first error.
    pub fn acknowledge_all(
        self: Arc<Self>,
        voter: u64,
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> BoxStream<'static, Result<AppendResult<Types>, RPCError<Types>>> {
        // Yields one answer, and the state for the next one. That state is `None` after an error, which ends the stream.
        let next_answer = move |state: Option<(Arc<Self>, _)>| async move {
            let (proxy, mut requests) = state?;
            // Taking a request makes openraft read its entries from the log, so a stopped proxy takes none.
            let answer = match proxy.wait_until_started(voter).await {
                Ok(()) => {
                    let request = StreamExt::next(&mut requests).await?;
                    proxy.acknowledge(voter, request).await
                }
                Err(error) => Err(error.into()),
            };
            let next_state = answer.is_ok().then_some((proxy, requests));
            // The inner result would be a refusal by the follower, and the proxy never refuses.
            Some((answer.map(Ok), next_state))
        };
        unfold(Some((self, requests)), next_answer).boxed()
    }

    /// Waits until this node has synced the entries of a request, and returns the last one as acknowledged.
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
        // The proxy may have been stopped during the wait.
        self.check_borrowed(voter).map(|()| last)
    }
}
