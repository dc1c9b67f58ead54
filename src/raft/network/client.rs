//! Implements openraft's network traits, and so sends Raft's messages to the other nodes.
//!
//! Entries go over one stream per node, with several requests in flight ([`super::append_sender`]). Heartbeats, votes
//! and the rest are separate calls, so that they never wait behind entries. A snapshot has a stream of its own. The
//! *witness*, the third voter of a two-node cluster, gets no messages: the local [`Proxy`] answers for it.
//!
//! openraft assumes that no disk goes back in time, but machines do get restored from older copies. So the leader
//! compares the [`History`] of its log with a follower's before it replicates, and corrects the votes in the answers.
//!
//! # Rules
//! - **A disputed term ends.** A leader steps down when a follower knows another leader of its term, and a node skips a
//!   term in which it has forgotten its own candidacy. Without it, a restored node votes a second time in one term, and
//!   the node that has followed the first leader refuses the second one forever.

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
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;

use super::append_sender;
use super::pace::Pacer;
use super::shortcut::ProbeShortcut;
use crate::compaction::Pins;
use crate::endpoints::{AppendCall, PreVoteCall, TransferCall, VoteCall};
use crate::group::joining::Joining;
use crate::history::History;
use crate::links::{LinkError, Links, Stream};
use crate::log::Log;
use crate::snapshot::{SnapshotData, send_snapshot};
use crate::spare_streams::SpareStreams;
use crate::transfer_progress::DatabaseTransfers;
use crate::types::{Member, Types, Vote, entry_id};
use crate::wire::{
    WireAppend, WireAppended, WireTransfer, WireTransferred, WireVote, WireVoteRequest,
    WireVoteResponse, rpc_error,
};
use crate::witness::Proxy;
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

/// The answer to a heartbeat may come this long after the next one was due. Otherwise a distant node would complete no
/// quorum.
const HEARTBEAT_PATIENCE: Duration = Duration::from_secs(1);

/// Limits how often the warning is logged: a node whose disk is full refuses every snapshot.
static FAILED_SNAPSHOTS: LogThrottle = LogThrottle::new();

/// The factory from which openraft gets its [`Client`]s, with all that they share.
#[derive(Clone)]
pub struct Network {
    pub id: NodeId,
    pub links: Arc<dyn Links>,
    /// Streams for entries that were opened ahead of an election.
    pub spare_streams: Arc<SpareStreams>,
    pub log: Log,
    pub history: Arc<History>,
    /// Says whether this node may stand for election.
    pub joining: Arc<Joining>,
    /// Batches the entries for followers on which nobody waits.
    pub pacer: Arc<Pacer>,
    /// Keeps the entries after a snapshot in the log while that snapshot is being sent.
    pub pins: Arc<Pins>,
    pub transfers: Arc<DatabaseTransfers>,
    pub proxy: Arc<Proxy>,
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
    to: u64,
    purpose: ClientPurpose,
    votes: PeerVotes,
    network: Network,
    /// The stream for entries, while it is idle between two calls of `stream_append`.
    stream: Option<Stream>,
    /// Speeds up the search for the end of the follower's log on a new stream.
    shortcut: ProbeShortcut,
    /// The proxy that answers in place of the network, if `to` is the witness.
    proxy: Option<Arc<Proxy>>,
}

impl Network {
    fn client(&self, to: u64, member: &Member, purpose: ClientPurpose) -> Client {
        Client {
            to,
            purpose,
            votes: PeerVotes { own_id: self.id.0, peer: to, log: self.log.clone() },
            network: self.clone(),
            stream: None,
            shortcut: ProbeShortcut::default(),
            proxy: member.is_witness().then(|| Arc::clone(&self.proxy)),
        }
    }
}

impl Client {
    /// Returns an answer that makes this leader step down, for a follower that knows another leader of this term and will
    /// never follow. The follower's own answer does not do that, because openraft ignores a vote that it cannot order
    /// (`update_vote` in `engine/handler/vote_handler/mod.rs`, 0.10.2).
    async fn end_disputed_term(&self, own: WireVote) -> Result<WireAppended, LinkError> {
        // A follower with another history has to halt first, or else it could win the next election.
        self.network.history.compare(NodeId(self.to), own).await?;
        tracing::warn!(
            node = self.to,
            term = own.term,
            "a node knows another leader of this term, so this leader steps down; was a machine restored?"
        );
        Ok(WireAppended::HigherVote(self.votes.after(own.term)))
    }

    /// Fails if this node must not campaign: it is recovering a lost log, has halted, or lacks a commit that it has
    /// heard of.
    fn check_candidacy(&self, request: &VoteRequest<Types>) -> Result<(), RPCError<Types>> {
        let last = request.last_log_id.as_ref().map(entry_id);
        self.network.joining.may_elect(last).map_err(|error| rpc_error(&error))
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
            return proxy.check(self.to).map(|()| Ok(last));
        }
        let heartbeat = WireAppend::from_openraft(&request);
        let timeout = option.hard_ttl() + HEARTBEAT_PATIENCE;
        let answer =
            AppendCall::call(&*self.network.links, NodeId(self.to), &heartbeat, timeout).await;
        let answer = match answer {
            Ok(WireAppended::HigherVote(rival)) if rival.is_rival_of(heartbeat.vote) => {
                self.end_disputed_term(heartbeat.vote).await
            }
            answer => answer,
        };
        let result = answer.and_then(|answer| answer.result(request.prev_log_id, last));
        result.map(|result| self.votes.correct_append(result)).map_err(|error| rpc_error(&error))
    }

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
            return stream_append_sequential(self, input, option);
        }
        if let Some(proxy) = self.proxy.clone() {
            return Box::pin(std::future::ready(Ok(proxy.acknowledge_all(self.to, input))));
        }
        let Self { to, votes, network, stream, shortcut, .. } = self;
        let Network { spare_streams, log, history, pacer, .. } = network;
        if stream.is_none() {
            *shortcut = ProbeShortcut::for_log(log);
        }
        let session =
            append_sender::session(spare_streams, history, pacer, *to, stream, shortcut, input);
        Box::pin(
            async move { Ok(session.await?.map_ok(|result| votes.correct_append(result)).boxed()) },
        )
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check_candidacy(&request)?;
        if let Some(proxy) = &self.proxy {
            return proxy.grant(self.to, &request);
        }
        let request = WireVoteRequest::from_openraft(&request);
        let answer =
            VoteCall::call(&*self.network.links, NodeId(self.to), &request, option.hard_ttl());
        answer
            .await
            .map(|answer| self.votes.correct_response(answer))
            .map_err(|error| rpc_error(&error))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.check_candidacy(&request)?;
        if let Some(proxy) = &self.proxy {
            return proxy.grant(self.to, &request);
        }
        let request = WireVoteRequest::from_openraft(&request);
        let answer =
            PreVoteCall::call(&*self.network.links, NodeId(self.to), &request, option.hard_ttl());
        answer
            .await
            .map(|answer| self.votes.correct_response(answer))
            .map_err(|error| rpc_error(&error))
    }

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
        let Network { links, history, pins, transfers, .. } = &self.network;
        let pin = pins.pin(snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index));
        let send = async {
            history.compare(NodeId(self.to), WireVote::from_openraft(&vote)).await?;
            let theirs = send_snapshot(&**links, transfers, self.to, &vote, snapshot).await?;
            if theirs == vote {
                // The follower needs the checksums of some entries that the snapshot replaces, for later comparisons.
                history.share_landmarks(NodeId(self.to)).await;
            }
            Ok::<_, LinkError>(theirs)
        };
        let mut cancel = std::pin::pin!(cancel);
        let outcome = tokio::select! {
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            outcome = send => outcome,
        };
        // The other node is about to ask for the entries after the snapshot.
        pin.release_later();
        match outcome {
            Ok(vote) => {
                transfers.note_success(Some(self.to));
                Ok(SnapshotResponse::new(self.votes.correct(WireVote::from_openraft(&vote)).vote()))
            }
            Err(error) => {
                if error.unreachable {
                    tracing::debug!(to = self.to, %error, "cannot reach a node that needs a snapshot");
                } else {
                    if let Some(others) = FAILED_SNAPSHOTS.may_log() {
                        tracing::warn!(to = self.to, %error, others, "could not send a snapshot");
                    }
                    // Each attempt reads the checksums of all databases, and may send gigabytes.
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
            return Ok(WireTransferred::Ok.response());
        }
        let request = WireTransfer {
            from: WireVote::from_openraft(request.from_leader()),
            to: *request.to_node_id(),
            last: request.last_log_id().map(entry_id),
        };
        let answer =
            TransferCall::call(&*self.network.links, NodeId(self.to), &request, option.hard_ttl());
        answer.await.map(WireTransferred::response).map_err(|error| rpc_error(&error))
    }

    fn backoff(&self) -> Option<Backoff> {
        if self.proxy.is_some() {
            // The proxy pauses by itself, and only while it is stopped.
            return Some(Backoff::new(std::iter::repeat(Duration::ZERO)));
        }
        let longest = *RETRY_DELAYS.last().unwrap_or(&Duration::from_millis(100));
        Some(Backoff::new(RETRY_DELAYS.into_iter().chain(std::iter::repeat(longest))))
    }
}

/// Corrects the votes in a peer's answers that only a restored disk can cause.
///
/// The peer may have voted for this node in a term that this node has forgotten. openraft would adopt that vote and go
/// on campaigning or leading in the earlier term (`update_internal_server_state` in
/// `engine/handler/vote_handler/mod.rs`, 0.10.2).
pub struct PeerVotes {
    pub own_id: u64,
    pub peer: u64,
    pub log: Log,
}

impl PeerVotes {
    /// Returns a vote that makes this node a follower in the term after `term`. It elects nobody, because each
    /// candidate has to ask for its votes.
    pub fn after(&self, term: u64) -> WireVote {
        WireVote { term: term + 1, node: self.peer, committed: false }
    }

    /// Returns the peer's vote, or one of the next term if the peer's is for a candidacy that this node has forgotten.
    pub fn correct(&self, theirs: WireVote) -> WireVote {
        let is_forgotten =
            theirs.node == self.own_id && self.log.vote().is_some_and(|own| own.term < theirs.term);
        if is_forgotten { self.after(theirs.term) } else { theirs }
    }

    pub fn correct_response(&self, mut response: WireVoteResponse) -> VoteResponse<Types> {
        if !response.granted {
            response.vote = self.correct(response.vote);
        }
        response.response()
    }

    pub fn correct_append(&self, result: AppendResult<Types>) -> AppendResult<Types> {
        match result {
            Err(AppendError::HigherVote(vote)) => {
                Err(AppendError::HigherVote(self.correct(WireVote::from_openraft(&vote)).vote()))
            }
            result => result,
        }
    }
}
