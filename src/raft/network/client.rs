//! Implements openraft's network traits, and so sends Raft's messages to the other nodes.
//!
//! Entries go over one stream per node, with several requests in flight ([`super::append_sender`]). Heartbeats, votes
//! and the rest are separate calls, so that they never wait behind entries. A snapshot has a stream of its own. The
//! *witness*, the third voter of a two-node cluster, gets no messages: the local [`WitnessProxy`] answers for it.
//!
//! openraft assumes that no disk goes back in time, but machines do get restored from older copies. A restored node has
//! forgotten entries and votes, and this file handles three consequences:
//! - The node may lead with a log that lacks committed entries. So a leader calls [`ForkDetector::compare`] before it sends
//!   entries or a snapshot. If the logs contradict each other, that call makes the follower halt, and fails.
//! - The node may vote a second time in one term, so that the term has two leaders ([`Client::end_disputed_term`]).
//! - The node may be told of a vote for itself, in a term in which it no longer knows that it was a candidate
//!   ([`VoteCorrector`]).
//!
//! # Rules
//! - **A disputed term ends.** A leader steps down when a follower knows another leader of its term, and a node skips a
//!   term in which it has forgotten its own candidacy. Otherwise a node that has followed the first leader of a term
//!   refuses the second leader of that term forever.
//! - **Late answers count.** A late answer to a heartbeat or a vote still counts, and the answer to a heartbeat does
//!   not wait for the disk. Otherwise a node that is 60 ms away would look healthy but never complete a quorum. And a
//!   large copy through a slow router would cost the leader its quorum, which stops the applications.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;

use super::append_sender;
use super::pace::Pacer;
use super::shortcut::ProbeShortcut;
use super::vote_corrector::VoteCorrector;
use crate::compaction::Pins;
use crate::endpoints::{HeartbeatCall, LeadershipTransferCall, PreVoteCall, VoteCall};
use crate::group::joining::Participation;
use crate::history::ForkDetector;
use crate::links::{LinkError, Links, Stream};
use crate::log::Log;
use crate::snapshot::{SnapshotData, send_snapshot};
use crate::spare_streams::SpareStreams;
use crate::transfer_progress::DatabaseTransfers;
use crate::types::{Member, Types, Vote, entry_id};
use crate::wire::{
    WireAppend, WireAppended, WireTransfer, WireTransferred, WireVote, WireVoteRequest, rpc_error,
};
use crate::witness::WitnessProxy;
use litefs_py_base::NodeId;
use litefs_py_mesh::{Call, LogThrottle};

/// The pauses before an unreachable node is tried again. They are short, because connecting is
/// cheap and a restarted node should catch up soon.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
];

/// The timeout of a heartbeat is this much longer than the one that openraft asks for. Otherwise the answers of a
/// distant node would always come too late to count for a quorum.
const HEARTBEAT_PATIENCE: Duration = Duration::from_secs(1);

/// Limits how often the warning is logged: a node whose disk is full refuses every snapshot.
static FAILED_SNAPSHOTS: LogThrottle = LogThrottle::new();

/// The factory from which openraft gets its [`Client`]s, with all that they share.
#[derive(Clone)]
pub struct Network {
    /// This node's id.
    pub id: NodeId,
    /// The connections to the other nodes.
    pub links: Arc<dyn Links>,
    /// Streams for entries that were opened ahead of an election.
    pub spare_streams: Arc<SpareStreams>,
    pub log: Log,
    /// Compares this node's log with a follower's.
    pub fork_detector: Arc<ForkDetector>,
    /// Says whether this node may stand for election.
    pub participation: Arc<Participation>,
    /// Batches the entries for a follower, as long as no program waits for that follower.
    pub pacer: Arc<Pacer>,
    /// Keeps the entries after a snapshot in the log while that snapshot is being sent.
    pub pins: Arc<Pins>,
    /// Tracks the progress and the failures of snapshots.
    pub transfers: Arc<DatabaseTransfers>,
    /// Answers in place of the witness.
    pub proxy: Arc<WitnessProxy>,
}

/// What openraft uses a client for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientPurpose {
    Entries,
    Heartbeats,
    Snapshots,
}

/// Sends to one other member, for one [`ClientPurpose`].
pub struct Client {
    /// The id of the other member.
    to: u64,
    purpose: ClientPurpose,
    /// Corrects the vote in each answer before openraft sees it.
    vote_corrector: VoteCorrector,
    network: Network,
    /// The stream for entries, while it is idle between two calls of `stream_append`.
    stream: Option<Stream>,
    /// A new leader searches for the end of the follower's log by bisection. This saves most of those round trips.
    shortcut: ProbeShortcut,
    /// The proxy that answers in place of the network, if `to` is the witness.
    proxy: Option<Arc<WitnessProxy>>,
}

impl Network {
    fn client(&self, to: u64, member: &Member, purpose: ClientPurpose) -> Client {
        Client {
            to,
            purpose,
            vote_corrector: VoteCorrector { own_id: self.id.0, peer: to, log: self.log.clone() },
            network: self.clone(),
            stream: None,
            shortcut: ProbeShortcut::default(),
            proxy: member.is_witness().then(|| Arc::clone(&self.proxy)),
        }
    }
}

impl Client {
    /// Handles a follower that knows another leader of this term, and so will never follow this one. Returns a made-up
    /// answer with a vote of the next term, which makes this leader step down.
    ///
    /// The follower's real answer would not do that. Its vote is neither higher nor lower than `own_vote`, and openraft
    /// ignores such a vote (`update_vote` in `engine/handler/vote_handler/mod.rs`, 0.10.2).
    async fn end_disputed_term(&self, own_vote: WireVote) -> Result<WireAppended, LinkError> {
        // If the follower's log contradicts this one, the follower has to halt first, or it could win the next election.
        self.network.fork_detector.compare(NodeId(self.to), own_vote).await?;
        tracing::warn!(
            node = self.to,
            term = own_vote.term,
            "a node knows another leader of this term, so this leader steps down; was a machine restored?"
        );
        Ok(WireAppended::HigherVote(self.vote_corrector.vote_of_next_term(own_vote.term)))
    }

    /// Fails if this node must not campaign: it is recovering a lost log, has halted, or lacks a commit that it has
    /// heard of.
    fn check_candidacy(&self, request: &VoteRequest<Types>) -> Result<(), RPCError<Types>> {
        let last = request.last_log_id.as_ref().map(entry_id);
        self.network.participation.check_may_vote_for(last).map_err(|error| rpc_error(&error))
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, member: &Member) -> Client {
        self.client(target, member, ClientPurpose::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> Client {
        self.client(target, member, ClientPurpose::Heartbeats)
    }

    async fn new_snapshot_client(&mut self, target: u64, member: &Member) -> Client {
        self.client(target, member, ClientPurpose::Snapshots)
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotData;

    /// Sends a heartbeat. Entries go through `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let last = request.last_log_id();
        if let Some(proxy) = &self.proxy {
            // The proxy acknowledges the heartbeat if this node has borrowed the witness's vote, and fails otherwise.
            return proxy.check_borrowed(self.to).map(|()| Ok(last));
        }
        let heartbeat = WireAppend::from_openraft(&request);
        let timeout = option.hard_ttl() + HEARTBEAT_PATIENCE;
        let answer =
            HeartbeatCall::call(&*self.network.links, NodeId(self.to), &heartbeat, timeout).await;
        let answer = match answer {
            Ok(WireAppended::HigherVote(rival)) if rival.is_rival_of(heartbeat.vote) => {
                self.end_disputed_term(heartbeat.vote).await
            }
            answer => answer,
        };
        // The outer result fails if the call has failed, and the inner one if the follower has refused the heartbeat.
        let result = answer.and_then(|answer| answer.result(request.prev_log_id, last));
        result
            .map(|result| self.vote_corrector.correct_append(result))
            .map_err(|error| rpc_error(&error))
    }

    /// Sends a series of append requests, and yields their answers in the same order.
    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        '_,
        Result<BoxStream<'_, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: futures::Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.purpose == ClientPurpose::Heartbeats {
            // This helper of openraft calls `append_entries` for each request.
            return stream_append_sequential(self, input, option);
        }
        if let Some(proxy) = self.proxy.clone() {
            return Box::pin(std::future::ready(Ok(proxy.acknowledge_all(self.to, input))));
        }
        let Self { to, vote_corrector, network, stream, shortcut, .. } = self;
        if stream.is_none() {
            // The session will open a new stream, on which the search for the end of the follower's log starts over.
            *shortcut = ProbeShortcut::for_log(&network.log);
        }
        let session = append_sender::session(network, *to, stream, shortcut, input);
        Box::pin(async move {
            Ok(session.await?.map_ok(|result| vote_corrector.correct_append(result)).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check_candidacy(&request)?;
        if let Some(proxy) = &self.proxy {
            return proxy.grant_vote(self.to, &request);
        }
        let request = WireVoteRequest::from_openraft(&request);
        let answer =
            VoteCall::call(&*self.network.links, NodeId(self.to), &request, option.hard_ttl());
        answer
            .await
            .map(|answer| self.vote_corrector.correct_response(answer))
            .map_err(|error| rpc_error(&error))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check_candidacy(&request)?;
        if let Some(proxy) = &self.proxy {
            return proxy.grant_vote(self.to, &request);
        }
        let request = WireVoteRequest::from_openraft(&request);
        let answer =
            PreVoteCall::call(&*self.network.links, NodeId(self.to), &request, option.hard_ttl());
        answer
            .await
            .map(|answer| self.vote_corrector.correct_response(answer))
            .map_err(|error| rpc_error(&error))
    }

    /// Sends a snapshot, and returns the receiver's vote once the snapshot is installed there. openraft completes
    /// `cancel` when it no longer wants the transfer.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        if let Some(proxy) = &self.proxy {
            proxy.acknowledge_snapshot(self.to).await?;
            return Ok(SnapshotResponse::new(vote));
        }

        // Send the snapshot. The pin keeps the entries after it from being purged meanwhile.
        let Network { links, fork_detector, pins, transfers, .. } = &self.network;
        let pin = pins.pin(snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index));
        let send = async {
            fork_detector.compare(NodeId(self.to), WireVote::from_openraft(&vote)).await?;
            let peer_vote = send_snapshot(&**links, transfers, self.to, &vote, snapshot).await?;
            if peer_vote == vote {
                // The follower has accepted this leader. It will never get the entries that the snapshot replaces, but
                // needs the *landmarks*, which are checksums of the log up to a few of them, for later comparisons of logs.
                fork_detector.share_landmarks(NodeId(self.to)).await;
            }
            Ok::<_, LinkError>(peer_vote)
        };
        let mut cancel = std::pin::pin!(cancel);
        let outcome = tokio::select! {
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            outcome = send => outcome,
        };
        // The pin stays a few seconds longer, because the follower needs the entries after the snapshot next.
        pin.release_later();

        match outcome {
            Ok(peer_vote) => {
                transfers.note_success(Some(self.to));
                let peer_vote = self.vote_corrector.correct(WireVote::from_openraft(&peer_vote));
                Ok(SnapshotResponse::new(peer_vote.into_openraft()))
            }
            Err(error) => {
                if error.unreachable {
                    tracing::debug!(to = self.to, %error, "cannot reach a node that needs a snapshot");
                } else {
                    if let Some(others) = FAILED_SNAPSHOTS.may_log() {
                        tracing::warn!(to = self.to, %error, others, "could not send a snapshot");
                    }
                    // openraft retries soon after this returns, and each attempt reads the checksums of all databases
                    // and may send gigabytes. So this waits here, for longer after each failure, unless it is cancelled.
                    let delay = transfers.note_failure(Some(self.to), error.to_string());
                    if let Ok(closed) = tokio::time::timeout(delay, cancel).await {
                        return Err(StreamingError::Closed(closed));
                    }
                }
                Err(StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        if self.proxy.is_some() {
            // The witness keeps no Raft state, so it need not hear of the transfer.
            return Ok(WireTransferred::Ok.into_openraft());
        }
        let request = WireTransfer {
            from: WireVote::from_openraft(request.from_leader()),
            to: *request.to_node_id(),
            last: request.last_log_id().map(entry_id),
        };
        let answer = LeadershipTransferCall::call(
            &*self.network.links,
            NodeId(self.to),
            &request,
            option.hard_ttl(),
        );
        answer.await.map(WireTransferred::into_openraft).map_err(|error| rpc_error(&error))
    }

    fn backoff(&self) -> Option<Backoff> {
        if self.proxy.is_some() {
            // A stopped proxy already waits before it fails a request, and a running one must be used without delay.
            return Some(Backoff::new(std::iter::repeat(Duration::ZERO)));
        }
        let longest = *RETRY_DELAYS.last().unwrap_or(&Duration::from_millis(100));
        Some(Backoff::new(RETRY_DELAYS.into_iter().chain(std::iter::repeat(longest))))
    }
}
