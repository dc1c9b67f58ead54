//! Answers the Raft calls of the other nodes, and passes their streams on to `append_receiver` and `bulk_server`.
//!
//! The *mesh*, which is the set of TLS connections between the nodes, passes calls and streams to the [`RaftHandlers`].
//! Each call goes to [`Services::answer`]. Heartbeats, votes and transfers of the leadership are checked there, and
//! then handed to openraft. The other calls are this project's own, and are described at their branches.
//!
//! The checks cover three cases that openraft assumes never happen:
//!
//! - This node has lost its log, and with it the memory of its votes. It is then *joining*: it accepts no entries before
//!   it has asked the others for their terms, and does not vote before it has caught up.
//! - A leader was restored from an older copy, and its log contradicts entries that this node knows to be committed.
//!   That is a *fork*, and this node halts until the operator has chosen one of the two histories.
//! - A restored node has voted twice in one term, so that the term has two leaders. They are *rivals*.
//!
//! The *witness* is a third machine without data, whose vote one node of a two-node cluster can borrow to commit alone.
//! [`Services::check_joiner`] refuses a joining node that may have done so.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use super::append_receiver::serve_appends;
use super::pace::Pacer;
use super::replication_health::ReplicationHealth;
use crate::blocking::blocking;
use crate::endpoints::{
    FindingCall, HeartbeatCall, JoiningCall, LeadershipTransferCall, PreVoteCall, ReadIndexCall,
    SampleCall, VoteCall,
};
use crate::group::elections::Elections;
use crate::group::joining::{Participation, halted};
use crate::group::read_index::ReadIndex;
use crate::group::view::CoreState;
use crate::history::halt::Halt;
use crate::history::{Finding, ForkDetector};
use crate::links::{LinkError, Stream};
use crate::log::Log;
use crate::snapshot::pages::Inbox;
use crate::snapshot::staged::StagedTransfer;
use crate::state_machine::Raft;
use crate::types::log_id;
use crate::wire::{
    WireAppend, WireAppended, WireTransferred, WireVote, WireVoteRequest, WireVoteResponse,
};
use crate::witness::{WitnessLink, WitnessProxy};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_mesh::{Call, Connection, HandlerError, Purpose, RpcHandler, StreamHandler};

/// Passes the calls and streams that arrive over the mesh to the code that serves them.
#[derive(Clone)]
pub struct RaftHandlers {
    pub(crate) services: Arc<Services>,
}

impl RaftHandlers {
    /// Serves a stream that another node opened, over any network, until it ends.
    pub fn serve(&self, from: NodeId, purpose: Purpose, stream: Stream) -> BoxFuture<'_, ()> {
        match purpose {
            Purpose::Raft => Box::pin(serve_appends(&self.services, from.0, stream)),
            // Only `Bulk` is expected here. `serve_transfer` refuses a stream that does not begin with its request.
            Purpose::Bulk
            | Purpose::Rpc
            | Purpose::Litefs
            | Purpose::Application
            | Purpose::Blocks => Box::pin(self.services.serve_transfer(from.0, stream)),
        }
    }

    /// The handler for streams of [`Purpose::Raft`], which carry log entries.
    pub fn raft(&self) -> Arc<dyn StreamHandler> {
        Arc::new(AppendStreams(Arc::clone(&self.services)))
    }

    /// The handler for streams of [`Purpose::Bulk`], which carry snapshots, databases and large transactions.
    pub fn bulk(&self) -> Arc<dyn StreamHandler> {
        Arc::new(BulkStreams(Arc::clone(&self.services)))
    }
}

impl RpcHandler for RaftHandlers {
    fn call(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move { self.services.answer(from.0, method, &request).await })
    }
}

struct AppendStreams(Arc<Services>);

impl StreamHandler for AppendStreams {
    fn accept(&self, from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move { serve_appends(&self.0, from.0, connection.into()).await })
    }
}

struct BulkStreams(Arc<Services>);

impl StreamHandler for BulkStreams {
    fn accept(&self, from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.0.serve_transfer(from.0, connection.into()).await })
    }
}

/// The leader must find out within this time whether it still has a quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of the node that are needed to answer the other nodes.
pub struct Services {
    /// Set once openraft runs. Until then callers get an error and try again.
    pub raft: OnceLock<Raft>,
    /// Says whether this node may vote and accept entries. It may not while it is joining, or after a halt.
    pub participation: Arc<Participation>,
    /// This node's election timer, and its lease: the time after a heartbeat in which it votes for no other leader.
    pub elections: Arc<Elections>,
    pub log: Log,
    /// Describes this node's log to a leader that checks it for a fork.
    pub fork_detector: Arc<ForkDetector>,
    /// Stores the reason for a halt, so that the node does not start again.
    pub halt_file: Halt,
    /// Serves and fetches the files of transactions that are too large for a log entry.
    pub staged: StagedTransfer,
    /// Receives the databases of a snapshot.
    pub inbox: Inbox,
    /// Remembers the leader's commit index and the last failure of replication, for health checks.
    pub health: ReplicationHealth,
    /// On the leader: batches the entries for a follower, as long as no program waits for that follower.
    pub pacer: Arc<Pacer>,
    /// On the leader: confirms with a quorum that it still leads, for linearizable reads.
    pub read_index: ReadIndex,
    /// Casts the witness's vote while this node has borrowed it.
    pub witness_proxy: Arc<WitnessProxy>,
    /// The connection to the witness.
    pub witness: WitnessLink,
}

impl Services {
    pub(super) fn raft(&self) -> Result<&Raft, LinkError> {
        self.raft.get().ok_or_else(|| LinkError::new("this node is still starting"))
    }

    /// Fails unless this node may accept a heartbeat, entries or a snapshot from the leader with this `vote`.
    ///
    /// `entries` are the ids of entries in that leader's log. If one of them contradicts a committed entry of this node,
    /// this also halts the node, so that it never serves a mixture of two histories.
    pub(super) fn check_append_or_halt(
        &self,
        from: u64,
        vote: WireVote,
        entries: impl IntoIterator<Item = EntryId>,
    ) -> Result<(), LinkError> {
        check_sender(from, vote)?;
        self.participation.may_append(vote.term)?;
        if self.rival_of(vote).is_some() {
            return Err(LinkError::new("this node knows another leader of that term"));
        }
        let Some(fork) = self.log.find_fork(vote.term, entries) else { return Ok(()) };
        self.halt_at_fork(self.raft()?, from, fork.index);
        Err(halted())
    }

    /// Returns this node's stored vote, if that names another leader for the term of `vote`. The sender of `vote` has to
    /// hear of its rival and step down, or this node would refuse it forever.
    ///
    /// openraft's own check misses one case: the rival is this node itself, before a restart (`enable_leader_restore` in
    /// `config/config.rs`, 0.10.2).
    fn rival_of(&self, vote: WireVote) -> Option<WireVote> {
        self.log.vote().filter(|stored| stored.is_rival_of(vote))
    }

    /// Notes the commit index that a leader has reported, which may be beyond this node's log.
    pub(super) fn note_committed(&self, committed: Option<EntryId>) {
        self.participation.note_committed(committed);
        self.health.note_committed(committed);
    }

    /// Stops taking part in the group because of a fork at `index`, and writes the reason down for the operator.
    fn halt_at_fork(&self, raft: &Raft, leader: u64, index: u64) {
        let is_first_halt = self.participation.halt();
        if !is_first_halt {
            return;
        }
        // Switches off openraft's own elections.
        raft.runtime_config().elect(false);
        let members = Arc::clone(&raft.metrics().borrow_watched().membership_config);
        let name_of = |id: u64| match members.membership().get_node(&id) {
            Some(member) => member.name.clone(),
            None => format!("node {id}"),
        };
        self.halt_file.record(&name_of(*raft.node_id()), &name_of(leader), index);
    }

    /// Acts on what the leader reports about the two logs. Either it has found a fork, and this node halts. Or it sends
    /// *landmarks*: the checksums of some entries that a snapshot has replaced, by which a later fork is recognised.
    async fn handle_finding(
        &self,
        raft: &Raft,
        leader: u64,
        finding: Finding,
    ) -> std::io::Result<()> {
        match finding {
            Finding::Fork { index } => {
                self.halt_at_fork(raft, leader, index);
                Ok(())
            }
            Finding::Landmarks(marks) => {
                let fork_detector = Arc::clone(&self.fork_detector);
                blocking(move || {
                    fork_detector.landmarks.store(marks);
                    Ok(())
                })
                .await
            }
        }
    }

    /// Fails unless this node may vote for the candidate. It votes only for candidates that it can reach, because its
    /// applications could not write if it could not reach the leader.
    fn check_candidate(&self, from: u64, request: &WireVoteRequest) -> Result<(), LinkError> {
        check_sender(from, request.vote)?;
        self.participation.check_may_vote_for(request.last)?;
        // `links` are the node's connections to the others. This check only borrows them from `staged`.
        let links = &self.staged.links;
        if links.reaches(from) {
            return Ok(());
        }
        Err(LinkError::new("no vote: this node cannot reach the candidate at its address"))
    }

    /// Fails if `joiner`, a node that has lost its log, may have held the witness's vote. It may then have committed
    /// entries that this node lacks. If this node helped it to join, the cluster would silently continue without those
    /// entries.
    async fn check_joiner(&self, raft: &Raft, joiner: u64) -> Result<(), HandlerError> {
        let witness_id = CoreState::read(raft).await.map_err(HandlerError::failed)?.witness;
        // The joiner cannot hold the vote if the cluster has no witness, or if this node holds it.
        if witness_id.is_none() || witness_id == self.witness_proxy.borrowed_voter_id() {
            return Ok(());
        }
        // The witness's record has the id under which it votes (`voter`), and the node that has borrowed that vote
        // (`holder`). The witness gets a new id each time that it is made a voter. A record with another id does not
        // show who has held the present vote, so the joiner is refused in that case too.
        let record = self.witness.read_record().await.map_err(HandlerError::failed)?.record;
        if record.voter == witness_id && record.holder != Some(NodeId(joiner)) {
            return Ok(());
        }
        Err(HandlerError::failed("the node without a log may have held the witness's vote"))
    }

    /// Decodes a call of node `from` by its method number, and returns the encoded answer.
    pub async fn answer(
        &self,
        from: u64,
        method: u8,
        request: &[u8],
    ) -> Result<Bytes, HandlerError> {
        let raft = self.raft().map_err(HandlerError::failed)?;
        match method {
            HeartbeatCall::NUMBER => {
                let heartbeat = HeartbeatCall::read_request(request)?;
                HeartbeatCall::write_answer(&self.answer_heartbeat(raft, from, heartbeat).await?)
            }
            VoteCall::NUMBER => {
                let mut request = VoteCall::read_request(request)?;
                self.check_candidate(from, &request).map_err(HandlerError::failed)?;
                // openraft refuses to vote while its own lease for the last leader runs, which is set to seconds. The
                // shorter lease of `elections` is meant to decide. So once that has ended, the request is marked as a
                // transfer of leadership, for which openraft ignores its lease.
                let core = CoreState::read(raft).await.map_err(HandlerError::failed)?;
                request.transfer |= self.elections.has_no_leader(raft, &core);
                let response = raft
                    .vote(request.into_openraft(core.vote))
                    .await
                    .map_err(HandlerError::failed)?;
                VoteCall::write_answer(&WireVoteResponse::from_openraft(&response))
            }
            PreVoteCall::NUMBER => {
                let request = PreVoteCall::read_request(request)?;
                self.check_candidate(from, &request).map_err(HandlerError::failed)?;
                let response = self.elections.answer_pre_vote(raft, &request).await;
                PreVoteCall::write_answer(&response.map_err(HandlerError::failed)?)
            }
            // The leader hands its leadership over to another node.
            LeadershipTransferCall::NUMBER => {
                let request = LeadershipTransferCall::read_request(request)?;
                check_sender(from, request.from).map_err(HandlerError::failed)?;
                self.participation.may_vote().map_err(HandlerError::failed)?;
                let request = TransferLeaderRequest::new(
                    request.from.into_openraft(),
                    request.to,
                    request.last.map(log_id),
                );
                let response =
                    raft.handle_transfer_leader(request).await.map_err(HandlerError::failed)?;
                LeadershipTransferCall::write_answer(&WireTransferred::from_openraft(&response))
            }
            // A follower asks this leader for the entry that a linearizable read has to wait for.
            ReadIndexCall::NUMBER => {
                // The follower will wait for that entry next, so nothing is held back from it for a batch.
                self.pacer.expedite(from, tokio::time::Instant::now());
                let read = self.read_index.read(raft, &self.witness_proxy);
                let in_time = tokio::time::timeout(READ_INDEX_TIMEOUT, read).await;
                let index = in_time.map_err(|_| HandlerError::failed("no quorum answered"))?;
                ReadIndexCall::write_answer(&index.map_err(HandlerError::failed)?)
            }
            // A joining node asks for this node's term and last entry.
            JoiningCall::NUMBER => {
                self.check_joiner(raft, from).await?;
                JoiningCall::write_answer(&self.participation.join_status(&self.log))
            }
            // The leader asks for the checksums of some entries, to look for a fork.
            SampleCall::NUMBER => SampleCall::write_answer(&self.fork_detector.sample()),
            FindingCall::NUMBER => {
                let finding = FindingCall::read_request(request)?;
                self.handle_finding(raft, from, finding).await.map_err(HandlerError::failed)?;
                FindingCall::write_answer(&())
            }
            _ => Err(HandlerError::UnknownMethod(method)),
        }
    }

    /// Passes a heartbeat of the leader `from` to openraft, and notes its arrival for the election timer.
    async fn answer_heartbeat(
        &self,
        raft: &Raft,
        from: u64,
        heartbeat: WireAppend,
    ) -> Result<WireAppended, HandlerError> {
        // For a rival, `check_append_or_halt` would merely return an error. This answer names the rival instead, so
        // that the sender steps down.
        if let Some(rival) = self.rival_of(heartbeat.vote) {
            return Ok(WireAppended::HigherVote(rival));
        }
        let no_entries = std::iter::empty();
        self.check_append_or_halt(from, heartbeat.vote, no_entries)
            .map_err(HandlerError::failed)?;
        self.note_committed(heartbeat.commit);
        if !heartbeat.entries.is_empty() {
            return Err(HandlerError::failed(
                "a call cannot have entries; they come over a stream",
            ));
        }
        let vote = heartbeat.vote;
        let arrived = tokio::time::Instant::now();
        let request = heartbeat.into_openraft().map_err(HandlerError::failed)?;
        let result = raft.append_entries(request).await.map_err(HandlerError::failed)?;
        let answer = WireAppended::from_openraft(&result);
        // The election timer adapts to the gaps between the heartbeats of the present leader. Those of a leader that has
        // been replaced are not counted.
        if !matches!(answer, WireAppended::HigherVote(_)) {
            self.elections.timers.note_heartbeat(vote, arrived);
        }
        Ok(answer)
    }
}

/// Checks that a node campaigns or leads only in its own name.
fn check_sender(from: u64, vote: WireVote) -> Result<(), LinkError> {
    if vote.node == from {
        return Ok(());
    }
    Err(LinkError::new(format!("node {from} sent a request in the name of node {}", vote.node)))
}
