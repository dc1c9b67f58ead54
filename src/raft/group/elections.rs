//! Starts a Raft election when the leader's heartbeats stop, and answers the pre-votes of other candidates.
//!
//! An election is due in one of two ways:
//!
//! - **The leader is silent.** After each heartbeat, a follower grants its leader a *lease*, during which it votes for
//!   nobody else. When the lease and then a random election timeout have passed, the follower campaigns.
//! - **The leader is dead,** that is, its process is known to have ended. Nobody waits for the lease then. The
//!   survivors campaign in the order of their ids, [`STAGGER`] apart, and mark their requests as a transfer of
//!   leadership (Raft dissertation §4.2.3), which voters grant despite a lease. If the leader was not dead after all,
//!   that costs an election.
//!
//! A campaign is a pre-vote and then the election. Two measures keep two candidates from splitting the vote:
//!
//! - A node that grants a pre-vote to a better candidate during its own pre-vote gives up (`concessions`).
//! - A node whose own election is under way grants no pre-vote (`candidacy`).
//!
//! None of this bears on safety. An election is an ordinary one, which only a node with an up-to-date log wins, and
//! reads rely on no lease, so a replaced leader confirms none.
//!
//! openraft's own election timer is set so long that it does not fire first. Its timeout is fixed at the start, and a
//! leader whose quorum takes longer than that to answer refuses writes (`ensure_writable_leader_handler` in
//! `core/raft_core.rs`, 0.10.2). So a timeout that suits a LAN would stop a leader whose quorum is far away.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::joining::Participation;
use super::status::quorum_age;
use super::timers::Timers;
use super::view::CoreState;
use crate::RaftError;
use crate::config::RaftConfig;
use crate::endpoints::PreVoteCall;
use crate::links::Links;
use crate::log::Log;
use crate::spare_streams::SpareStreams;
use crate::state_machine::Raft;
use crate::wire::{WireVote, WireVoteRequest, WireVoteResponse};
use crate::witness::WitnessProxy;
use litefs_py_base::{NodeId, panics};
use litefs_py_mesh::Call;

/// How long a voter may take to answer a pre-vote, and this node's disk to store its own vote.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The survivors of a dead leader campaign this far apart, so that on a LAN only one of them has to.
const STAGGER: Duration = Duration::from_millis(20);

/// The outcome of this node's pre-vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreVote {
    Won,
    Refused,
    /// Nobody has refused, but too few voters have answered.
    NoQuorum,
}

/// The election timer of this node, and its side of other nodes' pre-votes.
pub struct Elections {
    id: u64,
    pub timers: Timers,
    /// The streams for entries that this node opens before it campaigns, so that it can lead without delay.
    pub spare_streams: Arc<SpareStreams>,
    links: Arc<dyn Links>,
    log: Log,
    /// Says whether this node may vote at all. It may not while it recovers a lost log.
    participation: Arc<Participation>,
    /// In a two-node cluster: casts the vote of the third voter, the witness, while this node has borrowed it.
    witness_proxy: Arc<WitnessProxy>,
    /// Whether this node must not campaign yet, because it has just started. [`Self::release`] ends that.
    is_held: AtomicBool,
    /// How many pre-votes this node has granted to better candidates, which have a longer log or a lower id. If this grows
    /// during its own pre-vote, this node leaves the election to that candidate.
    concessions: AtomicU64,
    /// Locked for writing while this node's own election is under way. It grants no pre-vote then. The other node would
    /// begin an election too, and vote for itself before this node's request arrives, which splits the vote.
    candidacy: RwLock<()>,
    /// The last leader whose process died, and when this node learned of that.
    dead_leader: watch::Sender<Option<(NodeId, Instant)>>,
}

impl Elections {
    /// With `is_held`, the node does not campaign before [`Self::release`].
    pub fn new(
        config: &RaftConfig,
        links: &Arc<dyn Links>,
        log: &Log,
        joining: &Arc<Participation>,
        witness_proxy: &Arc<WitnessProxy>,
        is_held: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: config.id.0,
            timers: Timers::new(config.heartbeat, config.election),
            spare_streams: SpareStreams::new(links),
            links: Arc::clone(links),
            log: log.clone(),
            participation: Arc::clone(joining),
            witness_proxy: Arc::clone(witness_proxy),
            is_held: AtomicBool::new(is_held),
            concessions: AtomicU64::new(0),
            candidacy: RwLock::default(),
            dead_leader: watch::Sender::default(),
        })
    }

    /// Starts the task that campaigns when that is due. It runs until Raft stops.
    pub fn start(self: &Arc<Self>, raft: &Raft) -> JoinHandle<()> {
        tokio::spawn(panics::watch_task(Arc::clone(self).watch_leader(raft.clone())))
    }

    /// Allows a node that was held to campaign.
    pub fn release(&self) {
        self.is_held.store(false, Ordering::Relaxed);
    }

    pub fn note_dead_leader(&self, leader: NodeId) {
        self.dead_leader.send_replace(Some((leader, Instant::now())));
    }

    /// How long this node has known that its leader is dead, or `None` if the leader is not known to be dead. A leader
    /// counts as alive again if a message from it arrives more than a lease after the news of its death.
    fn since_leader_died(&self, view: &CoreState) -> Option<Duration> {
        let (leader, learned_at) = (*self.dead_leader.borrow())?;
        let since_news = learned_at.elapsed();
        let last_message_after_news = since_news.saturating_sub(view.silence());
        let is_back = last_message_after_news >= self.lease(view);
        (view.follows(leader) && !is_back).then(|| learned_at.elapsed())
    }

    /// Campaigns whenever that is due. The first two branches cancel the present wait or attempt, so that the next one
    /// takes their news into account.
    async fn watch_leader(self: Arc<Self>, raft: Raft) {
        let mut dead_leader = self.dead_leader.subscribe();
        loop {
            tokio::select! {
                biased;
                // This node has borrowed the witness's vote, so it can win without the other node.
                () = self.witness_proxy.next_loan() => {}
                _ = dead_leader.changed() => {}
                attempt = self.campaign_when_due(&raft) => if attempt.is_err() { return },
            }
        }
    }

    /// Makes one attempt when it is due, and then pauses for an election timeout.
    async fn campaign_when_due(&self, raft: &Raft) -> Result<(), RaftError> {
        let election_timeout = self.timers.draw_election_timeout();
        let view = self.wait_until_due(raft, election_timeout).await?;
        self.campaign(raft, &view).await?;
        sleep(election_timeout).await;
        Ok(())
    }

    /// Waits until this node should campaign, and returns openraft's state at that moment.
    async fn wait_until_due(
        &self,
        raft: &Raft,
        election_timeout: Duration,
    ) -> Result<CoreState, RaftError> {
        loop {
            let view = CoreState::read(raft).await?;
            let lease = self.lease(&view);
            let silence = view.silence();
            let since_death = self.since_leader_died(&view);
            let time_left = if !self.may_campaign(&view) {
                // This node only looks again later.
                election_timeout
            } else if silence < lease && since_death.is_none() {
                lease.saturating_sub(silence)
            } else {
                // The lease is over, or the leader is dead, so an election is likely.
                let other_voters = self.voters_besides_leader(&view);
                for voter in &other_voters {
                    self.spare_streams.prepare(*voter);
                }
                let lower_ids = other_voters.iter().filter(|voter| **voter < self.id).count();
                match since_death {
                    Some(since) => (STAGGER * lower_ids as u32).saturating_sub(since),
                    None => (lease + election_timeout).saturating_sub(silence),
                }
            };
            if time_left.is_zero() {
                return Ok(view);
            }
            let due = Instant::now() + time_left;
            sleep_until(due).await;
            // A follower that was too busy to wake this task in time may not have read its heartbeats either. The timers
            // remember such a delay, and allow for it in the lease.
            if !view.is_leader {
                self.timers.note_delay(due.elapsed(), Instant::now());
            }
        }
    }

    /// The ids of the voting nodes, apart from this one and the one for which it has voted last.
    fn voters_besides_leader(&self, view: &CoreState) -> Vec<u64> {
        let ids = view.voting_nodes().into_iter().map(|voter| voter.0);
        ids.filter(|id| ![self.id, view.vote.node].contains(id)).collect()
    }

    /// Holds a pre-vote and, if that allows it, an election. Returns when the attempt is decided, or when the voters
    /// have had time to answer.
    async fn campaign(&self, raft: &Raft, view: &CoreState) -> Result<(), RaftError> {
        let began = Instant::now();
        let concessions_before = self.concessions.load(Ordering::Relaxed);
        let is_leader_dead = self.since_leader_died(view).is_some();
        let pre_vote = self.pre_vote(view, is_leader_dead).await;
        let after_pre_vote = CoreState::read(raft).await?;
        let is_still_dead = self.since_leader_died(&after_pre_vote).is_some();
        let is_due = match pre_vote {
            // A message from the leader during the pre-vote cancels the election, unless the leader is dead: its last
            // entries may be read after the news of its death.
            PreVote::Won => after_pre_vote.last_contact == view.last_contact || is_still_dead,
            PreVote::Refused => false,
            // The election cannot be won. It is held all the same, because it begins a term without a leader. Until
            // then, this node would go on reporting the dead node as its leader.
            PreVote::NoQuorum => is_still_dead,
        };
        if !is_due {
            return Ok(());
        }
        let _candidacy = self.candidacy.write().await;
        // Two nodes that ask within one round trip would split the vote. So this node gives up if it has granted a
        // pre-vote to a better candidate meanwhile.
        if self.concessions.load(Ordering::Relaxed) != concessions_before {
            return Ok(());
        }
        self.start_election(raft, after_pre_vote.vote).await?;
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

    /// Whether this node is a voter that could campaign. A single voter need not, because openraft elects it without a
    /// timer.
    fn may_campaign(&self, view: &CoreState) -> bool {
        let voters = view.voting_nodes();
        !view.is_leader
            && voters.contains(&NodeId(self.id))
            && voters.len() > 1
            && self.participation.is_full_member()
            && !self.is_held.load(Ordering::Relaxed)
    }

    /// Asks whether a quorum would vote for this node (Raft dissertation §9.6).
    async fn pre_vote(&self, view: &CoreState, is_leader_dead: bool) -> PreVote {
        let vote = WireVote { term: view.vote.term + 1, node: self.id, committed: false };
        let request = WireVoteRequest { vote, last: self.log.last(), transfer: is_leader_dead };
        // Gives the voter and whether it agrees, or `None` if the call fails.
        let ask = async |voter: NodeId| {
            let call = PreVoteCall::call(&*self.links, voter, &request, ANSWER_TIMEOUT);
            Some((voter, call.await.ok()?.granted))
        };
        // The witness is never asked. If this node has borrowed its vote, that counts towards the quorum already.
        let quorum = view.quorum(self.witness_proxy.borrowed_voter_id());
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
        if self.participation.may_elect(request.last).is_ok() {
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

    /// Answers another node's pre-vote. It is granted if this node has no leader or the request says that the leader is
    /// dead, this node is not campaigning, and its `last` log entry is not ahead of the candidate's.
    pub async fn answer_pre_vote(
        &self,
        raft: &Raft,
        request: &WireVoteRequest,
    ) -> Result<WireVoteResponse, RaftError> {
        let view = CoreState::read(raft).await?;
        let last = self.log.last();
        let is_leader_dead = request.transfer && request.vote.term > view.vote.term;
        let is_free = is_leader_dead || self.has_no_leader(raft, &view);
        let no_candidacy = self.candidacy.try_read();
        let granted = is_free && no_candidacy.is_ok() && request.last >= last;
        if granted && (request.last > last || request.vote.node < self.id) {
            self.concessions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(WireVoteResponse { vote: view.vote, last, granted })
    }

    /// Whether this node is free to vote for another leader: its lease has ended, or it leads and has long lost its
    /// quorum.
    pub fn has_no_leader(&self, raft: &Raft, view: &CoreState) -> bool {
        if view.is_leader {
            return quorum_age(raft).is_some_and(|age| age >= self.timers.lease_max());
        }
        view.silence() >= self.lease(view)
    }

    /// The lease of the node for which this one has voted, or zero if it has voted for itself. A candidate gets a lease
    /// like a leader, because its first heartbeat takes a round trip.
    fn lease(&self, view: &CoreState) -> Duration {
        if view.vote.node == self.id { Duration::ZERO } else { self.timers.lease(Instant::now()) }
    }
}
