//! One attempt of this node to become the Raft leader, and its answers to the attempts of others.
//!
//! [`Elections`] decides when this node campaigns, ahead of openraft's own timer. [`Elections::campaign`] first
//! holds a *pre-vote* (Raft dissertation §9.6), and then starts openraft's election. [`Elections::answer_pre_vote`] is
//! the voter's side. A [`CoreState`] is a reading of openraft's state: this node's `vote`, and its `last_contact`, the
//! time when it last voted or heard from its leader.
//!
//! A voter normally refuses during its *lease*, the time after a heartbeat in which it stays with its leader. A
//! candidate that knows that the leader's process is dead marks its request as a `transfer` of leadership (§4.2.3),
//! which voters grant despite the lease.
//!
//! Two fields of `Elections` keep two nodes that campaign at the same time from splitting the vote:
//!
//! - `concessions` counts the pre-votes that this node has granted to better candidates: those with a later log, or
//!   else a lower id. If it grows during this node's own pre-vote, this node leaves the election to that candidate.
//! - `candidacy` is locked for writing while this node's own election is under way, and the node grants no pre-vote
//!   then. Otherwise the other node would begin an election too, and vote for itself before this node's request
//!   arrives.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, timeout, timeout_at};

use super::Elections;
use crate::RaftError;
use crate::endpoints::PreVoteCall;
use crate::group::view::CoreState;
use crate::state_machine::Raft;
use crate::wire::{WireVote, WireVoteRequest, WireVoteResponse};
use litefs_py_base::NodeId;
use litefs_py_mesh::Call;

/// How long a voter may take to answer a pre-vote, and this node's disk to store its own vote.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of this node's pre-vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreVote {
    Won,
    Refused,
    /// Nobody has refused, but too few voters have answered.
    NoQuorum,
}

impl Elections {
    /// Holds a pre-vote and then perhaps an election. `core` is openraft's present state. Returns when the attempt is
    /// decided, or when the voters have had time to answer.
    pub(super) async fn campaign(&self, raft: &Raft, core: &CoreState) -> Result<(), RaftError> {
        let began = Instant::now();
        let concessions_before = self.concessions.load(Ordering::Relaxed);
        let pre_vote = self.pre_vote(core).await;
        let core_after = CoreState::read(raft).await?;
        if !self.should_hold_election(pre_vote, core, &core_after) {
            return Ok(());
        }
        let _candidacy = self.candidacy.write().await;
        let has_conceded = self.concessions.load(Ordering::Relaxed) != concessions_before;
        if has_conceded {
            return Ok(());
        }
        self.start_election(raft, core_after.vote).await?;
        if pre_vote == PreVote::Won {
            let mut server = raft.server_metrics();
            let decided = server.wait_until(|now| now.state != ServerState::Candidate);
            // So far, this attempt has taken one round trip and one sync. The voters' answers take the same again, so
            // twice that time is ample.
            let round_trip_and_sync = began.elapsed();
            let _ = timeout(round_trip_and_sync * 2, decided).await;
        }
        Ok(())
    }

    /// Decides from the outcome of the pre-vote, and from openraft's state before and after it.
    fn should_hold_election(
        &self,
        pre_vote: PreVote,
        before: &CoreState,
        after: &CoreState,
    ) -> bool {
        let is_leader_dead = self.leader_known_dead_for(after).is_some();
        match pre_vote {
            // If the leader was heard during the pre-vote, it is alive, and the election is cancelled. That does not
            // hold for a leader that is known to be dead, whose last messages may be read after the news of its death.
            PreVote::Won => after.last_contact == before.last_contact || is_leader_dead,
            PreVote::Refused => false,
            // The election cannot be won. After a death it is held all the same, because it begins a term without a
            // leader. Until then, this node would go on reporting the dead node as its leader.
            PreVote::NoQuorum => is_leader_dead,
        }
    }

    /// Asks whether a quorum would vote for this node.
    async fn pre_vote(&self, core: &CoreState) -> PreVote {
        let is_leader_dead = self.leader_known_dead_for(core).is_some();
        let vote = WireVote { term: core.vote.term + 1, node: self.id, committed: false };
        let request = WireVoteRequest { vote, last: self.log.last(), transfer: is_leader_dead };
        // Gives the voter and whether it agrees, or `None` if the call fails.
        let ask = async |voter: NodeId| {
            let call = PreVoteCall::call(&*self.links, voter, &request, ANSWER_TIMEOUT);
            Some((voter, call.await.ok()?.granted))
        };
        // The *witness*, the third voter of a two-node cluster, is never asked. A node can borrow its vote instead, which
        // then counts towards the quorum already.
        let quorum = core.quorum(self.witness_proxy.borrowed_voter_id());
        let mut agreed = BTreeSet::from([NodeId(self.id)]);
        let mut answers: FuturesUnordered<_> =
            quorum.voters().difference(&agreed).copied().map(ask).collect();
        let mut deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut failure = PreVote::NoQuorum;
        while !quorum.is_met(|node| agreed.contains(&node)) {
            let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await else {
                // The time is up, or all calls have ended.
                return failure;
            };
            match answer {
                Some((voter, true)) => _ = agreed.insert(voter),
                // A voter that refuses may agree in a moment, when its lease ends. So this attempt is cut short, instead
                // of waiting long for a dead leader's answer.
                Some((_, false)) => {
                    deadline = deadline.min(Instant::now() + self.timers.heartbeat);
                    failure = PreVote::Refused;
                }
                None => {}
            }
        }
        // A node does not elect itself if it has heard of a commit that its own log lacks.
        if self.participation.check_may_vote_for(request.last).is_ok() {
            PreVote::Won
        } else {
            PreVote::Refused
        }
    }

    /// Makes openraft begin a new term after that of `last_vote`. Returns when this node has stored its new vote.
    async fn start_election(&self, raft: &Raft, last_vote: WireVote) -> Result<(), RaftError> {
        let started = if last_vote.committed {
            // A committed vote means that this node follows a leader, and openraft's own long timer then still forbids an
            // election. Only a transfer of leadership overrides that, so this node sends one to itself.
            let request = TransferLeaderRequest::new(last_vote.into_openraft(), self.id, None);
            raft.handle_transfer_leader(request).await.map(drop)
        } else {
            raft.trigger().elect(false).await
        };
        started.map_err(|error| RaftError::Stopped(error.to_string()))?;
        let mut server = raft.server_metrics();
        let stored = server.wait_until(|now| now.vote.leader_id.term > last_vote.term);
        // The next attempt follows in any case.
        let _ = timeout(ANSWER_TIMEOUT, stored).await;
        Ok(())
    }

    /// Answers another node's pre-vote.
    pub async fn answer_pre_vote(
        &self,
        raft: &Raft,
        request: &WireVoteRequest,
    ) -> Result<WireVoteResponse, RaftError> {
        let core = CoreState::read(raft).await?;
        let last = self.log.last();
        let claims_leader_is_dead = request.transfer && request.vote.term > core.vote.term;
        let is_free = claims_leader_is_dead || self.has_no_leader(raft, &core);
        // The lock is kept to the end, so that no election of this node begins before the concession is counted.
        let candidacy_lock = self.candidacy.try_read();
        let is_in_own_election = candidacy_lock.is_err();
        let granted = is_free && !is_in_own_election && request.last >= last;
        let is_better_candidate = request.last > last || request.vote.node < self.id;
        if granted && is_better_candidate {
            self.concessions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(WireVoteResponse { vote: core.vote, last, granted })
    }
}
